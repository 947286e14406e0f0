//! Resolves probe and lifecycle hook handlers: named ports become numbers, and the host defaults to
//! the Pod's IP.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::KubernetesVersion;
use knarr_typed_core::k8s_openapi::api::core::v1::{
    HTTPGetAction, LifecycleHandler, Probe, TCPSocketAction,
};
use knarr_typed_core::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use knarr_typed_core::{Container, Pod};
use serde::{Deserialize, Serialize};

use crate::error::SpecError;
use crate::pod::expansion::Budget;

/// The default `User-Agent` of HTTP and gRPC probes.
#[must_use]
pub fn probe_user_agent(version: KubernetesVersion) -> String {
    format!("kube-probe/{version}")
}

/// The action of a probe or a lifecycle hook. A container's `StopPlan` stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Check {
    /// Run a command in the container.
    Exec(Vec<String>),
    /// Send an HTTP GET.
    Http(HttpGet),
    /// Open a TCP connection.
    Tcp {
        /// Name or address.
        host: String,
        /// Port.
        port: u16,
    },
    /// Ask the gRPC health service, version 1.
    Grpc {
        /// Address.
        host: String,
        /// Port.
        port: u16,
        /// The gRPC service to check; empty checks the whole server.
        service: String,
    },
    /// Sleep for this many seconds.
    Sleep(u64),
}

/// An HTTP GET request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpGet {
    /// HTTP or HTTPS. The certificate is not verified.
    pub scheme: Scheme,
    /// Name or address to connect to.
    pub host: String,
    /// Port.
    pub port: u16,
    /// Path and query.
    pub path: String,
    /// Headers in order; `Host` among them wins over the address.
    pub headers: Vec<(String, String)>,
}

/// The scheme of an HTTP check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scheme {
    /// Plain HTTP.
    #[default]
    Http,
    /// Over TLS.
    Https,
}

/// Whether a check is a probe or a hook, which determines its `User-Agent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Probe,
    Lifecycle,
}

/// The container to check.
struct Target<'a> {
    container: &'a Container,
    address: &'a str,
    purpose: Purpose,
    /// The version in the `User-Agent`.
    version: KubernetesVersion,
}

impl Target<'_> {
    fn port(&self, port: &IntOrString) -> Result<u16, String> {
        let number = match port {
            IntOrString::Int(number) => *number,
            IntOrString::String(name) => {
                let mut ports = self.container.ports.iter().flatten();
                let named = ports.find(|port| port.name.as_ref() == Some(name));
                match named.map(|port| port.container_port).or_else(|| name.parse().ok()) {
                    Some(number) => number,
                    None => return Err(format!("couldn't find port: {name:?}")),
                }
            }
        };

        let number = u16::try_from(number).ok().filter(|number| *number > 0);
        number.ok_or_else(|| format!("invalid port number: {}", text(port)))
    }

    fn host(&self, named: &Option<String>) -> String {
        named.clone().filter(|host| !host.is_empty()).unwrap_or_else(|| self.address.to_owned())
    }

    fn http(&self, get: &HTTPGetAction) -> Result<Check, String> {
        let scheme = match get.scheme.as_deref() {
            Some("HTTPS") => Scheme::Https,
            _ => Scheme::Http,
        };
        let path = get.path.clone().unwrap_or_default();
        let path = if path.starts_with('/') { path } else { format!("/{path}") };

        let headers = get.http_headers.iter().flatten();
        let mut headers: Vec<(String, String)> =
            headers.map(|header| (header.name.clone(), header.value.clone())).collect();
        self.default_headers(&mut headers);

        let host = self.host(&get.host);
        let port = self.port(&get.port)?;
        Ok(Check::Http(HttpGet { scheme, host, port, path, headers }))
    }

    /// Adds upstream's default headers, unless the Pod sets them. An empty `Accept` removes that
    /// header.
    fn default_headers(&self, headers: &mut Vec<(String, String)>) {
        if !has_header(headers, "User-Agent") {
            let user_agent = match self.purpose {
                Purpose::Probe => probe_user_agent(self.version),
                Purpose::Lifecycle => format!("kube-lifecycle/{}", self.version),
            };
            headers.push(("User-Agent".to_owned(), user_agent));
        }
        if !has_header(headers, "Accept") {
            headers.push(("Accept".to_owned(), "*/*".to_owned()));
        }

        // Mimic Go's transport. Probes disable keep-alive and compression; hooks do not.
        match self.purpose {
            Purpose::Probe => {
                let is_upgrade =
                    has_connection_token(headers, "upgrade") && has_header(headers, "Upgrade");
                if !has_connection_token(headers, "close") && !is_upgrade {
                    headers.push(("Connection".to_owned(), "close".to_owned()));
                }
            }
            Purpose::Lifecycle => {
                if !has_header(headers, "Accept-Encoding") && !has_header(headers, "Range") {
                    headers.push(("Accept-Encoding".to_owned(), "gzip".to_owned()));
                }
            }
        }

        headers.retain(|(name, value)| !(name.eq_ignore_ascii_case("Accept") && value.is_empty()));
    }

    fn tcp(&self, socket: &TCPSocketAction) -> Result<Check, String> {
        Ok(Check::Tcp { host: self.host(&socket.host), port: self.port(&socket.port)? })
    }
}

fn has_header(headers: &[(String, String)], wanted: &str) -> bool {
    headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(wanted))
}

fn has_connection_token(headers: &[(String, String)], token: &str) -> bool {
    headers
        .iter()
        .filter(|(name, _)| name.eq_ignore_ascii_case("Connection"))
        .flat_map(|(_, value)| value.split(','))
        .any(|listed| listed.trim().eq_ignore_ascii_case(token))
}

fn text(port: &IntOrString) -> String {
    match port {
        IntOrString::Int(number) => number.to_string(),
        IntOrString::String(name) => name.clone(),
    }
}

/// A probe's check. As upstream, its command expands only the container's literal variables.
pub(crate) fn of_probe(
    pod: &Pod,
    container: &Container,
    probe: &Probe,
    address: &str,
    version: KubernetesVersion,
) -> Result<Check, SpecError> {
    let target = Target { container, address, purpose: Purpose::Probe, version };
    if let Some(exec) = &probe.exec {
        let variables = container.env.iter().flatten();
        let variables: BTreeMap<&str, Option<&str>> =
            variables.map(|env| (env.name.as_str(), env.value.as_deref())).collect();

        let mut budget = Budget::of(pod);
        let expand = |word: &String| budget.expand(word, |name| *variables.get(name)?);
        let command: Result<_, _> = exec.command.iter().flatten().map(expand).collect();
        let command = command.map_err(|error| format!("failed to expand command: {error}"))?;
        return Ok(Check::Exec(command));
    }

    if let Some(get) = &probe.http_get {
        return Ok(target.http(get)?);
    }
    if let Some(socket) = &probe.tcp_socket {
        return Ok(target.tcp(socket)?);
    }

    let Some(grpc) = &probe.grpc else {
        let name = |word: &Option<String>| word.clone().unwrap_or_default();
        let namespace = name(&pod.metadata.namespace);
        let pod = name(&pod.metadata.name);
        return Err(
            format!("missing probe handler for {pod}_{namespace}:{}", container.name).into()
        );
    };

    let port = target.port(&IntOrString::Int(grpc.port))?;
    let service = grpc.service.clone().unwrap_or_default();
    Ok(Check::Grpc { host: address.to_owned(), port, service })
}

/// A lifecycle hook's check.
fn of_hook(
    container: &Container,
    hook: &LifecycleHandler,
    address: &str,
    version: KubernetesVersion,
) -> Result<Check, String> {
    let target = Target { container, address, purpose: Purpose::Lifecycle, version };
    if let Some(exec) = &hook.exec {
        return Ok(Check::Exec(exec.command.clone().unwrap_or_default()));
    }
    if let Some(get) = &hook.http_get {
        return target.http(get);
    }
    if let Some(sleep) = &hook.sleep {
        return Ok(Check::Sleep(sleep.seconds.max(0).unsigned_abs()));
    }
    Err("Cannot run handler: invalid handler".to_owned())
}

/// A container lifecycle hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// Right after its process began.
    PostStart,
    /// Before the stop signal is sent.
    PreStop,
}

/// The handler of a container's lifecycle hook, if it has one.
///
/// # Errors
/// If the hook cannot be run at all.
pub fn hook(
    pod: &Pod,
    container: &str,
    kind: Hook,
    addresses: &[String],
    version: KubernetesVersion,
) -> Option<Result<Check, SpecError>> {
    let container = find(pod, container)?;
    let lifecycle = container.lifecycle.as_ref()?;
    let hook = match kind {
        Hook::PostStart => lifecycle.post_start.as_ref()?,
        Hook::PreStop => lifecycle.pre_stop.as_ref()?,
    };

    let address = addresses.first().map(String::as_str).unwrap_or_default();
    Some(of_hook(container, hook, address, version).map_err(SpecError::from))
}

pub(crate) fn find<'a>(pod: &'a Pod, name: &str) -> Option<&'a Container> {
    let spec = pod.spec.as_ref()?;
    let mut containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    containers.find(|container| container.name == name)
}
