//! Object names and directory paths. They match upstream's, because other programs compute them.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_gostd_core::hex;
use sha2::{Digest, Sha256};

use crate::Segments;

/// The name of upstream's CSI volume plugin, escaped for directory names.
const FOLDER: &str = "kubernetes.io~csi";
const DEVICES: &str = "plugins/kubernetes.io/csi/volumeDevices";

fn sha256(parts: &[&str]) -> String {
    let mut sum = Sha256::new();
    parts.iter().for_each(|part| sum.update(part));
    hex::encode(&sum.finalize())
}

/// The VolumeAttachment of a volume on a node.
pub fn attachment_name(driver: &str, handle: &str, node: &str) -> String {
    format!("csi-{}", sha256(&[handle, driver, node]))
}

/// The deterministic name of the CSIStorageCapacity for a class and topology.
pub fn capacity_name(class: &str, place: &Segments) -> String {
    let place = place.iter().flat_map(|(key, value)| [key.as_str(), "=", value, ","]);
    let parts: Vec<&str> = [class, "/"].into_iter().chain(place).collect();
    format!("csisc-{}", &sha256(&parts)[..32])
}

/// How a Node's status names a volume (`volumesInUse`, `volumesAttached`).
pub fn unique_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

/// The volume handle of an inline ephemeral volume.
pub(crate) fn ephemeral_handle(pod_uid: &str, volume: &str) -> String {
    format!("csi-{}", sha256(&[pod_uid, volume]))
}

/// A volume's staging directory, relative to the kubelet's. The mount is `globalmount` in it.
pub fn staging_dir(driver: &str, handle: &str) -> String {
    format!("plugins/kubernetes.io/csi/{driver}/{}", sha256(&[handle]))
}

/// The directory of a Pod's CSI volumes, relative to the Pod's.
pub fn pod_volumes_dir() -> String {
    format!("volumes/{FOLDER}")
}

/// The directory of one volume, relative to the Pod's. The mount is `mount` in it.
pub fn pod_volume_dir(spec_name: &str) -> String {
    format!("volumes/{FOLDER}/{}", spec_name.replace('/', "~"))
}

/// A block volume's staging path, relative to the kubelet's directory.
pub fn device_staging_path(spec_name: &str) -> String {
    format!("{DEVICES}/staging/{spec_name}")
}

/// The directory of a block volume's target paths, one per Pod UID, relative to the kubelet's.
pub fn device_publish_dir(spec_name: &str) -> String {
    format!("{DEVICES}/publish/{spec_name}")
}

/// The link to a block volume's target path, relative to the Pod's directory.
pub fn pod_device_link(spec_name: &str) -> String {
    format!("volumeDevices/{FOLDER}/{spec_name}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected hashes were computed with `sha256sum`.
    #[test]
    fn attachment_names_and_volume_paths_match_upstream() {
        let sum = "a5a2e67339ab5660a390dc86be397e784322823ff01f40cf2c01a72c3cab1374";
        let name = attachment_name("hostpath.csi.k8s.io", "vol-1", "node-1");
        assert_eq!(name, format!("csi-{sum}"));
        let sum = "d2e8363faaac7ae76def3b14091d8eb5755f6b92e9531627aeec833a8731cc49";
        assert_eq!(staging_dir("d", "vol-1"), format!("plugins/kubernetes.io/csi/d/{sum}"));
        assert_eq!(unique_name("d", "h"), "kubernetes.io/csi/d^h");
        assert_eq!(pod_volume_dir("a/b"), "volumes/kubernetes.io~csi/a~b");
    }
}
