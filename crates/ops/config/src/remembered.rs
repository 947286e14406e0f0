//! The flags that a cluster remembers between starts, in `DATA_DIR/flags.json`. An agent has a file
//! of its own, because it may share that directory with a server.
//!
//! A start without a flag must not silently drop a protection, so every cluster has that file. A
//! flag that is removed from a systemd unit must lose its effect, so those are kept apart.

use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, Args, Command};
pub use knarr_backup::flags::Flags;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::parse::read_file;
use knarr_process::state_file;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::settings::is_secret_flag;

pub const FILE: &str = "flags.json";
const AGENT_FILE: &str = "agent-flags.json";
/// Up to state format 5, root's default cluster had only this record of its last command line. It
/// is read before the migrations run, so the first start converts it instead.
const LAST_FLAGS: &str = "last-flags.json";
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

/// The flag of the commands that remember theirs. It takes effect when the settings are merged.
#[derive(Clone, Debug, Args)]
pub struct ForgetFlags {
    /// Remembered flags to drop, such as publish; `all` drops all of them.
    ///
    /// A cluster remembers the flags of its earlier starts.
    #[arg(long, value_name = "FLAG", value_delimiter = ',')]
    pub forget: Vec<String>,
}

/// The contents of the file. Its keys are a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Remembered {
    /// Whether `knarr create cluster` made the cluster.
    pub is_disposable: bool,
    /// Whether it is an agent, or root's default cluster without a cluster file. A unit may start
    /// it.
    pub(crate) is_plain: bool,
    /// From command lines. They override `from_file`.
    pub flags: Flags,
    /// From the last file of kind or k3d.
    pub(crate) from_file: Flags,
    /// From the last start by a systemd unit, for starts by hand. The unit's next start replaces
    /// them.
    pub(crate) from_unit: Flags,
    /// Whether the `config` in `flags` is from a backup. Then a unit uses it too.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_restored_config: bool,
}

impl Remembered {
    /// `None` before the first start.
    pub fn read(data_dir: &Path) -> Result<Option<Self>, Fatal> {
        read_json(&data_dir.join(FILE))
    }

    /// The state of a restored cluster. A unit's flags count as given by hand, since this machine's
    /// unit may lack them.
    pub fn restored(flags: Flags) -> Self {
        let has_restored_config = flags.contains_key("config");
        Self { is_plain: true, has_restored_config, flags, ..Self::default() }
    }

    /// That of the agent in a root directory, which has none before its first start.
    pub(crate) fn of_agent(root: &Path) -> Result<Self, Fatal> {
        let first = || Self { is_plain: true, ..Self::default() };
        Ok(read_json(&agent_file(root))?.unwrap_or_else(first))
    }

    /// All flags that a start by hand would reuse.
    pub fn in_effect(data_dir: &Path) -> Result<Flags, Fatal> {
        Self::read(data_dir)?.map_or_else(|| Self::last_flags(data_dir), |it| Ok(it.all()))
    }

    /// The flags in [`LAST_FLAGS`], without those whose secret values it omits.
    pub(crate) fn last_flags(data_dir: &Path) -> Result<Flags, Fatal> {
        let mut flags: Flags = read_json(&data_dir.join(LAST_FLAGS))?.unwrap_or_default();
        flags.retain(|_, values| *values != ["REDACTED"]);
        Ok(flags)
    }

    /// Records how a new cluster was made, even if this start fails.
    pub fn begin(&self, data_dir: &Path) -> Result<(), Fatal> {
        if self.is_plain || [FILE, LAST_FLAGS].iter().any(|it| data_dir.join(it).exists()) {
            return Ok(());
        }
        Self { is_disposable: self.is_disposable, ..Self::default() }.write(data_dir)
    }

    pub fn write(&self, data_dir: &Path) -> Result<(), Fatal> {
        self.write_file(&data_dir.join(FILE))?;
        Ok(knarr_pki::remove_file(&data_dir.join(LAST_FLAGS))?)
    }

    pub fn write_for_agent(&self, root: &Path) -> Result<(), Fatal> {
        self.write_file(&agent_file(root))
    }

    fn write_file(&self, file: &Path) -> Result<(), Fatal> {
        let written = state_file::update_private(file, &serde_json::to_vec_pretty(self)?);
        written.map_err(|error| Fatal(format!("failed to remember the flags: {error}")))
    }

    pub fn all(&self) -> Flags {
        [&self.from_file, &self.from_unit, &self.flags].into_iter().flat_map(Flags::clone).collect()
    }

    pub fn retain(&mut self, is_kept: impl Fn(&str, &[String]) -> bool) {
        for flags in [&mut self.flags, &mut self.from_file, &mut self.from_unit] {
            flags.retain(|name, values| is_kept(name, values));
        }
    }
}

fn agent_file(root: &Path) -> PathBuf {
    NodePaths::new(root).state.join(AGENT_FILE)
}

fn read_json<T: DeserializeOwned>(file: &Path) -> Result<Option<T>, Fatal> {
    let read = match read_file(file) {
        // Creating or locking the directory reports an inaccessible one better.
        Err(_) if !file.exists() => return Ok(None),
        read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
    };

    read.map(Some).map_err(|error| {
        let remedy = "restore it, or delete it and give the cluster's flags again";
        Fatal(format!("failed to read {}: {error}; {remedy}", file.display()))
    })
}

/// Whether a flag's values may hold a credential. Those of `--tls-sni-cert-key` are paths.
pub fn is_secret(name: &str, values: &[String]) -> bool {
    let has_password = |value: &String| value.contains("://") && value.contains('@');
    is_secret_flag(name) && name != "tls-sni-cert-key" || values.iter().any(has_password)
}

/// The flags on a line of `command`, with absolute paths. A usage error is reported later.
pub(crate) fn command_line_flags(root: &Command, command: &Command, args: &[String]) -> Flags {
    let subcommand = (1..args.len()).find(|index| root.find_subcommand(&args[*index]).is_some());
    let words = args.iter().enumerate().filter(|(index, _)| Some(*index) != subcommand);
    let parser = command.clone().ignore_errors(true);
    let matches = parser.try_get_matches_from(words.map(|(_, word)| word)).unwrap_or_default();

    let mut flags = Flags::new();
    for flag in command.get_arguments() {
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

    let is_path = flag.get_value_parser().type_id() == std::any::TypeId::of::<PathBuf>();
    let value_name = flag.get_value_names().and_then(<[_]>::first).map(|it| it.as_str());
    match (value_name, value.split_once(',')) {
        (Some("CERT,KEY[:NAME,…]"), Some((cert, key))) => format!("{},{}", path(cert), path(key)),
        (name, _) if is_path || matches!(name, Some("FILE" | "DIR" | "PATH")) => path(value),
        _ => value.to_owned(),
    }
}
