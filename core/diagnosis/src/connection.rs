//! Explains which network policies or routes block a connection between two Pods.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_kube_proxy_core::{Access, Connection, Direction, Family, Protocol};

use crate::error::DiagnosisError;
use crate::policies::{addresses, judge, pair};
use crate::snapshot::{Unknown, or_nothing};
use crate::target::pod;
use crate::{Code, Finding, Snapshot, node_paths};

/// Why a Pod does not reach a port of another: `FROM TO:PORT`, each a Pod or a workload.
///
/// # Errors
/// If a Pod does not exist or has no address, or the arguments are malformed.
pub fn connection(
    words: &[String],
    namespace: &str,
    cluster: &Snapshot,
) -> Result<Finding, DiagnosisError> {
    let form = || DiagnosisError::from("expected FROM TO:PORT, such as web db:5432");
    let [from, to] = words else { return Err(form()) };
    let (to, port) = to.rsplit_once(':').ok_or_else(form)?;
    let port: u16 = port.parse().map_err(|_| form())?;
    or_nothing(between([from, to], port, namespace, cluster))
}

fn between(
    ends: [&str; 2],
    port: u16,
    namespace: &str,
    cluster: &Snapshot,
) -> Result<Finding, Unknown> {
    let [from, to] = ends.map(|word| pod(word, namespace, cluster));
    let from = from?;
    let to = to?;
    let [own, other] = [&from, &to].map(addresses);
    let no_address = || format!("pod/{} and pod/{} have no addresses yet", from.name(), to.name());
    let (own, other) = pair(&own, &other).ok_or_else(no_address)?;
    let connection = Connection { from: own, to: other, protocol: Protocol::Tcp, port };
    let mut causes = Vec::new();
    let mut unread = Vec::new();
    for (pod, direction) in [(&from, Direction::Egress), (&to, Direction::Ingress)] {
        let (access, finding) = judge(pod, direction, &connection, cluster)?;
        match access {
            Access::Denied => causes.push(finding),
            _ => unread = finding.causes,
        }
    }
    let whom = format!("TCP port {port} of pod/{}", to.name());

    if let Some(blocked) = node_paths::between_pods([&from, &to], Family::of(other), cluster) {
        let finding = from.finding(Code::ConnectionDenied, &format!("cannot connect to {whom}"));
        return Ok(finding.because(causes).because([blocked]));
    }
    Ok(match causes.is_empty() {
        true => {
            let free = format!("can connect to {whom}: no network policy denies it");
            from.finding(Code::Passed, &free).because(unread)
        }
        false => from
            .finding(Code::ConnectionDenied, &format!("is not allowed to connect to {whom}"))
            .because(causes),
    })
}
