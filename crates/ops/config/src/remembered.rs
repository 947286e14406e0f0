//! The flags that a cluster remembers between starts, in `DATA_DIR/flags.json`.
//!
//! A plain `knarr up` of root's default cluster never creates that file: a flag that is removed
//! from a systemd unit must lose its effect.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use clap::parser::ValueSource;
use clap::{Arg, Command};
use knarr_process::fatal::Fatal;
use knarr_process::parse::read_file;
use serde::{Deserialize, Serialize};

use crate::settings::is_secret_flag;

pub const FILE: &str = "flags.json";
/// Flags that select the cluster, or apply to one start. The store keeps the Kubernetes version: a
/// remembered request would undo a restore, or take effect long after it was refused.
pub(crate) const ONE_OFF: [&str; 17] = [
    "background",
    "data-dir",
    "detach",
    "emulated-version",
    "force-new-cluster",
    "forget",
    "help",
    "kind-syntax",
    "log-filter",
    "log-format",
    "name",
    "root-dir",
    "rootless",
    "server-number",
    "unsafe-registry-writes",
    "v",
    "wait",
];

/// Values by flag name. A flag without a value has none.
pub type Flags = BTreeMap<String, Vec<String>>;

/// The contents of the file. Its keys are a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Remembered {
    /// Whether `knarr create cluster` made the cluster.
    pub(crate) is_disposable: bool,
    /// From command lines. They override `from_file`.
    pub flags: Flags,
    /// From the last file of kind or k3d.
    pub(crate) from_file: Flags,
}

impl Remembered {
    /// `None` for a cluster that remembers nothing.
    pub fn read(data_dir: &Path) -> Result<Option<Self>, Fatal> {
        let file = data_dir.join(FILE);
        let read = match read_file(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            // Creating or locking the directory reports this better.
            Err(_) if !file.exists() => return Ok(None),
            read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
        };
        read.map(Some).map_err(|error| {
            let remedy = "restore it, or delete it and give the cluster's flags again";
            Fatal(format!("failed to read {}: {error}; {remedy}", file.display()))
        })
    }

    /// Marks a new cluster as one that remembers, even if this start fails.
    pub fn begin(&self, data_dir: &Path) -> Result<(), Fatal> {
        let empty = Self { is_disposable: self.is_disposable, ..Self::default() };
        if data_dir.join(FILE).exists() { Ok(()) } else { empty.write(data_dir) }
    }

    pub fn write(&self, data_dir: &Path) -> Result<(), Fatal> {
        if Self::read(data_dir).ok().flatten().as_ref() == Some(self) {
            return Ok(());
        }
        let written =
            knarr_pki::write_private(&data_dir.join(FILE), &serde_json::to_vec_pretty(self)?);
        written.map_err(|error| Fatal(format!("failed to remember the cluster's flags: {error}")))
    }

    pub fn all(&self) -> Flags {
        self.from_file.clone().into_iter().chain(self.flags.clone()).collect()
    }

    pub fn retain(&mut self, is_kept: impl Fn(&str, &[String]) -> bool) {
        for flags in [&mut self.flags, &mut self.from_file] {
            flags.retain(|name, values| is_kept(name, values));
        }
    }
}

/// Whether a flag's values may hold a credential. Those of `--tls-sni-cert-key` are paths.
pub fn is_secret(name: &str, values: &[String]) -> bool {
    let has_password = |value: &String| value.contains("://") && value.contains('@');
    is_secret_flag(name) && name != "tls-sni-cert-key" || values.iter().any(has_password)
}

/// The flags on a command line of `up`, with absolute paths. A usage error is reported later.
pub fn command_line_flags(root: &Command, args: &[String]) -> Flags {
    let Some(up) = root.find_subcommand("up") else { return Flags::new() };

    let subcommand = (1..args.len()).find(|index| root.find_subcommand(&args[*index]).is_some());
    let words = args.iter().enumerate().filter(|(index, _)| Some(*index) != subcommand);
    let parsed = up.clone().ignore_errors(true).try_get_matches_from(words.map(|(_, word)| word));
    let matches = parsed.unwrap_or_default();

    let mut flags = Flags::new();
    for flag in up.get_arguments() {
        let id = flag.get_id().as_str();
        if let Ok(Some(raw)) = matches.try_get_raw(id)
            && matches.value_source(id) == Some(ValueSource::CommandLine)
            && let Some(name) = flag.get_long()
        {
            let values = raw.map(|value| absolute(flag, &value.to_string_lossy()));
            flags.insert(name.to_owned(), values.collect());
        }
    }
    flags
}

/// A flag's value, with the paths in it made absolute.
fn absolute(flag: &Arg, value: &str) -> String {
    let path = |text: &str| match std::path::absolute(text) {
        Ok(path) if text != "-" && !text.contains("://") => path.display().to_string(),
        _ => text.to_owned(),
    };

    let is_path = flag.get_value_parser().type_id() == std::any::TypeId::of::<std::path::PathBuf>();
    let value_name = flag.get_value_names().and_then(<[_]>::first).map(|it| it.as_str());
    match (value_name, value.split_once(',')) {
        (Some("CERT,KEY[:NAME,…]"), Some((cert, key))) => format!("{},{}", path(cert), path(key)),
        (name, _) if is_path || matches!(name, Some("FILE" | "DIR" | "PATH")) => path(value),
        _ => value.to_owned(),
    }
}
