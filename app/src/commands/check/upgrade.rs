//! `knarr check upgrade`: checks that this version can use the state on this machine.

mod objects;

use std::path::Path;

use knarr_backup::history;
use knarr_config::instance::InstanceFlags;
use knarr_local_cluster::instance;
use knarr_process::fatal::Fatal;
use knarr_process::state_format;
use knarr_process::version::VERSION;
use knarr_process::version_skew::{check, file};
use knarr_store::ReadDisk;
use knarr_store::group::consensus::Versions;
use knarr_store::group::{Owner, owner};

/// `knarr check upgrade`: whether this version can take over the state on this machine.
pub(crate) fn run(place: &InstanceFlags) -> Result<(), Fatal> {
    let data = &place.data_dir;
    let node_state = knarr_os::paths::NodePaths::new(&place.root_dir).state;
    let mut state_dirs: Vec<_> =
        [data, &node_state].into_iter().filter(|dir| dir.exists()).collect();
    state_dirs.dedup();

    if state_dirs.is_empty() {
        let no_state = format!("no state in {}", data.display());
        // Installers run this on machines that have never had a cluster.
        if [data, &node_state].iter().any(|dir| *dir != Path::new("/var/lib/knarr")) {
            return Err(Fatal(format!(
                "{no_state} or {}: check --data-dir and --root-dir",
                node_state.display()
            )));
        }
        println!("There is {no_state}, and nothing to upgrade.");
        return Ok(());
    }

    let only_data_dir_is_set =
        data != Path::new("/var/lib/knarr") && place.root_dir == Path::new("/");
    if only_data_dir_is_set && !data.exists() {
        return Err(Fatal(format!("{} does not exist: check --data-dir", data.display())));
    }

    check(&place.data_dir, &[])?;
    if knarr_os::paths::store(&place.data_dir).exists() {
        check_group_version(&place.data_dir)?;
        let unchecked = |error| vec![format!("stored objects were not checked: {error}")];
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

    let state_dirs: Vec<_> = state_dirs.iter().map(|dir| dir.display().to_string()).collect();
    println!("{VERSION} can use the state in {}.", state_dirs.join(" and "));
    Ok(())
}

/// Fails if the store is a member's, and its group version is unsupported or cannot be read.
fn check_group_version(data: &Path) -> Result<(), Fatal> {
    let dir = knarr_os::paths::store(data);
    // A running store creates and removes files, so only a known non-member is exempt.
    let found = ReadDisk::open(&dir).ok().and_then(|disk| owner(&disk).ok());
    if found.is_some_and(|found| !matches!(found, Owner::Member(_))) {
        return Ok(());
    }
    let fits = Versions::OWN.fit(history::past(data)?.group_version());
    fits.map_err(|why| Fatal(format!("{}: {why}", dir.display())))
}
