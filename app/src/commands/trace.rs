//! `knarr trace`: traces a Pod's connection through DNS, Services, network policies and routes.

use clap::Args;
use knarr_diagnosis_core::Snapshot;

use crate::base::fatal::Fatal;
use crate::commands::why::{Cluster, DiagnosisFlags, ask};

/// Flags of `knarr trace`.
#[derive(Clone, Debug, Args)]
pub(crate) struct TraceFlags {
    /// Source Pod: pod/NAME or pod/NAMESPACE/NAME.
    #[arg(value_name = "POD")]
    pub(crate) from: String,
    /// Destination: service/NAME:PORT, pod/NAME:PORT or HOST:PORT.
    ///
    /// Use service/NAMESPACE/NAME:PORT for another namespace, and PORT/udp for another protocol.
    #[arg(value_name = "TO")]
    pub(crate) to: String,
    #[command(flatten)]
    pub(crate) question: DiagnosisFlags,
}

/// Prints the trace, and fails if the connection would not reach its destination.
pub(crate) async fn run(flags: TraceFlags) -> Result<(), Fatal> {
    let Cluster { client, namespace } = Cluster::connect(&flags.question)?;
    let question =
        |known: &Snapshot| knarr_diagnosis_core::trace(&flags.from, &flags.to, &namespace, known);
    let trace = ask(&client, question).await?.map_err(Fatal)?;
    flags.question.output.print(&trace.to_json(), &trace.to_string())?;
    match trace.end() {
        Some(step) => Err(Fatal(format!("the connection fails ({})", step.layer))),
        None => Ok(()),
    }
}
