//! The cluster that this process's command line addresses.
//!
//! It is decided once, while the command line is parsed: a rootless command later enters a user
//! namespace, where its user ID is 0.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::OnceLock;

/// Holds the data directory of a rootless cluster, in processes that repeat the command line.
pub const ROOTLESS_VARIABLE: &str = "_KNARR_ROOTLESS";
/// Holds a line with the path of kind's or k3d's file, and then its text, in those processes: the
/// file may have been a pipe.
pub const FILE_VARIABLE: &str = "_KNARR_CLUSTER_FILE";
/// The commands in messages that act on one cluster, and whether they take `--data-dir`.
const ADVISED: [(&str, bool); 7] = [
    ("down", true),
    ("down --stop-containers", true),
    ("images ls", false),
    ("kubeconfig", true),
    ("reset", true),
    ("status", true),
    ("up", true),
];

static SELECTION: OnceLock<Selection> = OnceLock::new();

/// How a command line selects its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// `None` for the default cluster.
    pub name: Option<String>,
    /// The value of `--data-dir`, if the user set it.
    pub data_dir: Option<String>,
    /// The value of `--root-dir`, if the user set it.
    pub root_dir: Option<String>,
    /// Whether the user set a name or a directory.
    pub is_explicit: bool,
    /// The data directory, if the cluster is rootless.
    pub rootless: Option<PathBuf>,
    /// The value of [`FILE_VARIABLE`].
    pub cluster_file: Option<String>,
}

impl Selection {
    /// Makes this the process's selection.
    pub fn publish(self) {
        SELECTION.get_or_init(|| self);
    }

    /// The flags that select this cluster, each after a space.
    fn flags(&self, takes_data_dir: bool) -> String {
        let data_dir = self.data_dir.as_ref().filter(|_| takes_data_dir);
        let flags = [
            ("name", self.name.as_ref()),
            ("data-dir", data_dir),
            ("root-dir", self.root_dir.as_ref()),
        ];
        flags.iter().filter_map(|(flag, value)| Some(format!(" --{flag} {}", (*value)?))).collect()
    }

    fn qualify(&self, message: &str) -> String {
        let mut message = message.to_owned();
        for (command, takes_data_dir) in ADVISED {
            let plain = format!("knarr {command}`");
            let flags = self.flags(takes_data_dir);
            if self.rootless.is_some() {
                message = message.replace(&format!("sudo {plain}"), &plain);
            }
            message = message.replace(&plain, &format!("knarr {command}{flags}`"));
        }
        message
    }
}

/// Whether the command line addresses a rootless cluster: any `up` of an ordinary user, and that
/// user's other commands for a cluster whose node is the user's own.
pub fn is_rootless() -> bool {
    SELECTION.get().is_some_and(|selection| selection.rootless.is_some())
}

/// Whether the user named a cluster or its directories.
pub fn is_explicit() -> bool {
    SELECTION.get().is_some_and(|selection| selection.is_explicit)
}

/// The flags with which `knarr images` addresses the same cluster, each after a space.
pub fn node_flags() -> String {
    SELECTION.get().map(|selection| selection.flags(false)).unwrap_or_default()
}

/// Adds this cluster's flags to the commands that a message advises, such as `knarr down`.
pub fn qualify(message: &str) -> String {
    SELECTION.get().map_or_else(|| message.to_owned(), |selection| selection.qualify(message))
}

/// The variables for a process that repeats this command line.
pub fn variables() -> impl Iterator<Item = (&'static str, OsString)> {
    let Selection { rootless, cluster_file, .. } = SELECTION.get().cloned().unwrap_or_default();
    let rootless = rootless.map(|dir| (ROOTLESS_VARIABLE, dir.into()));
    rootless.into_iter().chain(cluster_file.map(|text| (FILE_VARIABLE, text.into())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advised_commands_address_the_same_cluster() {
        let message = "see `knarr status`, `sudo knarr kubeconfig` or `knarr version`";
        assert_eq!(Selection::default().qualify(message), message);
        let name = Some("dev".to_owned());
        let rootless = Some("/d".into());
        let selection = Selection { name, rootless, ..Selection::default() };
        let expected =
            "see `knarr status --name dev`, `knarr kubeconfig --name dev` or `knarr version`";
        assert_eq!(selection.qualify(message), expected);
        assert_eq!(selection.qualify(expected), expected);
    }
}
