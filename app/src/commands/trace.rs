//! `knarr trace`: traces a connection through DNS, the gateway, Services, policies and routes.

use clap::Args;
use knarr_diagnosis::Connection;
use knarr_diagnosis_core::{Code, HOST, edits_on_trace};
use knarr_json_core::json;
use knarr_process::fatal::Fatal;

use crate::commands::why::DiagnosisFlags;

/// Flags of `knarr trace`.
#[derive(Clone, Debug, Args)]
pub(crate) struct TraceFlags {
    /// Source: pod/NAME, a workload such as deploy/NAME, ingress/NAME, node/NAME or host.
    ///
    /// Use pod/NAMESPACE/NAME for another namespace, and an IP address for a machine outside the
    /// cluster. A destination alone is traced from the host.
    #[arg(value_name = "FROM")]
    pub(crate) from: String,
    /// Destination: service/NAME:PORT, pod/NAME:PORT, HOST:PORT or a URL.
    ///
    /// Use service/NAMESPACE/NAME:PORT for another namespace, and PORT/udp for another protocol.
    /// The port of a Service or Pod may be a name, and may be left out if it is the only one. From
    /// an Ingress it may be a path, and defaults to the first one.
    #[arg(value_name = "TO")]
    pub(crate) to: Option<String>,
    /// Find the change since this revision or time that broke the connection, and show its diff.
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
    pub(crate) since: Option<String>,
    #[command(flatten)]
    pub(crate) question: DiagnosisFlags,
}

/// Prints the trace, and fails if the connection would not reach its destination.
pub(crate) async fn run(flags: TraceFlags) -> Result<(), Fatal> {
    let (cluster, namespace) = flags.question.connect().await?;
    let is_ingress = flags.from.starts_with("ing") && !flags.from.contains(':');
    let (from, to) = match flags.to.as_deref() {
        Some(to) => (flags.from.as_str(), to),
        // An Ingress names its own backends. Any other single argument is the destination.
        None if is_ingress => (flags.from.as_str(), ""),
        None => (HOST, flags.from.as_str()),
    };
    let connection = Connection { from, to, namespace: &namespace };
    let trace = cluster.ask_dated(|snapshot| connection.trace(snapshot)).await?;

    let breakage = match flags.since.as_deref() {
        Some(since) => cluster.bisect(connection, Some(since)).await?,
        None => None,
    };
    // A Service that was deleted cannot be traced, but its deletion can be found.
    let was_traced = breakage.as_ref().is_some_and(|it| !it.revision.changes.is_empty());
    let (mut tree, mut text) = match &trace {
        Ok(trace) => (trace.to_json(), trace.to_string()),
        Err(_) if was_traced => (json!({"steps": []}), String::new()),
        Err(error) => return Err(Fatal(error.to_string())),
    };

    if let Some(breakage) = breakage {
        tree["breakage"] = breakage.to_json();
        text = format!("{text}\n{breakage}");
    } else if let (Some(since), Ok(trace)) = (&flags.since, &trace) {
        // The history records neither listening ports nor responses, so no edit can be blamed.
        let since = knarr_os::clock::resolve_time_of_day(since);
        let edits = cluster.ask(|snapshot| edits_on_trace(trace, &since, snapshot)).await?;
        tree["changes"] = edits.to_json();
        text = format!("{text}\n{edits}");
    }

    flags.question.output.print(&tree, text.trim_start())?;
    let trace = trace?;
    if let Some(step) = trace.end() {
        return Err(Fatal(format!("the connection fails ({})", step.layer)));
    }
    if trace.steps.iter().any(|step| step.finding.code == Code::HostFirewallUnknown) {
        return Err(Fatal("the node's firewall is unknown: check it on the node's machine".into()));
    }
    Ok(())
}
