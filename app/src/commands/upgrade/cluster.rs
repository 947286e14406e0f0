//! Checks and backs up the clusters of this machine for an upgrade.

use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;
use knarr_api_core::ObjectKey;
use knarr_client::Client;
use knarr_config::instance::InstanceFlags;
use knarr_config::named_clusters::Caller;
use knarr_json_core::Value;
use knarr_kubeconfig::Kubeconfig;
use knarr_local_cluster::instance::pid_dirs;
use knarr_local_cluster::readiness::{LEASES, NODE_LEASES, NODES, is_ready, not_ready};
use knarr_membership::socket::{self, Request};
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::{pid_file, version_skew};
use knarr_upgrade::program;
use knarr_upgrade_core::{Error, Version};
use tokio::time::timeout;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The selected cluster, and root's other ones: they all use the binary.
pub(super) fn all(selected: &InstanceFlags) -> Vec<InstanceFlags> {
    let others = Caller::of_this_process().home.clusters().into_iter().map(|cluster| {
        let root_dir = if cluster.name.is_some() { cluster.dir().join("root") } else { "/".into() };
        InstanceFlags { data_dir: cluster.dir(), root_dir, name: cluster.name }
    });
    let others = others.filter(|other| other.data_dir != selected.data_dir);
    [selected.clone()].into_iter().chain(others).collect()
}

/// A cluster's processes, each with its directory.
pub(super) fn processes(place: &InstanceFlags) -> Vec<(i32, PathBuf)> {
    let with_pid = |dir: PathBuf| Some((pid_file::running(&dir)?.as_raw_nonzero().get(), dir));
    pid_dirs(place).into_iter().filter_map(with_pid).collect()
}

fn arguments(command: &[&str], place: &InstanceFlags) -> Vec<OsString> {
    let dirs = [("--data-dir", &place.data_dir), ("--root-dir", &place.root_dir)];
    let dirs = dirs.into_iter().flat_map(|(flag, dir)| [flag.into(), dir.into()]);
    command.iter().map(OsString::from).chain(dirs).collect()
}

/// Runs a binary's `knarr check upgrade` for all clusters, and returns its output.
pub(super) async fn check_state(binary: &Path, selected: &InstanceFlags) -> Result<String, Error> {
    let mut report = String::new();
    for place in all(selected) {
        report += &program::run(binary, &arguments(&["check", "upgrade"], &place)).await?;
    }
    Ok(report)
}

/// The clusters to back up, with their files; and a line for each server that has no backup.
pub(super) fn plan_backups(
    selected: &InstanceFlags,
    version: &Version,
) -> (Vec<(InstanceFlags, PathBuf)>, Vec<String>) {
    let mut backups = Vec::new();
    let mut omitted = Vec::new();
    let time = knarr_os::clock::now().strftime("%Y%m%dT%H%M%SZ").to_string();

    for place in all(selected) {
        let data = &place.data_dir;
        let dir = place.data_dir.display();
        if knarr_os::paths::members(data).exists() {
            omitted.push(format!("no backup or quorum check for the witness in {dir}"));
        } else if knarr_os::paths::store(data).exists() {
            let file = data.join(format!("backups/before-upgrade-from-{version}-{time}.knarr"));
            backups.push((place, file));
        } else if version_skew::file(data).exists() {
            omitted.push(format!("no backup of the external etcd of {dir}"));
        }
    }
    (backups, omitted)
}

/// Backs up a control plane with the binary that must be able to restore it. The configuration
/// applies, so that it is encrypted if other backups are, but cannot omit the state.
pub(super) async fn back_up(binary: &Path, place: &InstanceFlags, to: &Path) -> Result<(), Fatal> {
    let dir = to.parent().unwrap_or(to);
    let partial = to.with_file_name("before-upgrade.partial");
    let backup = async {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        knarr_pki::remove_file(&partial)?;
        let args = [arguments(&["backup"], place), vec![partial.clone().into()]].concat();
        // Variables, because the binary may be of a release without these flags.
        let scope = [("KNARR_VOLUMES_ONLY", "false"), ("KNARR_NO_VOLUMES", "true")];
        program::run_with(binary, &args, &scope).await?;
        fs::rename(&partial, to)?;
        Ok(fs::File::open(dir)?.sync_all()?)
    };

    backup.await.map_err(|error: Fatal| {
        let dir = place.data_dir.display();
        Fatal(format!("failed to back up {dir}: {error}; --no-backup upgrades without a backup"))
    })
}

/// The status of the group, if a member of one runs in a data directory.
pub(super) async fn group(data: &Path) -> Result<Option<Value>, Error> {
    let answer = timeout(REQUEST_TIMEOUT, socket::ask(data, Request::Sites, &[])).await;
    match answer.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(status) => Ok(Some(status).filter(|status| status["refused"].is_null())),
        Err(error)
            if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) =>
        {
            Ok(None)
        }
        Err(error) => Err(Error(format!("failed to read the status of the group: {error}"))),
    }
}

/// Fails unless this machine's Node is Ready. A node renews its Lease after it has written its
/// status, so a renewal after `since` shows that the status is not the previous process's.
pub(super) async fn check_node(root: &Path, since: Option<Timestamp>) -> Result<(), Error> {
    let state = NodePaths::new(root).state;
    let name = knarr_node_identity::stored_name(&state).unwrap_or_default();

    let read = async {
        let config = Kubeconfig::read(&knarr_node_identity::file(&state, "kubeconfig"))?;
        let client = Client::connect(&config)?;
        let lease = client.get(LEASES, &ObjectKey::new(NODE_LEASES, &name)).await?;
        Ok::<_, Fatal>((lease, client.get(NODES, &ObjectKey::new("", &name)).await?))
    };
    let read = timeout(REQUEST_TIMEOUT, read).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let (lease, node) =
        read.map_err(|error| Error(format!("failed to read node {name}: {error}")))?;

    let renewed = lease["spec"]["renewTime"].as_str().and_then(|time| time.parse().ok());
    if renewed < since {
        return Err(Error(format!("node {name} has not renewed its Lease")));
    }
    if !is_ready(&node) {
        return Err(Error(format!("node {name} is NotReady: {}", not_ready(&node))));
    }
    Ok(())
}
