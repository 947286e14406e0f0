//! Parses the destination of a trace.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::Value;
use knarr_kube_proxy_core::{Key, Protocol, Services};

use crate::inspection::Address;
use crate::snapshot::Unknown;
use crate::{Object, Snapshot, ports, target};

const FORM: &str =
    "expected service/NAME:PORT, pod/NAME:PORT, HOST:PORT or a URL, such as service/db:5432";

/// The destination of a connection.
pub(super) enum Destination {
    Pod(String),
    Service(Key),
    /// A name as the Pod's programs would write it, or an address.
    Host(String),
}

pub(super) struct TraceTarget {
    pub(super) destination: Destination,
    pub(super) port: u16,
    pub(super) protocol: Protocol,
    /// The path and the query of a URL; otherwise empty.
    pub(super) path: String,
}

impl TraceTarget {
    /// A URL; or `KIND/[NAMESPACE/]NAME[:PORT]` or `HOST:PORT`, with an optional `/udp` after the
    /// port. An object's port may be a name, and may be left out if it is the only one.
    pub(super) fn parse(text: &str, namespace: &str, cluster: &Snapshot) -> Result<Self, Unknown> {
        let malformed = || Unknown::Because(FORM.into());
        if let Some((scheme, rest)) = text.split_once("://") {
            return Self::from_url(scheme, rest);
        }

        let (host, port) = text.rsplit_once(':').unwrap_or((text, ""));
        let (port, protocol) = match port.split_once('/') {
            Some((port, name)) => {
                (port, Some(Protocol::parse(&name.to_uppercase()).ok_or_else(malformed)?))
            }
            None => (port, None),
        };

        let destination = match host.split_once('/') {
            None if host.is_empty() => return Err(malformed()),
            None => {
                Destination::Host(host.trim_start_matches('[').trim_end_matches(']').to_lowercase())
            }
            Some((kind, name)) if target::is_service(kind) => {
                let (namespace, name) = name.split_once('/').unwrap_or((namespace, name));
                Destination::Service(Key::new(namespace, name))
            }
            Some(_) => Destination::Pod(host.to_string()),
        };

        if let Ok(port) = port.parse() {
            return Ok(Self {
                destination,
                port,
                path: String::new(),
                protocol: protocol.unwrap_or(Protocol::Tcp),
            });
        }

        // The port is a name or is left out, so it is looked up in the object.
        let (object, ports): (_, Vec<&Value>) = match &destination {
            Destination::Host(_) => return Err(malformed()),
            Destination::Pod(word) => {
                let pod = target::pod(word, namespace, cluster)?;
                (pod, ports::declared(&pod.tree["spec"]).collect())
            }
            Destination::Service(Key { namespace, name }) => {
                let service = target::object(Services::SERVICES, namespace, name, cluster)?;
                (service, service.list("/spec/ports").collect())
            }
        };
        let (port, protocol) = only_port(&object, &ports, port, protocol)?;
        Ok(Self { destination, port, path: String::new(), protocol })
    }

    /// `rest` is the part of the URL after `://`.
    fn from_url(scheme: &str, rest: &str) -> Result<Self, Unknown> {
        let (authority, target) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let address = Address::of_url(&format!("{}://{authority}", scheme.to_lowercase()));
        let Address { host, port, .. } = address.ok_or_else(|| Unknown::Because(FORM.into()))?;

        let port = port.ok_or_else(|| String::from("give a valid port in the URL"))?;
        let path = target.split('#').next().unwrap_or_default().into();
        Ok(Self { destination: Destination::Host(host), port, protocol: Protocol::Tcp, path })
    }
}

/// The only port of a Service or Pod that matches `name` and `protocol`. Both are optional.
fn only_port(
    object: &Object<'_>,
    ports: &[&Value],
    name: &str,
    protocol: Option<Protocol>,
) -> Result<(u16, Protocol), String> {
    let parse = |port: &Value| {
        let number = port.get("port").or(port.get("containerPort"))?.as_u64()?;
        Some((u16::try_from(number).ok()?, Protocol::parse(ports::protocol(port))?))
    };

    let mut matching = Vec::new();
    for port in ports {
        if (name.is_empty() || port["name"] == name)
            && let Some((number, actual)) = parse(port)
            && protocol.is_none_or(|wanted| wanted == actual)
        {
            matching.push((number, actual));
        }
    }

    match matching[..] {
        [only] => Ok(only),
        _ => Err(format!("give a port of {}: {}", object.id(), ports::summary(ports))),
    }
}
