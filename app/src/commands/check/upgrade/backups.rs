//! Refuses an upgrade that would stop a server's scheduled backups to S3.
//!
//! The server's settings are looked for in all of their sources, because this command runs outside
//! its service.

use std::collections::BTreeMap;
use std::path::Path;

use knarr_config::remembered::Remembered;
use knarr_config::settings;
use knarr_process::fatal::Fatal;
use knarr_process::parse::read_optional;
use knarr_process::pid_file;

const ENVIRONMENT_FILES: [&str; 2] = ["/etc/default/knarr", "/etc/default/knarr-server"];

/// A value by flag name.
type Values = BTreeMap<String, String>;

pub(super) fn check(data: &Path) -> Result<(), Fatal> {
    let values = server_settings(data)?;
    let value = |flag: &str| values.get(flag).map_or("", String::as_str);

    let destination = value("backup-dir");
    let has_choice = !value("backup-recipient").is_empty()
        || values
            .get("backup-unencrypted")
            .is_some_and(|it| !["false", "0"].contains(&it.as_str()));
    if !destination.starts_with("s3://") || has_choice || value("backup-schedule") == "never" {
        return Ok(());
    }

    // An earlier release refuses an unknown key in its file, but not an unknown variable.
    Err(Fatal(format!(
        "the scheduled backups to {destination} are not encrypted, and would stop. Choose first: \
         set `backup-recipient` in {} to a public key from age-keygen, or add \
         KNARR_BACKUP_UNENCRYPTED=true to the server's environment, beside its AWS_ variables",
        settings::FILE
    )))
}

/// Later sources override earlier ones, as for the server.
fn server_settings(data: &Path) -> Result<Values, Fatal> {
    let mut values = Values::new();
    for (name, mut setting) in settings::machine(crate::cli::command()) {
        values.extend(setting.values.pop().map(|value| (name, value.text)));
    }
    for (name, mut words) in Remembered::in_effect(data)? {
        values.insert(name, words.pop().unwrap_or_default());
    }

    // A running server may have ended since, or may belong to another user.
    let process = |file: &str| {
        let path = format!("/proc/{}/{file}", pid_file::running(data)?.as_raw_nonzero());
        Some(String::from_utf8_lossy(&std::fs::read(path).ok()?).into_owned())
    };
    values.extend(process("environ").unwrap_or_default().split('\0').filter_map(variable));
    if rustix::process::geteuid().is_root() {
        for file in ENVIRONMENT_FILES {
            values.extend(
                read_optional(Path::new(file))?.unwrap_or_default().lines().filter_map(variable),
            );
        }
    }
    values.extend(flags(&Vec::from_iter(process("cmdline").unwrap_or_default().split('\0'))));
    Ok(values)
}

/// The flag and value of `KNARR_NAME=VALUE`.
fn variable(line: &str) -> Option<(String, String)> {
    let (name, value) = line.trim().strip_prefix("KNARR_")?.split_once('=')?;
    let value = value.trim_matches(['"', '\'']);
    (!value.is_empty()).then(|| (name.to_lowercase().replace('_', "-"), value.to_owned()))
}

/// The flags of a command line, each with its value, or else with the word after it.
fn flags(words: &[&str]) -> Values {
    let flags = words.iter().enumerate().filter_map(|(index, word)| {
        let flag = word.strip_prefix("--")?;
        let next = words.get(index + 1).copied().unwrap_or_default();
        let (name, value) = flag.split_once('=').unwrap_or((flag, next));
        Some((name.to_owned(), value.to_owned()))
    });
    flags.collect()
}
