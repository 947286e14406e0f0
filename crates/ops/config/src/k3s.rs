//! Translates the keys of k3s's `config.yaml` that are not flags of knarr.
//!
//! In `k3s/keys.txt`, a line that is not indented is a rule for the words below it, each `KEY` or
//! `KEY=VALUE`. The first match applies. A switch that is off has no effect, unless the table has
//! `KEY=false`.
//!
//! | Rule | Effect |
//! | --- | --- |
//! | `sets FLAG[=VALUE]` | Sets a flag, by default to the key's value |
//! | `same` | None: knarr does that anyway |
//! | `snapshots` | Part of the backup schedule |
//! | `flags COMPONENT` | Each value is a flag of an upstream component |
//! | `unused WHY` | A warning |
//! | `refused REMEDY` | An error |

use std::error::Error as _;
use std::path::Path;

use clap::{Arg, Command};
use knarr_process::fatal::Fatal;
use knarr_process::parse::parse_bool;

use crate::scalar::Scalar;
use crate::settings::Settings;
use crate::upstream_flags;

const KEYS: &str = include_str!("k3s/keys.txt");
const DEFAULT_SNAPSHOT_SCHEDULE: &str = "0 */12 * * *";
/// Flags of upstream's components that mean something else in `knarr up`, and the remedy.
const HOMONYMS: [(&str, &str); 4] = [
    ("config", "copy its file to /etc/knarr/config.yaml.d/"),
    ("root-dir", "the kubelet's directory is /var/lib/kubelet; mount the disk there"),
    ("kubeconfig", "components run in the server's process; remove it"),
    ("secure-port", "set `secure-port` for the API server; the other ports are fixed"),
];

/// Parses the table of k3s settings into (key, value, rule).
fn rows() -> impl Iterator<Item = (&'static str, Option<&'static str>, &'static str)> {
    let mut rule = "";
    KEYS.lines().flat_map(move |line| {
        let words = line.strip_prefix("  ").unwrap_or_else(|| {
            rule = line;
            ""
        });
        words.split_whitespace().map(move |word| match word.split_once('=') {
            Some((key, value)) => (key, Some(value), rule),
            None => (word, None, rule),
        })
    })
}

/// Whether only k3s has a key.
pub(crate) fn is_key(name: &str) -> bool {
    rows().any(|(key, ..)| key == name)
}

/// The remedy for a flag of k3s on the command line.
pub fn instead_of_flag(name: &str) -> Option<String> {
    let (_, only, rule) = rows().find(|(key, ..)| *key == name)?;
    Some(match (only, rule.split_once(' ')) {
        (None, Some(("sets", flag))) => format!("use --{flag}"),
        (None, Some(("unused", why))) => format!("remove it; {why}"),
        (None, Some(("refused", remedy))) => remedy.to_owned(),
        _ => format!("set it as `{name}` in /etc/knarr/config.yaml"),
    })
}

/// Both programs have `data-dir`, and `knarr reset` would remove k3s's state and volumes.
pub(crate) fn refuse_data_dir(dir: &Path) -> Result<(), Fatal> {
    if dir.join("server/db").exists() && !knarr_os::paths::store(dir).exists() {
        return Err(Fatal(format!(
            "--data-dir {} belongs to k3s: choose another, and see `knarr import k3s`",
            dir.display()
        )));
    }
    Ok(())
}

/// Checks a value with its flag's parser. The error does not name the flag.
pub fn check_value(flag: &Arg, value: &Scalar) -> Result<(), String> {
    let probe = Arg::new("value").value_parser(flag.get_value_parser().clone());
    let command = Command::new("").arg(probe.value_delimiter(flag.get_value_delimiter()));
    let parsed = command.try_get_matches_from(["", "--", value.for_flag(flag)]);
    parsed
        .map(drop)
        .map_err(|error| error.source().map_or("invalid value".into(), |it| it.to_string()))
}

/// The result of a translation.
#[derive(Default)]
pub struct Translated<'a> {
    /// Flags of `knarr up`, each with a value and its origin.
    pub flags: Vec<(&'a Arg, Scalar, String)>,
    pub errors: Vec<String>,
    /// Warnings about keys that have no effect.
    pub unused: Vec<String>,
}

/// Translates k3s's keys. Messages do not repeat values that are refused: they may be secret.
pub fn translate<'a>(root: &'a Command, keys: &Settings) -> Translated<'a> {
    let mut translator = Translator { root, origin: String::new(), output: Translated::default() };
    for (key, setting) in keys {
        translator.origin.clone_from(&setting.origin);
        setting.values.iter().for_each(|value| translator.translate_key(key, value));
    }
    translator.translate_snapshots(keys);
    translator.output.errors.dedup();
    translator.output.unused.dedup();
    translator.output
}

/// A value's text; `true` or `false` for any spelling of a switch.
pub(crate) fn normalized(value: &Scalar) -> String {
    let switch = parse_bool(value.former.as_ref().unwrap_or(&value.text));
    switch.map_or_else(|_| value.text.clone(), |it| it.to_string())
}

struct Translator<'a> {
    root: &'a Command,
    /// The origin of the current key.
    origin: String,
    output: Translated<'a>,
}

impl<'a> Translator<'a> {
    fn flag(&self, command: &str, name: &str) -> Option<&'a Arg> {
        let mut flags = self.root.find_subcommand(command)?.get_arguments();
        let global = || self.root.get_arguments().find(|it| it.get_long() == Some(name));
        flags.find(|it| it.get_long() == Some(name)).or_else(global)
    }

    fn refuse(&mut self, why: &str) {
        self.output.errors.push(format!("{}: {why}", self.origin));
    }

    fn set(&mut self, name: &str, value: impl Into<Scalar>) {
        let flag = self.flag("up", name).expect("it is a flag of `up`");
        let value = value.into();
        match check_value(flag, &value) {
            Ok(()) => self.output.flags.push((flag, value, self.origin.clone())),
            Err(why) => self.refuse(&format!("invalid setting for `{name}`: {why}")),
        }
    }

    fn translate_key(&mut self, key: &str, value: &Scalar) {
        let text = normalized(value);
        let entry = rows()
            .find(|(name, for_value, _)| *name == key && for_value.is_none_or(|it| it == text));
        let rule = entry.map_or("refused expected true or false", |(.., rule)| rule);

        // A key that is switched off needs no warning, unless its rule is about that very value.
        let is_for_any_value = entry.is_none_or(|(_, for_value, _)| for_value.is_none());
        let is_off = (text == "false" || text.is_empty()) && is_for_any_value;

        // A rule is an action and its argument.
        match rule.split_once(' ').unwrap_or((rule, "")) {
            ("unused" | "refused", _) if is_off => {}
            ("sets", flag) => match flag.split_once('=') {
                Some((flag, value)) => self.set(flag, value.to_owned()),
                None => self.set(flag, value.clone()),
            },
            ("flags", component) => self.component_flag(key, component, &value.text),
            ("unused", reason) => {
                self.output
                    .unused
                    .push(format!("{}: `{key}` has no effect: {reason}", self.origin));
            }
            ("refused", remedy) => self.refuse(&format!("`{key}` is not supported: {remedy}")),
            _ => {}
        }
    }

    /// One value of `kubelet-arg` or a similar key: `NAME[=VALUE]`.
    fn component_flag(&mut self, key: &str, component: &str, argument: &str) {
        let argument = argument.trim_start_matches('-');
        let (name, value) = argument.split_once('=').unwrap_or((argument, "true"));
        let name = name.split_whitespace().next().unwrap_or_default();
        let is_shared = self.flag(component, name).is_some() && self.flag("up", name).is_some();

        let verdict = match (component, name) {
            ("kube-scheduler", "config") => return self.set("scheduler-config", value.to_owned()),
            // In `knarr up` these are the API server's.
            (_, "tls-cert-file" | "tls-private-key-file") if component != "kube-apiserver" => {
                Err(format!("--{name} is not supported: knarr issues this certificate; remove it"))
            }
            ("kube-scheduler" | "kube-controller-manager", "bind-address")
            | ("kube-proxy", "metrics-bind-address") => {
                let address = value.parse::<std::net::SocketAddr>().map(|it| it.ip().to_string());
                return self.set("component-bind-address", address.unwrap_or(value.to_owned()));
            }
            ("kube-scheduler" | "kube-controller-manager", _)
                if name.starts_with("leader-elect") && !is_shared =>
            {
                Ok(Some(format!("--{name} has no effect: the servers elect the leader")))
            }
            _ if let Some((_, remedy)) = HOMONYMS.iter().find(|(homonym, _)| *homonym == name) => {
                Err(format!("--{name} is not supported: {remedy}"))
            }
            _ if is_shared => return self.set(name, value.to_owned()),
            _ => upstream_flags::check(component, name, value).unwrap_or_else(|| {
                Err(format!("--{name} is not supported by `knarr up`: remove it"))
            }),
        };

        match verdict {
            Ok(note) => {
                self.output.unused.extend(note.map(|it| format!("{}: `{key}`: {it}", self.origin)));
            }
            Err(reason) => self.refuse(&format!("`{key}`: {reason}")),
        }
    }

    /// k3s takes snapshots by default with embedded etcd, which any of their keys implies.
    fn translate_snapshots(&mut self, keys: &Settings) {
        let last = |key: &str| keys.get(key)?.values.last();
        let text = |key: &str| last(key).map(|value| value.text.clone());
        let is_on = |key: &str| last(key).is_some_and(|value| normalized(value) == "true");

        if is_on("etcd-disable-snapshots") {
            self.origin.clone_from(&keys["etcd-disable-snapshots"].origin);
            return self.set("backup-schedule", "never".to_owned());
        }

        let mut snapshot_rows = rows().filter(|(.., rule)| *rule == "snapshots");
        let mut setting = snapshot_rows.find_map(|(key, ..)| keys.get(key));
        if setting.is_none() && is_on("cluster-init") {
            setting = keys.get("cluster-init");
        }
        let Some(setting) = setting else { return };
        self.origin.clone_from(&setting.origin);

        let schedule = text("etcd-snapshot-schedule-cron");
        self.set("backup-schedule", schedule.unwrap_or(DEFAULT_SNAPSHOT_SCHEDULE.to_owned()));

        let mut dir = text("etcd-snapshot-dir");
        let mut retention = text("etcd-snapshot-retention");
        if is_on("etcd-s3") {
            let Some(bucket) = text("etcd-s3-bucket") else {
                return self.refuse("`etcd-s3` needs `etcd-s3-bucket`");
            };
            dir = Some(format!("s3://{bucket}/{}", text("etcd-s3-folder").unwrap_or_default()));
            retention = text("etcd-s3-retention").or(retention);
            let scheme = if is_on("etcd-s3-insecure") { "http" } else { "https" };
            if let Some(host) = text("etcd-s3-endpoint").filter(|it| it != "s3.amazonaws.com") {
                let url = if host.contains("://") { host } else { format!("{scheme}://{host}") };
                self.set("backup-endpoint-url", url);
            }
        }

        if let Some(dir) = dir {
            self.set("backup-dir", dir);
        }
        if let Some(retention) = retention {
            self.set("backup-retention", retention);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn k3s_keys_map_to_existing_flags_and_shadow_none() {
        fn hides(command: &Command) -> Option<&str> {
            let shadowed =
                command.get_arguments().filter_map(Arg::get_long).find(|name| is_key(name));
            let inner = command.get_subcommands().filter(|inner| inner.get_name() != "etcd");
            shadowed.or(inner.filter_map(hides).next())
        }

        let root = knarr::command();
        assert_eq!(hides(&root), None);

        let translator =
            Translator { root: &root, origin: String::new(), output: Default::default() };
        for (key, _, rule) in rows() {
            match rule.split([' ', '=']).collect::<Vec<_>>()[..] {
                ["sets", flag, ..] => assert!(translator.flag("up", flag).is_some(), "{key}"),
                ["flags", component] => assert!(root.find_subcommand(component).is_some()),
                ["same" | "snapshots"] | ["unused" | "refused", _, ..] => {}
                _ => panic!("unknown rule {rule}"),
            }
        }
    }
}
