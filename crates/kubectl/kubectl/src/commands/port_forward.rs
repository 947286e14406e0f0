//! `kubectl port-forward`: a pair of SPDY streams for each local connection, in a WebSocket if the
//! server offers that.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use knarr_api_core::json::text;
use knarr_json_core::Value;
use knarr_kubectl_core::pods::Forward;
use knarr_kubectl_core::{Error, Result};

use super::pods;
use crate::api;
use crate::context::Context;
use crate::output::is_disabled;
use crate::streams::Link;
use crate::streams::spdy::{self, Session};
use crate::{console, files};

const PROTOCOL: &str = "portforward.k8s.io";
const DATA: u8 = 0;
const ERROR: u8 = 1;

pub(super) fn run<'a>(cx: &'a Context<'a>) -> Result<()> {
    let flags = cx.flags;
    if flags.args.len() < 2 {
        return Err(flags.usage_error("TYPE/NAME and list of ports are required for port-forward"));
    }

    let owner = pods::owner(cx, &flags.args[..1])?;
    let pod = pods::pods_of(cx, &owner)?.remove(0);
    let forwards = flags.args[1..]
        .iter()
        .map(|spec| Forward::parse(spec, &owner, &pod))
        .collect::<Result<Vec<_>>>()?;

    let phase = text(&pod, "/status/phase");
    Error::when(
        phase != "Running",
        &format!("unable to forward port because pod is not running. Current status={phase}"),
    )?;

    let addresses = addresses(flags.list("address"))?;
    let (session, reader) = Session::start(open_link(cx, &pod)?);

    api::spawn(async {
        if tokio::signal::ctrl_c().await.is_ok() {
            std::process::exit(0);
        }
    });

    let mut listening = 0;
    for forward in &forwards {
        if listen(&session, *forward, &addresses) {
            listening += 1;
        }
    }
    let ports: Vec<_> =
        forwards.iter().map(|it| format!("{{{} {}}}", it.local, it.remote)).collect();
    Error::when(
        listening == 0,
        &format!("unable to listen on any of the requested ports: [{}]", ports.join(" ")),
    )?;

    _ = reader.join();
    Err("lost connection to pod".into())
}

/// Connects by WebSocket, or by SPDY if that is disabled or not accepted.
fn open_link(cx: &Context<'_>, pod: &Value) -> Result<Link> {
    let api = cx.api()?;
    let request = pods::request(cx, pod, "portforward")?;

    if !is_disabled("KUBECTL_PORT_FORWARD_WEBSOCKETS") {
        let protocol = format!("SPDY/3.1+{PROTOCOL}");
        if let Some(link) = Link::websocket(api, request.clone(), &protocol, Duration::MAX)? {
            return Ok(link);
        }
    }
    Link::spdy(api, request, PROTOCOL).map_err(|error| error.context("error upgrading connection"))
}

fn addresses(specs: &[String]) -> Result<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    for spec in specs {
        match spec.as_str() {
            "localhost" => {
                addresses.extend([IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()])
            }
            _ => addresses.push(spec.parse().map_err(|_| format!("{spec} is not a valid IP"))?),
        }
    }

    addresses.sort();
    addresses.dedup();
    Ok(addresses)
}

/// Listens on all addresses with the same port. Returns whether any could be bound.
fn listen(session: &Arc<Session>, mut forward: Forward, addresses: &[IpAddr]) -> bool {
    let mut failures = Vec::new();
    for address in addresses {
        let bound =
            TcpListener::bind((*address, forward.local)).and_then(|it| Ok((it.local_addr()?, it)));
        match bound {
            Err(error) => failures.push(format!("{address}: {}", files::cause(&error))),
            Ok((local, listener)) => {
                forward.local = local.port();
                console::line(format!("Forwarding from {local} -> {}", forward.remote));
                let session = session.clone();
                std::thread::spawn(move || accept(&listener, &session, forward));
            }
        }
    }

    let is_listening = failures.len() < addresses.len();
    if !is_listening {
        console::note(format!(
            "Unable to listen on port {}: {}",
            forward.local,
            failures.join(", ")
        ));
    }
    is_listening
}

fn accept(listener: &TcpListener, session: &Arc<Session>, forward: Forward) {
    for connection in listener.incoming().flatten() {
        let session = session.clone();
        std::thread::spawn(move || handle_connection(&session, &connection, forward));
    }
}

fn handle_connection(session: &Session, connection: &TcpStream, forward: Forward) {
    let Forward { local, remote } = forward;
    console::line(format!("Handling connection for {local}"));
    let report = |cause: &str| {
        console::note(format!("an error occurred forwarding {local} -> {remote}: {cause}"));
    };

    match tunnel(session, connection, remote) {
        Err(error) => report(&error.text()),
        Ok(message) if message.is_empty() => {}
        // As upstream, this ends the command: the Pod may be gone.
        Ok(message) => {
            report(&String::from_utf8_lossy(&message));
            session.close();
        }
    }
}

/// Forwards one connection, and returns the content of its error stream.
fn tunnel(session: &Session, mut connection: &TcpStream, port: u16) -> Result<Vec<u8>> {
    static NEXT_ID: AtomicU64 = AtomicU64::new(0);
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed).to_string();
    let port = port.to_string();

    let (data_queue, data) = spdy::queue();
    let (error_queue, errors) = spdy::queue();
    let open = |kind, output| {
        session.open(&[("streamtype", kind), ("port", &port), ("requestid", &id)], Some(output))
    };
    session.finish(open("error", (ERROR, error_queue))?);
    let stream = open("data", (DATA, data_queue))?;

    _ = connection.set_nodelay(true);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let mut buffer = vec![0; 32 << 10];
            while let Ok(count @ 1..) = connection.read(&mut buffer)
                && session.write(stream, &buffer[..count]).is_ok()
            {}
            session.finish(stream);
        });
        // The queue is dropped here, so that the session never waits for this connection again.
        _ = data.into_iter().try_for_each(|(_, bytes)| connection.write_all(&bytes));
        _ = connection.shutdown(Shutdown::Both);
    });

    session.reset(stream);
    Ok(errors.into_iter().flat_map(|(_, bytes)| bytes).collect())
}
