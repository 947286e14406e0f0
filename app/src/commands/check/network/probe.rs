//! The client and server inside the network check's Pods. A client sends one request line; the
//! server responds and closes the connection.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, TcpListener, TcpStream, ToSocketAddrs as _};
use std::thread;
use std::time::Duration;

use clap::Args;
use nix::ifaddrs::getifaddrs;

use crate::base::fatal::Fatal;
use crate::commands::check::network::objects::{Page, Target, WEB};

const TIMEOUT: Duration = Duration::from_secs(3);
/// Connections are retried, as packet rules lag behind the API.
const ATTEMPTS: usize = 6;
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum size of a request or response, in bytes.
const MAX_LENGTH: u64 = 1 << 16;

/// Flags of `knarr check probe`.
#[derive(Clone, Debug, Args)]
pub(crate) struct ProbeFlags {
    /// Run as a server on this port.
    #[arg(long, value_name = "PORT")]
    serve: Option<u16>,
    /// Targets to connect to.
    #[arg(value_name = "JSON", value_parser = |text: &str| serde_json::from_str::<Target>(text))]
    targets: Vec<Target>,
}

pub(crate) fn run(flags: &ProbeFlags) -> Result<(), Fatal> {
    Ok(flags.serve.map_or_else(|| ask_all(&flags.targets), serve)?)
}

fn serve(port: u16) -> io::Result<()> {
    // A machine may be without IPv6.
    let listener =
        TcpListener::bind(("::", port)).or_else(|_| TcpListener::bind(("0.0.0.0", port)));
    for stream in listener?.incoming().flatten() {
        thread::spawn(move || answer(stream));
    }
    Ok(())
}

fn answer(mut stream: TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut line = String::new();
    BufReader::new((&stream).take(MAX_LENGTH)).read_line(&mut line)?;
    let text = match serde_json::from_str(&line)? {
        Page::Who => stream.peer_addr()?.ip().to_string(),
        Page::Own => own_addresses()?.join(" "),
        Page::Local => ask("127.0.0.1", WEB, Page::Who)?,
    };
    stream.write_all(text.as_bytes())
}

/// Connects to all targets concurrently, and prints the log that `verdict::Seen` parses.
fn ask_all(targets: &[Target]) -> io::Result<()> {
    own_addresses()?.iter().for_each(|address| println!("own {address}"));
    thread::scope(|scope| {
        for target in targets {
            scope.spawn(|| report(target));
        }
    });
    Ok(())
}

fn report(Target { key, host, port, page, .. }: &Target) {
    for _ in 0..ATTEMPTS {
        match ask(host, *port, *page) {
            Ok(answer) => return println!("got {key} {answer}"),
            Err(error) => println!("failed {key} {error}"),
        }
        thread::sleep(PAUSE);
    }
}

fn ask(host: &str, port: u16, page: Page) -> io::Result<String> {
    let address = (host, port).to_socket_addrs()?.next().ok_or(io::ErrorKind::NotFound)?;
    let mut stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all((serde_json::to_string(&page)? + "\n").as_bytes())?;
    let answer = io::read_to_string(stream.take(MAX_LENGTH))?;
    if answer.is_empty() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(answer) }
}

fn own_addresses() -> io::Result<Vec<String>> {
    let addresses = getifaddrs()?.filter_map(|link| {
        let address = link.address?;
        let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        v4.or(address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
    });
    Ok(addresses.map(|address| address.to_string()).collect())
}
