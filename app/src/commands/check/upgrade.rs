//! `knarr check upgrade`: checks that this version can use the state on this machine.

mod objects;

use crate::base::fatal::Fatal;
use crate::base::state_format;
use crate::base::version_skew::{check, file};
use crate::config::instance::InstanceFlags;
use crate::local::instance;

/// `knarr check upgrade`: whether this version can take over the state on this machine.
pub(crate) fn run(place: &InstanceFlags) -> Result<(), Fatal> {
    check(&place.data_dir, &[])?;
    if knarr_paths::store(&place.data_dir).exists() {
        let unchecked = |why| vec![format!("stored objects were not checked: {why}")];
        let warnings = objects::warnings(&place.data_dir).unwrap_or_else(unchecked);
        warnings.iter().for_each(|warning| println!("warning: {warning}"));
    } else if file(&place.data_dir).exists() {
        println!("warning: objects in an external etcd were not checked: read the changelog");
    }
    for (name, node) in instance::nodes(place) {
        state_format::check(&node.state)?;
        if let Err(error) = knarr_sandbox::check_records(&node.state.join("runtime")) {
            println!("warning: {name}: a Pod will keep running unmanaged: {error}");
        }
    }
    Ok(())
}
