//! `knarr check upgrade`: checks that this version can use the state on this machine.

mod backups;
mod claims;
mod field_managers;
mod firewall;
mod objects;
mod published;
mod transit;

use std::path::{Path, PathBuf};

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
use knarr_upgrade_core::defaults;

/// Returns warnings.
type Check = fn(&InstanceFlags) -> Result<Vec<String>, Fatal>;

/// The checks for what the defaults of 0.6.0 break, each with its subject. They run on a server or
/// a node whose state is older.
const NEW_DEFAULTS: &[(&str, Check)] = &[
    ("the usage of claims", claims::warnings),
    ("the routing between links", transit::warnings),
    ("the host's firewall", firewall::warnings),
];

/// `knarr check upgrade`: whether this version can take over the state on this machine.
pub(crate) fn run(place: &InstanceFlags) -> Result<(), Fatal> {
    let data = &place.data_dir;
    let node_state = knarr_os::paths::NodePaths::new(&place.root_dir).state;
    let mut state_dirs: Vec<_> =
        [data, &node_state].into_iter().filter(|dir| dir.exists()).collect();
    state_dirs.dedup();

    if state_dirs.is_empty() {
        return report_no_state(data, &node_state);
    }

    let only_data_dir_is_set =
        data != Path::new("/var/lib/knarr") && place.root_dir == Path::new("/");
    if only_data_dir_is_set && !data.exists() {
        return Err(Fatal(format!("{} does not exist: check --data-dir", data.display())));
    }

    check_server_state(data)?;
    check_node_states(place)?;
    check_new_defaults(place, &state_dirs)?;

    let state_dirs: Vec<_> = state_dirs.iter().map(|dir| dir.display().to_string()).collect();
    println!("{VERSION} can use the state in {}.", state_dirs.join(" and "));
    Ok(())
}

/// Succeeds only for the default directories: installers run the check on machines that have never
/// had a cluster.
fn report_no_state(data: &Path, node_state: &Path) -> Result<(), Fatal> {
    let no_state = format!("no state in {}", data.display());
    let default_dir = Path::new("/var/lib/knarr");
    if data != default_dir || node_state != default_dir {
        let node_state = node_state.display();
        return Err(Fatal(format!("{no_state} or {node_state}: check --data-dir and --root-dir")));
    }

    println!("There is {no_state}, and nothing to upgrade.");
    Ok(())
}

fn check_server_state(data: &Path) -> Result<(), Fatal> {
    check(data, &[])?;

    if knarr_os::paths::store(data).exists() {
        check_group_version(data)?;
        backups::check(data)?;
        let unchecked = |error| vec![format!("stored objects were not checked: {error}")];
        for warning in objects::warnings(data).unwrap_or_else(unchecked) {
            println!("warning: {warning}");
        }
    } else if file(data).exists() {
        println!("warning: objects in an external etcd were not checked: read the changelog");
    }
    Ok(())
}

fn check_node_states(place: &InstanceFlags) -> Result<(), Fatal> {
    for (name, node) in instance::nodes(place) {
        state_format::check(&node.state)?;
        if let Err(error) = knarr_sandbox::check_records(&node.state.join("runtime")) {
            println!("warning: {name}: a Pod will keep running unmanaged: {error}");
        }
    }
    Ok(())
}

fn check_new_defaults(place: &InstanceFlags, state_dirs: &[&PathBuf]) -> Result<(), Fatal> {
    let mut is_older = false;
    for dir in state_dirs {
        is_older |= state_format::read(dir)? < defaults::FORMAT;
    }

    if is_older {
        published::check(place)?;
    }
    for (subject, check) in NEW_DEFAULTS.iter().filter(|_| is_older) {
        let unchecked = |error| vec![format!("{subject} was not checked: {error}")];
        for warning in check(place).unwrap_or_else(unchecked) {
            println!("warning: {warning}");
        }
    }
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
