//! Reads the command line and the environment of k3s: from its systemd unit and environment files,
//! and from the annotations in which it records its last start.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;

use crate::objects::annotation;

/// Flags as (name, value), in the order of the command line.
pub type Flags = Vec<(String, String)>;

/// The placeholder for a secret value in the annotations.
const MASKED: &str = "********";
/// Short flags, and the variables that are not named after their flag.
const ALIASES: [(&str, &str); 11] = [
    ("c", "config"),
    ("d", "data-dir"),
    ("i", "node-ip"),
    ("o", "write-kubeconfig"),
    ("s", "server"),
    ("t", "token"),
    ("config-file", "config"),
    ("kubeconfig-group", "write-kubeconfig-group"),
    ("kubeconfig-mode", "write-kubeconfig-mode"),
    ("kubeconfig-output", "write-kubeconfig"),
    ("url", "server"),
];

/// The command line and environment of k3s's service.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Service {
    /// The flags of `k3s server`.
    pub flags: Flags,
    /// The environment.
    pub variables: BTreeMap<String, String>,
    /// The paths of the unit's `EnvironmentFile` lines.
    pub environment_files: Vec<String>,
}

impl Service {
    /// Adds a systemd unit or one of its drop-ins.
    pub fn add_unit(&mut self, text: &str) {
        for line in lines(text) {
            if let Some(command) = line.strip_prefix("ExecStart=") {
                let words = split_words(command);
                self.flags = server_flags(words.get(1..).unwrap_or_default()).unwrap_or_default();
            } else if let Some(assignments) = line.strip_prefix("Environment=") {
                split_words(assignments).iter().for_each(|assignment| self.assign(assignment));
            } else if let Some(path) = line.strip_prefix("EnvironmentFile=") {
                self.environment_files.push(path.trim_start_matches('-').to_owned());
            }
        }
    }

    /// Adds an environment file of systemd or OpenRC.
    pub fn add_environment_file(&mut self, text: &str) {
        for line in lines(text) {
            self.assign(&split_words(line.strip_prefix("export ").unwrap_or(&line)).join(" "));
        }
    }

    fn assign(&mut self, assignment: &str) {
        if let Some((name, value)) = assignment.split_once('=') {
            self.variables.insert(name.trim().to_owned(), value.trim().to_owned());
        }
    }

    /// The service as k3s last started on a Node, without secret values. Its flags include those of
    /// the configuration files. `None` unless k3s ran as a server.
    pub fn of_node(node: &Value) -> Option<Self> {
        let words: Vec<String> = serde_json::from_str(annotation(node, "k3s.io/node-args")).ok()?;
        let variables = serde_json::from_str(annotation(node, "k3s.io/node-env"));
        let mut this = Self {
            flags: server_flags(&words)?,
            variables: variables.unwrap_or_default(),
            ..Self::default()
        };
        this.flags.retain(|(_, value)| value != MASKED);
        this.variables.retain(|_, value| value != MASKED);
        Some(this)
    }

    /// The configuration file, if a flag or a variable names one.
    pub fn config_file(&self) -> Option<String> {
        let flags = self.variable_flags().into_iter().chain(self.flags.iter().cloned());
        flags.filter(|(name, _)| name == "config").map(|(_, file)| file).next_back()
    }

    /// The flags that `K3S_` variables stand for.
    pub fn variable_flags(&self) -> Flags {
        let flag = |(name, value): (&String, &String)| {
            let name = name.strip_prefix("K3S_")?.to_lowercase().replace('_', "-");
            (!value.is_empty()).then(|| (long_name(&name), value.clone()))
        };
        self.variables.iter().filter_map(flag).collect()
    }
}

fn long_name(name: &str) -> String {
    ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, long)| long).to_owned()
}

/// The lines without comments. A backslash at the end continues a line.
fn lines(text: &str) -> Vec<String> {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';']));
    let text: String = lines.flat_map(|line| [line, "\n"]).collect();
    text.replace("\\\n", " ").lines().map(str::to_owned).collect()
}

/// Splits a line at blanks outside quotes, and removes quotes and escapes.
fn split_words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;

    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match (character, quote) {
            (' ' | '\t', None) => words.extend(word.take()),
            ('\'' | '"', None) => {
                quote = Some(character);
                // Empty quotes are a word too.
                word.get_or_insert_default();
            }
            _ if Some(character) == quote => quote = None,
            ('\\', None | Some('"')) => word.get_or_insert_default().extend(characters.next()),
            _ => word.get_or_insert_default().push(character),
        }
    }

    words.extend(word);
    words
}

/// The flags among k3s's arguments; `None` unless the subcommand is `server`.
fn server_flags(words: &[String]) -> Option<Flags> {
    let mut words = words.iter().skip_while(|word| word.starts_with('-')).peekable();
    words.next().filter(|command| *command == "server")?;

    let mut flags = Vec::new();
    while let Some(word) = words.find(|word| word.starts_with('-')) {
        let name = word.trim_start_matches('-');
        // The values of `--kubelet-arg` and its like may begin with dashes.
        let value = words.next_if(|next| name.ends_with("-arg") || !next.starts_with(['-', '$']));
        let mut value = value.map_or("true", String::as_str).to_owned();

        // k3s records `--flag=value` arguments as two words, so join them again.
        if let Some(rest) = words.next_if(|it| value.starts_with("--") && !it.starts_with('-')) {
            value = format!("{value}={rest}");
        }

        let (name, value) = name.split_once('=').unwrap_or((name, &value));
        flags.push((long_name(name), value.to_owned()));
    }
    Some(flags)
}

/// Formats variables as an environment file of systemd.
pub fn environment_file(variables: &BTreeMap<String, String>) -> String {
    let line = |(name, value): (&String, &String)| {
        format!("{name}=\"{}\"\n", value.replace('\\', "\\\\").replace('"', "\\\""))
    };
    variables.iter().map(line).collect()
}
