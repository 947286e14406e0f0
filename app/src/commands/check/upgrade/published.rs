//! Finds a `--publish` with which this version would refuse to start.

use knarr_config::instance::InstanceFlags;
use knarr_config::publish::Published;
use knarr_config::remembered::Remembered;
use knarr_local_cluster::ports::GatewayPorts;
use knarr_process::fatal::Fatal;
use knarr_process::selection::is_rootless;

pub(super) fn check(place: &InstanceFlags) -> Result<(), Fatal> {
    let gateway = GatewayPorts::recorded(&place.data_dir).filter(|_| !is_rootless());
    let Some(gateway) = gateway else { return Ok(()) };

    let flags = Remembered::in_effect(&place.data_dir)?;
    for value in flags.get("publish").into_iter().flatten() {
        if Published::parse(value).is_ok_and(|it| gateway.serves(&it) && it.has_one_address()) {
            return Err(Fatal(format!(
                "the gateway serves the port of --publish {value} on all addresses, which this \
                 version refuses: restart without the address first"
            )));
        }
    }
    Ok(())
}
