//! `knarr kubelet`: runs only the kubelet, with upstream's flags and files.

use knarr_components::kubelet_standalone;
use knarr_components::preflight;
use knarr_config::kubelet_standalone::KubeletFlags;
use knarr_process::fatal::Fatal;
use knarr_process::process::ShutdownSignal;

pub(crate) async fn run(flags: KubeletFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    preflight::require_root()?;
    kubelet_standalone::run(flags.settings()?, shutdown).await
}
