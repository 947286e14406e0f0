//! `knarr reset`: stops a cluster and removes what it created, except backups and retained volumes.

mod retained;

use std::fs;
use std::path::{Path, PathBuf};

use knarr_config::container_runtime::cni_config;
use knarr_config::instance::InstanceFlags;
use knarr_config::named_clusters::KIND_MARKER;
use knarr_config::remembered::Remembered;
use knarr_kube_proxy_core::sets::TableKind;
use knarr_kubelet::{DISK_CHECK_FILE, kept_volume_dirs, remove_kept_volumes};
use knarr_local_cluster::instance::{
    nodes, pid_dirs, remove_containers, require_access, stop, stop_with_pods,
};
use knarr_net::Network;
use knarr_os::paths::NodePaths;
use knarr_pod_routes_core::RoutePlan;
use knarr_process::confirm::{ConfirmFlags, Unattended};
use knarr_process::fatal::Fatal;
use knarr_process::pid_file::{is_locked_by_another, lock};
use knarr_process::selection::is_rootless;
use knarr_process::{kubeconfig, log_file};
use knarr_rootless::Machine;
use knarr_store::group::{Owner, owner};
use knarr_store::{OpenError, ReadDisk, RealDisk};
use tracing::warn;

use self::retained::Retained;
use super::down::units::{self, Pods};

/// Flags of `knarr reset`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ResetFlags {
    #[command(flatten)]
    pub(crate) place: InstanceFlags,
    #[command(flatten)]
    confirm: ConfirmFlags,
    /// Also remove the backups in the data directory and all local volumes on the main disk.
    ///
    /// Pods get no time to stop. `knarr delete cluster` implies this for a local cluster.
    #[arg(long)]
    purge: bool,
    /// Marks `knarr delete cluster`.
    #[arg(long, hide = true)]
    kind_syntax: bool,
}

impl ResetFlags {
    fn is_purge(&self) -> bool {
        let is_disposable = || {
            Remembered::read(&self.place.data_dir)
                .is_ok_and(|it| it.is_some_and(|it| it.is_disposable))
        };
        let is_local = || self.place.name.is_some() || is_rootless() || is_disposable();
        self.purge || self.kind_syntax && is_local()
    }

    fn retained(&self) -> Result<Retained, Fatal> {
        match self.is_purge() {
            true => Ok(Retained::default()),
            false => Retained::find(&self.place),
        }
    }
}

/// Follows the effect while there is still time to act on it.
const BACKUP_ADVICE: &str =
    "\nOnly a backup can undo it: `knarr backup` before, `knarr restore` after.";
/// Marks a directory whose removal has begun, so that an interrupted reset can be repeated. It
/// stays beside retained files.
const TOMBSTONE: &str = ".knarr-reset";
/// The files by which a repeated `knarr reset` or `kind delete` recognizes the directory.
const REMOVED_LAST: [&str; 2] = [TOMBSTONE, KIND_MARKER];
/// Files that only a data directory has.
const SERVER_ENTRIES: [&str; 7] = [
    KIND_MARKER,
    "last-start.json",
    "store/LOCK",
    "admin.kubeconfig",
    "member.sock",
    knarr_components::recovery::INCOMPLETE,
    TOMBSTONE,
];
/// The files that a data directory can have before any of those exists.
const EARLY_ENTRIES: [&str; 8] = [
    "pid",
    knarr_process::invocation::FILE,
    "format",
    "pki",
    "chosen.yaml",
    "root",
    "registries.yaml",
    "lost+found",
];

/// Whether a name is one of [`EARLY_ENTRIES`], or the `NAME.PID.tmp` file of an unfinished first
/// write.
fn is_early_entry(name: &str) -> bool {
    match name.strip_suffix(".tmp").and_then(|rest| rest.rsplit_once('.')) {
        Some((file, _)) => EARLY_ENTRIES.contains(&file) || SERVER_ENTRIES.contains(&file),
        None => EARLY_ENTRIES.contains(&name),
    }
}

fn has_any(dir: &Path, names: &[&str]) -> bool {
    names.iter().any(|name| dir.join(name).exists())
}

/// Stops everything and removes what this instance made.
pub(crate) async fn run(flags: ResetFlags) -> Result<(), Fatal> {
    let place = &flags.place;
    let node = NodePaths::new(&place.root_dir);
    require_access(place)?;
    check_data_dir(&place.data_dir, &node)?;
    let machine = Machine::new(&place.root_dir);
    check_rootless(place, &machine)?;

    let exists = place.data_dir.exists() || node.state.exists();
    let outcome = if exists { "Removed." } else { "There was no cluster to remove." };
    // Root goes on: links and packet rules may have outlived the directories.
    if !exists && !rustix::process::geteuid().is_root() {
        println!("{outcome}");
        return Ok(());
    }

    let advice = if flags.confirm.yes { "" } else { BACKUP_ADVICE };
    let retained = flags.retained()?;
    let effect = match exists {
        true => effect(place, &node, &retained) + advice,
        false => format!(
            "There is no cluster in {}. This removes any links, packet rules and logs left by one.",
            place.data_dir.display()
        ),
    };
    if !flags.confirm.confirm(&effect, Unattended::Refuse)? {
        return Ok(());
    }

    // Pods get their grace periods if data that they write outlives the reset.
    let has_other_disks = state_entries(place, "volumes").iter().any(|it| it.is_symlink());
    let leaves_data = retained.has_volumes() || has_other_disks || !is_only_server(&place.data_dir);
    if leaves_data && !flags.is_purge() {
        let remedy = "`knarr down --stop-containers --force` kills the containers";
        let failed = |error| Fatal(format!("nothing was removed: {error}; {remedy}"));
        units::stop(place, Pods::Stop).await?;
        stop_with_pods(place).await.map_err(failed)?;
    } else {
        units::stop(place, Pods::Stay).await?;
        stop(place)?;
    }

    // A policy may have changed since the preview.
    let retained = flags.retained()?;
    let _store_locks = lock_all(place)?;
    let mut kept = retained.paths();

    kubeconfig::uninstall(&place.data_dir);
    if machine.exists() && retained.has_volumes() {
        // Only its user namespace can read and remove the volumes later.
        machine.stop()?;
        kept.push(fs::canonicalize(machine.state_dir())?);
        remove_except(&fs::canonicalize(&place.root_dir)?, &kept)?;
    } else if machine.exists() {
        machine.remove()?;
    } else if !is_rootless() {
        remove_host_state(place, &node).await?;
    }
    remove_logs_and_state(place, &node, &kept)?;

    println!("{outcome}{}", retained.describe("Kept"));
    note_cni_configurations(&node.cni);
    Ok(())
}

/// Names the files of other programs, such as a CNI provider whose Pods are now gone.
fn note_cni_configurations(dir: &Path) {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut names = Vec::from_iter(entries.map(|entry| entry.file_name().display().to_string()));
    names.retain(|name| [".conf", ".conflist", ".json"].iter().any(|it| name.ends_with(it)));
    names.sort();

    if !names.is_empty() {
        println!(
            "Kept CNI configurations in {}: {}. Remove those of this cluster's CNI provider, or \
             the next cluster uses them.",
            dir.display(),
            names.join(", ")
        );
    }
}

async fn remove_host_state(place: &InstanceFlags, node: &NodePaths) -> Result<(), Fatal> {
    let has_node = knarr_check::host::has_run(node);
    remove_kernel_state(place, node).await?;

    // If no knarr node has run here, the kubelet's directories belong to another distribution.
    if has_node {
        remove_pod_dirs(node, &place.root_dir)?;
    }

    // Those on other disks would outlive the state directory.
    if is_only_server(&place.data_dir) {
        for (_, node) in nodes(place) {
            remove_kept_volumes(&node.state);
        }
    }
    Ok(())
}

/// Whether the cluster is known to end with this data directory. If it lives on, it may have handed
/// a kept volume back while this node was down.
fn is_only_server(data: &Path) -> bool {
    let disk = ReadDisk::open(knarr_os::paths::store(data));
    disk.is_ok_and(|disk| matches!(owner(&disk), Ok(Owner::Store)))
}

fn remove_logs_and_state(
    place: &InstanceFlags,
    node: &NodePaths,
    kept: &[PathBuf],
) -> Result<(), Fatal> {
    for file in log_file::files(&node.log).filter(|file| file.exists()) {
        fs::remove_file(&file)?;
    }

    // Remove the state directories last, so that an interrupted reset finds them again.
    for dir in [&node.state, &place.data_dir] {
        match fs::canonicalize(dir).ok().filter(|dir| kept.iter().any(|it| it.starts_with(dir))) {
            Some(dir) => {
                // Best effort: the disk may be full.
                let _ = fs::write(dir.join(TOMBSTONE), "");
                remove_except(&dir, kept)?;
            }
            None => remove_state(dir)?,
        }
    }
    for dir in [&node.state, &node.logs].into_iter().filter_map(|dir| dir.parent()) {
        remove_empty_parents(dir, &place.root_dir);
    }
    Ok(())
}

/// Refuses a rootless cluster whose root directory is unknown, or has files that are not knarr's.
fn check_rootless(place: &InstanceFlags, machine: &Machine) -> Result<(), Fatal> {
    if is_rootless() {
        return Ok(machine.check_root()?);
    }
    let why = "nothing was removed: add the --root-dir that this cluster was started with";
    match !rustix::process::geteuid().is_root() && place.data_dir.join("chosen.yaml").exists() {
        true => Err(Fatal(why.to_owned())),
        false => Ok(()),
    }
}

/// Refuses a `--data-dir` that knarr did not make, and a root that holds another cluster.
fn check_data_dir(dir: &Path, node: &NodePaths) -> Result<(), Fatal> {
    let resolved = |path: &Path| fs::canonicalize(path).or_else(|_| std::path::absolute(path)).ok();
    if resolved(dir) == resolved(&node.state) {
        return Ok(());
    }
    if has_any(&node.state, &["store", "pki"]) {
        return Err(Fatal(format!(
            "{} holds another cluster, so nothing was removed: name this cluster's --root-dir, or \
             an empty directory if it has no node",
            node.state.display()
        )));
    }

    let entries = match fs::read_dir(dir).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        Err(error) => {
            let dir = dir.display();
            return Err(Fatal(format!("failed to list {dir}, so nothing was removed: {error}")));
        }
    };
    let names: Vec<_> =
        entries.iter().map(|it| it.file_name().to_string_lossy().into_owned()).collect();

    // Other programs use these names too, so they count only beside one of knarr's files.
    let has_foreign_config =
        has_any(dir, &["pki", "registries.yaml"]) && !has_any(dir, &["pid", "chosen.yaml"]);
    let has_foreign_root = has_any(dir, &["root"]) && !has_any(dir, &["chosen.yaml"]);
    let is_early =
        names.iter().all(|name| is_early_entry(name)) && !has_foreign_config && !has_foreign_root;

    let is_store = dir.join("LOCK").exists() && names.iter().any(|name| name.starts_with("log-0"));
    // A server that is starting may have any of its files.
    if is_early || is_store || has_any(dir, &SERVER_ENTRIES) || is_locked_by_another(dir) {
        return Ok(());
    }
    Err(Fatal(format!(
        "{} is not a knarr data directory, so nothing was removed: check --data-dir",
        dir.display()
    )))
}

/// Removes a directory. One that is a mount point or a symlink's target is emptied and stays.
fn remove_state(dir: &Path) -> Result<(), Fatal> {
    let Ok(entries) = fs::read_dir(dir) else { return remove_dir(dir) };
    // Best effort: the disk may be full.
    let _ = fs::write(dir.join(TOMBSTONE), "");
    let is_last = |entry: &fs::DirEntry| REMOVED_LAST.iter().any(|name| entry.file_name() == *name);
    for entry in entries.flatten().filter(|entry| !is_last(entry)) {
        if entry.file_type()?.is_dir() {
            knarr_mount::unmount_below(&entry.path())?;
            remove_dir(&entry.path())?;
        } else {
            knarr_pki::remove_file(&entry.path())?;
        }
    }

    for name in REMOVED_LAST {
        knarr_pki::remove_file(&dir.join(name))?;
    }
    match fs::remove_dir(dir).map_err(|error| error.kind()) {
        Err(std::io::ErrorKind::ResourceBusy | std::io::ErrorKind::NotADirectory) => Ok(()),
        Err(_) if !dir.join(KIND_MARKER).exists() => remove_dir(dir),
        // It is gone, or a new cluster of `kind` has taken its place.
        _ => Ok(()),
    }
}

/// Empties a canonical directory of all but the `kept` paths and the tombstone.
fn remove_except(dir: &Path, kept: &[PathBuf]) -> Result<(), Fatal> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        if kept.contains(&path) || entry.file_name() == TOMBSTONE {
            continue;
        }

        if kept.iter().any(|it| it.starts_with(&path)) {
            remove_except(&path, kept)?;
        } else if entry.file_type()?.is_symlink() {
            knarr_pki::remove_file(&path)?;
        } else {
            knarr_mount::unmount_below(&path)?;
            if path.is_dir() { remove_dir(&path)? } else { knarr_pki::remove_file(&path)? }
        }
    }
    Ok(())
}

fn effect(place: &InstanceFlags, node: &NodePaths, retained: &Retained) -> String {
    let mut purged = Vec::new();
    if !is_rootless() && is_only_server(&place.data_dir) {
        for (_, node) in nodes(place) {
            purged.extend(kept_volume_dirs(&node.state));
        }
    }

    let mut volumes = state_entries(place, "volumes");
    volumes.retain(|entry| !retained.contains_volume(entry));
    let link_targets = volumes.iter().filter_map(|path| fs::read_link(path).ok());
    let other_disks: String = link_targets
        .map(|path| match purged.contains(&path) {
            true => format!("\nRemoves the volume of a deleted claim: {}", path.display()),
            false => format!("\nKeeps the volume on another disk: {}", path.display()),
        })
        .collect();

    let counted = |entries: &[PathBuf], singular: &str, plural: &str| {
        let count = entries.iter().filter(|path| !path.is_symlink()).count();
        let noun = if count == 1 { singular } else { plural };
        format!("{count} {noun}")
    };
    format!(
        "This removes the cluster in {}, and {}, {} and all images in {}.{other_disks}{}",
        place.data_dir.display(),
        counted(&state_entries(place, "runtime/sandboxes"), "Pod sandbox", "Pod sandboxes"),
        counted(&volumes, "local volume", "local volumes"),
        node.state.display(),
        retained.describe("Keeps")
    )
}

/// The readable entries of `dir` in the state directories of all nodes, without hidden files.
fn state_entries(place: &InstanceFlags, dir: &str) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for (_, node) in nodes(place) {
        if let Ok(entries) = fs::read_dir(node.state.join(dir)) {
            let is_shown =
                |entry: &fs::DirEntry| !entry.file_name().to_string_lossy().starts_with('.');
            paths.extend(entries.flatten().filter(is_shown).map(|entry| entry.path()));
        }
    }
    paths
}

/// Fails if a process still uses the instance, and keeps a service manager from starting one.
/// Every release locks its store, whatever its binary is called.
fn lock_all(place: &InstanceFlags) -> Result<Vec<RealDisk>, Fatal> {
    for dir in pid_dirs(place).iter().filter(|dir| dir.join("pid").exists()) {
        lock(dir)?;
    }
    let servers =
        knarr_os::paths::servers(&place.data_dir).into_iter().chain([place.data_dir.clone()]);
    let stores = servers.flat_map(|data| [knarr_os::paths::store(&data), data]);
    let locked = stores.filter(|dir| dir.join("LOCK").exists()).map(RealDisk::open);
    // Any other failure, such as a full disk, comes from a store that is not locked.
    let locked = locked.filter(|disk| matches!(disk, Ok(_) | Err(OpenError::Locked { .. })));
    let stores: Result<_, _> = locked.collect();
    stores.map_err(|error| Fatal(format!("nothing was removed: {error}")))
}

async fn remove_kernel_state(place: &InstanceFlags, node: &NodePaths) -> Result<(), Fatal> {
    let cgroups = knarr_sandbox::Hierarchies::detect()?;
    // The other kernel state of child nodes is in their namespaces, and ends with them.
    for (_, node) in nodes(place) {
        remove_containers(&node).await?;
        knarr_cni::unpublish(&cni_config(&node).state_dir)?;
        cgroups.remove(&format!("/knarr-{}", node.instance))?;
        cgroups.remove(&format!("/knarr-{}-check", node.instance))?;
    }

    let network = Network::open()?;
    network.set_pod_routes(&node.instance, &RoutePlan::default()).await?;
    remove_links(node, &network).await?;
    knarr_net::TransitGuard::stop_forwarding(&node.instance)?;
    for kind in TableKind::ALL {
        knarr_net::Table::open(&node.instance, kind)?.remove()?;
    }

    if let Err(error) = knarr_host_network::remove(&node.instance).await {
        warn!(%error, "failed to undo all changes to the host's firewall and network manager");
    }
    Ok(())
}

fn remove_pod_dirs(node: &NodePaths, root: &Path) -> Result<(), Fatal> {
    knarr_mount::unmount_below(&node.pods)?;
    for dir in ["pods", "plugins/kubernetes.io/csi", "pod-resources"] {
        remove_dir(&node.pods.join(dir))?;
    }
    knarr_kubelet::remove_log_links(&root.join("var/log"), &node.logs)?;
    remove_state(&node.logs)?;

    let checkpoints = ["cpu_manager_state", "memory_manager_state"];
    for file in ["device-plugins/kubelet.sock", DISK_CHECK_FILE].into_iter().chain(checkpoints) {
        knarr_pki::remove_file(&node.pods.join(file))?;
    }

    // Drivers that still run have sockets there.
    for dir in ["plugins/kubernetes.io", "plugins_registry", "device-plugins", ""] {
        remove_empty_parents(&node.pods.join(dir), root);
    }
    Ok(())
}

async fn remove_links(node: &NodePaths, network: &Network) -> Result<(), Fatal> {
    for link in network.links(&format!("kn{}", node.instance)).await? {
        network.detach(&link).await?;
    }
    Ok(knarr_dns::remove_link(network, &node.instance).await?)
}

fn remove_dir(dir: &Path) -> Result<(), Fatal> {
    let failed = |error| Fatal(format!("failed to remove {}: {error}", dir.display()));
    knarr_mount::remove_dir_all(dir).map_err(failed)
}

/// Removes empty directories from `dir` up to, but excluding, `root`. Does nothing if `root` is
/// `/`.
fn remove_empty_parents(dir: &Path, root: &Path) {
    let Ok(root) = std::path::absolute(root) else { return };
    if root == Path::new("/") {
        return;
    }
    let mut dir = dir;
    while dir != root && dir.starts_with(&root) && (fs::remove_dir(dir).is_ok() || !dir.exists()) {
        let Some(parent) = dir.parent() else { return };
        dir = parent;
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::inotify;

    use super::*;

    #[test]
    fn partially_initialized_data_directory_is_recognised() {
        let dir = tempfile::tempdir().expect("a directory");
        let node = NodePaths::new(&dir.path().join("root"));
        let check_with = |name| {
            fs::write(dir.path().join(name), "").expect("written");
            check_data_dir(dir.path(), &node)
        };
        for name in ["pid", "format.7.tmp", "last-start.json.7.tmp", "chosen.yaml"] {
            assert!(check_with(name).is_ok(), "{name}");
        }
        assert!(check_with("notes.7.tmp").is_err());
    }

    #[test]
    fn log_directory_that_cannot_be_removed_is_emptied() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path().join("root");
        let disk = dir.path().join("disk");
        let node = NodePaths::new(&root);
        fs::create_dir_all(disk.join("default_p_uid")).expect("a directory");
        fs::create_dir_all(root.join("var/log")).expect("a directory");
        std::os::unix::fs::symlink(&disk, &node.logs).expect("a link");
        assert!(remove_pod_dirs(&node, &root).is_ok());
        assert_eq!(fs::read_dir(disk).expect("a directory").count(), 0);
    }

    #[test]
    fn volume_on_another_disk_is_listed_as_kept() {
        let dir = tempfile::tempdir().expect("a directory");
        let data_dir = dir.path().join("data");
        let root_dir = dir.path().join("root");
        let node = NodePaths::new(&root_dir);
        fs::create_dir_all(node.state.join("volumes/pvc-a")).expect("a directory");
        std::os::unix::fs::symlink("/disk/pvc-b", node.state.join("volumes/pvc-b"))
            .expect("a link");
        let place = InstanceFlags { name: None, data_dir, root_dir };
        let text = effect(&place, &node, &Retained::default());
        assert!(text.contains(" 1 local volume ") && text.ends_with("disk: /disk/pvc-b"), "{text}");
    }

    #[test]
    fn bound_local_volume_is_unmounted_and_keeps_its_data() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path().join("root");
        let disk = dir.path().join("disk");
        let node = NodePaths::new(&root);
        fs::create_dir_all(disk.join("data")).expect("a directory");
        for kubelet in [&node.pods, &NodePaths::new(&node.nodes.join("child")).pods] {
            let target = kubelet.join("pods/uid/volumes/kubernetes.io~local-volume/pv");
            fs::create_dir_all(&target).expect("a directory");
            rustix::mount::mount_bind(&disk, &target).expect("this test needs root");
        }
        assert!(remove_pod_dirs(&node, &root).is_ok() && remove_state(&node.state).is_ok());
        assert!(disk.join("data").exists() && !node.pods.exists() && !node.state.exists());
    }

    #[test]
    fn failed_removal_keeps_the_marker_of_kind() {
        let dir = tempfile::tempdir().expect("a directory");
        let busy = dir.path().join("busy");
        let marker = dir.path().join(KIND_MARKER);
        fs::write(&busy, "").expect("written");
        fs::write(&marker, "a").expect("written");

        rustix::mount::mount_bind(&busy, &busy).expect("this test needs root");
        let result = remove_state(dir.path());
        knarr_mount::unmount_below(&busy).expect("unmounted");

        assert!(result.is_err() && marker.exists());
        assert!(remove_state(dir.path()).is_ok() && !dir.path().exists());
    }

    #[test]
    fn watched_cni_directory_is_emptied_and_kept() {
        let dir = tempfile::tempdir().expect("a directory");
        let node = NodePaths::new(dir.path());
        let cni = knarr_cni::Cni::open(cni_config(&node)).expect("opened");
        cni.publish().expect("published");

        let watcher = inotify::init(inotify::CreateFlags::CLOEXEC).expect("an inotify instance");
        inotify::add_watch(&watcher, &node.cni, inotify::WatchFlags::DELETE_SELF).expect("a watch");
        knarr_cni::unpublish(&cni_config(&node).state_dir).expect("unpublished");

        assert_eq!(fs::read_dir(&node.cni).expect("the directory").count(), 0);
    }
}
