//! Finds the claims whose local volumes hold more than they request, on all of a server's nodes.

use std::collections::BTreeMap;

use knarr_backup::{history, volumes};
use knarr_config::instance::InstanceFlags;
use knarr_json_core::Value;
use knarr_pod_api_core::local_volumes::is_local_path;
use knarr_process::fatal::Fatal;
use knarr_upgrade_core::defaults::overgrown_claim;
use knarr_views_core::{PersistentVolume, PersistentVolumePhase};

use super::objects::objects;
use crate::commands::backup::connect;

/// PersistentVolumes by name.
type Volumes = BTreeMap<String, Value>;

pub(super) fn warnings(place: &InstanceFlags) -> Result<Vec<String>, Fatal> {
    // An agent's volumes are checked on the servers, which have their objects.
    if !knarr_os::paths::store(&place.data_dir).exists() {
        return Ok(Vec::new());
    }

    let mut unmeasured = Volumes::new();
    for object in objects(&history::past(&place.data_dir)?, "/registry/persistentvolumes/")? {
        let volume = PersistentVolume(&object);
        if is_local_path(volume) && volume.status().phase() == PersistentVolumePhase::Bound {
            unmeasured.insert(volume.metadata().name().to_owned(), object.clone());
        }
    }

    let mut warnings = Vec::new();
    for volume in volumes::find(&place.root_dir)? {
        if let Some(object) = unmeasured.remove(&volume.name) {
            warnings.extend(judge(&volume.name, &object, volumes::size(&volume, &place.root_dir)));
        }
    }

    if !unmeasured.is_empty() {
        let unchecked = |error| vec![format!("other nodes' claims were not checked: {error}")];
        warnings.extend(on_other_nodes(place, &unmeasured).unwrap_or_else(unchecked));
    }
    Ok(warnings)
}

fn on_other_nodes(place: &InstanceFlags, wanted: &Volumes) -> Result<Vec<String>, Fatal> {
    let nodes = connect(&place.data_dir)?;

    let mut warnings = Vec::new();
    for (node, volumes) in nodes.volumes()? {
        for mut volume in volumes {
            let Some(object) = wanted.get(&volume.name) else { continue };
            // The limit of a backup would hide the excess.
            volume.max_bytes = Some(u64::MAX);
            let size = nodes.size(&node, std::slice::from_ref(&volume));
            warnings.extend(judge(&volume.name, object, size));
        }
    }
    Ok(warnings)
}

fn judge(name: &str, object: &Value, size: std::io::Result<u64>) -> Option<String> {
    match size {
        Ok(used) => overgrown_claim(object, used),
        Err(error) => Some(format!("volume {name}: its size was not checked: {error}")),
    }
}
