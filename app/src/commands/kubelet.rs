//! `knarr kubelet`: runs only the kubelet, with upstream's flags and files.

use crate::base::fatal::Fatal;
use crate::base::process::ShutdownSignal;
use crate::components::kubelet_standalone;
use crate::components::preflight;
use crate::config::kubelet_standalone::KubeletFlags;

pub(crate) async fn run(flags: KubeletFlags, shutdown: ShutdownSignal) -> Result<(), Fatal> {
    preflight::require_root()?;
    kubelet_standalone::run(flags.settings()?, shutdown).await
}
