//! Where the clusters of a machine are: root's in `/var/lib`, and a user's in `$XDG_DATA_HOME`.
//!
//! Each owner has a default cluster in the directory `knarr`, and named ones in `knarr-NAME`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use knarr_cluster_config_core::as_kind;
use knarr_process::kubeconfig;
use knarr_process::pid_file;
use knarr_process::selection::ROOTLESS_VARIABLE;
use rustix::fs::{Access, AtFlags, CWD, accessat};

const MACHINE: &str = "/var/lib";
const PREFIX: &str = "knarr-";
/// Marks the data directory of a cluster that was created as `kind`, and holds its name there.
pub const KIND_MARKER: &str = "kind-cluster";
/// A directory with one of these holds a control plane or a node, and not only images.
const CLUSTER_ENTRIES: [&str; 7] =
    ["chosen.yaml", "store", "pki", "LOCK", "node", "runtime", KIND_MARKER];

/// Who a cluster belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    Root,
    User,
}

/// The directory with one owner's clusters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Home {
    pub base: PathBuf,
    pub owner: Owner,
}

/// A cluster's place, whether or not it exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    pub home: Home,
    /// `None` for the default cluster.
    pub name: Option<String>,
}

/// The user who runs a command, and the clusters that it could mean.
#[derive(Clone, Debug)]
pub struct Caller {
    pub home: Home,
    /// Root's clusters for an ordinary user, and for root those of the user who ran `sudo`.
    pub other_home: Option<Home>,
    /// The default configuration file for an ordinary user's clusters.
    pub user_config: PathBuf,
    /// Whether the user may write a directory.
    pub(crate) can_write: fn(&Path) -> bool,
    /// Reads the name of kubectl's current context.
    pub(crate) current_context: fn() -> Option<String>,
    /// Whether a systemd unit runs the command.
    pub(crate) is_service: bool,
}

impl Caller {
    /// Call this before entering a user namespace.
    pub fn of_this_process() -> Self {
        let machine = Home { base: MACHINE.into(), owner: Owner::Root };
        let user = |base| Home { base, owner: Owner::User };
        let is_root =
            rustix::process::geteuid().is_root() && std::env::var_os(ROOTLESS_VARIABLE).is_none();

        let (home, other_home) = match is_root {
            true => (machine, kubeconfig::sudo_home().map(|it| user(it.join(".local/share")))),
            false => (user(xdg_dir("XDG_DATA_HOME", ".local/share")), Some(machine)),
        };
        let user_config = xdg_dir("XDG_CONFIG_HOME", ".config").join("knarr/config.yaml");
        Self {
            home,
            other_home,
            user_config,
            can_write,
            current_context: kubeconfig::current_context,
            is_service: knarr_process::process::is_service(),
        }
    }

    pub fn is_root(&self) -> bool {
        self.home.owner == Owner::Root
    }
}

/// The XDG Base Directory Specification ignores a relative path.
fn xdg_dir(variable: &str, default: &str) -> PathBuf {
    let path = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let home = || path("HOME").or_else(kubeconfig::own_home).unwrap_or("/nonexistent".into());
    path(variable).unwrap_or_else(|| home().join(default))
}

fn can_write(dir: &Path) -> bool {
    // In a rootless cluster's namespaces, /var/lib/knarr is the node's own.
    match std::env::var_os(ROOTLESS_VARIABLE) {
        Some(data_dir) => dir.starts_with(data_dir),
        None => accessat(CWD, dir, Access::WRITE_OK, AtFlags::EACCESS).is_ok(),
    }
}

impl Home {
    pub fn cluster(&self, name: Option<&str>) -> Cluster {
        Cluster { home: self.clone(), name: name.map(str::to_owned) }
    }

    /// The existing clusters: the default one, and then the others by name.
    pub fn clusters(&self) -> Vec<Cluster> {
        let entries = fs::read_dir(&self.base).into_iter().flatten().flatten();
        let dirs = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let names = dirs.filter_map(|dir| Some(dir.strip_prefix(PREFIX)?.to_owned()));
        let mut names: Vec<_> = names.filter(|name| is_valid_name(name)).map(Some).collect();
        names.sort();

        let clusters = [None].into_iter().chain(names).map(|name| self.cluster(name.as_deref()));
        clusters.filter(Cluster::has_state).collect()
    }
}

pub fn is_valid_name(name: &str) -> bool {
    check_name(name).is_ok()
}

/// A name is a DNS label, except that it may have dots, as in kind.
pub(crate) fn check_name(name: &str) -> knarr_api_core::names::Verdict {
    knarr_api_core::names::dns1123_label(&name.replace('.', "-"))
}

/// kind's name for the cluster `name`, if it was created as `kind`. The name alone does not tell.
pub(crate) fn kind_name<'a>(name: &'a str, data_dir: &Path) -> Option<&'a str> {
    let name = name.strip_prefix(as_kind::PREFIX)?;
    (fs::read_to_string(data_dir.join(KIND_MARKER)).ok()? == name).then_some(name)
}

/// A cluster's name in kubeconfigs. Root's and a user's share a file, so they never have the same.
pub fn context(owner: Owner, name: Option<&str>) -> String {
    let prefix = if owner == Owner::Root { "" } else { "rootless-" };
    name.map_or(format!("{prefix}knarr"), |name| format!("{prefix}{PREFIX}{name}"))
}

impl Cluster {
    /// Its data directory.
    pub fn dir(&self) -> PathBuf {
        self.home.base.join(context(Owner::Root, self.name.as_deref()))
    }

    pub fn context(&self) -> String {
        match self.kind_name() {
            Some(_) => self.label().to_owned(),
            None => context(self.home.owner, self.name.as_deref()),
        }
    }

    /// Its name in kind's commands, if it was created through them.
    pub fn kind_name(&self) -> Option<&str> {
        kind_name(self.name.as_deref()?, &self.dir())
    }

    /// Its name in messages and tables.
    pub fn label(&self) -> &str {
        self.name.as_deref().unwrap_or("(default)")
    }

    /// A named cluster exists with its directory, so that an interrupted reset can be repeated.
    pub fn exists(&self) -> bool {
        if self.name.is_some() { self.dir().is_dir() } else { self.has_state() }
    }

    /// Whether the directory was copied or renamed from another cluster's, like `knarr-dev.bak`.
    /// Its admin kubeconfig then has that cluster's context.
    pub fn is_copy(&self) -> io::Result<bool> {
        let Some(name) = self.name.as_deref() else { return Ok(false) };
        if self.kind_name().is_some() {
            return Ok(false);
        }

        let bytes = match fs::read(knarr_os::paths::kubeconfig(&self.dir())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            result => result?,
        };
        let config = knarr_yaml_core::to_json(&bytes)
            .map_err(|error| io::Error::other(error.to_string()))?;
        let stored = config["current-context"]
            .as_str()
            .ok_or_else(|| io::Error::other("current-context is not set"))?;

        Ok([Owner::Root, Owner::User].into_iter().all(|owner| context(owner, Some(name)) != stored))
    }

    /// A directory that this user cannot search counts. A pid file counts only while its process
    /// runs, because a start that was refused leaves one.
    fn has_state(&self) -> bool {
        let dir = self.dir();
        let is_there = |entry: &&str| match fs::symlink_metadata(dir.join(entry)) {
            Ok(_) => true,
            Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
        };
        dir.is_dir() && (CLUSTER_ENTRIES.iter().any(is_there) || pid_file::running(&dir).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pid_file_of_a_refused_start_is_no_cluster() {
        let base = tempfile::tempdir().unwrap();
        let cluster = Home { base: base.path().to_owned(), owner: Owner::Root }.cluster(None);

        pid_file::write_pid_of(&cluster.dir(), u32::MAX).unwrap();
        assert!(!cluster.exists());

        fs::create_dir(cluster.dir().join("store")).unwrap();
        assert!(cluster.exists());
    }

    #[test]
    fn copy_is_recognized_by_its_context() {
        let base = tempfile::tempdir().unwrap();
        let home = Home { base: base.path().to_owned(), owner: Owner::Root };

        for (name, stored, expected) in [
            ("dev", "knarr-dev", Some(false)),
            ("v1.36", "rootless-knarr-v1.36", Some(false)),
            ("dev.bak", "knarr-dev", Some(true)),
            ("old", "knarr", Some(true)),
            ("damaged", "[", None),
        ] {
            let cluster = home.cluster(Some(name));
            fs::create_dir(cluster.dir()).unwrap();
            assert!(!cluster.is_copy().unwrap(), "{name}");

            let file = knarr_os::paths::kubeconfig(&cluster.dir());
            fs::write(file, format!("current-context: {stored}")).unwrap();
            assert_eq!(cluster.is_copy().ok(), expected, "{name}");
        }
    }
}
