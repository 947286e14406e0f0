//! `knarr certificate`: reports certificate expiry, and rotates the CA.

mod rotate;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use jiff::Timestamp;
use knarr_config::instance::InstanceFlags;
use knarr_json_core::{Value, json};
use knarr_os::paths::NodePaths;
use knarr_pki::Validity;
use knarr_process::fatal::Fatal;
use knarr_process::output::Format;
use knarr_process::process;

use crate::commands::certificate::rotate::RotateFlags;

const DAY: i64 = 24 * 3600;
/// The expiry warning threshold, in days. A running server or node renews its certificates earlier.
const SOON: i64 = 30;

/// Flags of `knarr certificate`.
#[derive(Clone, Debug, Args)]
pub(crate) struct CertificateFlags {
    #[command(subcommand)]
    pub(crate) command: CertificateCommand,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum CertificateCommand {
    /// Show certificate expiry dates.
    ///
    /// Fails if a certificate expires within 30 days, is not yet valid, or cannot be parsed.
    Check(CertificateCheckFlags),
    /// Replace the cluster's CA, in three steps.
    ///
    /// Run each step on every server before the next. Servers and nodes restart their processes,
    /// and containers keep running. Each step revokes all server tokens.
    RotateCa(RotateFlags),
}

#[derive(Clone, Debug, Args)]
pub(crate) struct CertificateCheckFlags {
    #[command(flatten)]
    pub(crate) place: InstanceFlags,
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Format::Text)]
    pub(crate) output: Format,
}

pub(crate) fn run(flags: &CertificateFlags) -> Result<(), Fatal> {
    match &flags.command {
        CertificateCommand::Check(flags) => check(flags),
        CertificateCommand::RotateCa(flags) => process::run_command(rotate::run(flags)),
    }
}

/// Prints when each certificate on this machine expires. Fails if one expires soon, is not yet
/// valid, or is damaged.
pub(crate) fn check(flags: &CertificateCheckFlags) -> Result<(), Fatal> {
    let place = &flags.place;
    let files = certificate_files(&place.data_dir, &place.root_dir);
    if files.is_empty() {
        let dir = place.data_dir.display();
        return Err(Fatal(format!(
            "no readable certificates in {dir}: check --data-dir, or run this with sudo"
        )));
    }

    let now = knarr_os::clock::now().as_second();
    let mut rows = Vec::new();
    let mut lines = Vec::new();
    let mut problems = BTreeMap::new();

    for file in files {
        let name = file.display().to_string();
        let bytes =
            fs::read(&file).map_err(|error| Fatal(format!("failed to read {name}: {error}")))?;
        let validity = Validity::of(&String::from_utf8_lossy(&bytes));
        let (line, row) = describe_validity(&name, validity, now);
        lines.push(line);
        rows.push(row);

        if let Some(problem) = problem(&file, validity, now) {
            problems.entry(problem).or_insert_with(Vec::new).push(name);
        }
    }

    flags.output.print(&json!({"certificates": rows}), &lines.join("\n"))?;
    if problems.is_empty() {
        return Ok(());
    }

    let mut messages = Vec::new();
    for ((problem, remedy), names) in problems {
        messages.push(format!("{problem} {}: {remedy}", names.join(", ")));
    }
    Err(Fatal(messages.join("; ")))
}

/// A certificate's validity as a line of text and as JSON. A damaged one is dated to the epoch.
fn describe_validity(name: &str, validity: Option<Validity>, now: i64) -> (String, Value) {
    let (start, end) = validity.map_or((0, 0), |it| (it.not_before, it.not_after));
    let date = |second| Timestamp::from_second(second).unwrap_or_default().to_string();
    let not_before = date(start);
    let not_after = date(end);
    let days = (end - now).div_euclid(DAY);

    let note =
        if start > now { format!("  (not valid before {not_before})") } else { String::new() };
    let line = format!("{not_after}  {days:>5} days  {name}{note}");
    let row =
        json!({"file": name, "notBefore": not_before, "notAfter": not_after, "daysLeft": days});
    (line, row)
}

/// The certificates of the server, the node and its child nodes, sorted by path.
fn certificate_files(data_dir: &Path, root_dir: &Path) -> Vec<PathBuf> {
    let node = NodePaths::new(root_dir);
    let pki = knarr_os::paths::pki(data_dir);
    let mut dirs = vec![pki.join("peers"), pki, node.state.join("node")];
    dirs.extend(node.child_nodes().into_values().map(|paths| paths.state.join("node")));

    let entries = dirs.iter().flat_map(|dir| fs::read_dir(dir).into_iter().flatten().flatten());
    let mut files: Vec<PathBuf> = entries
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|end| end == "crt"))
        .collect();
    files.sort();
    files
}

/// The problem with a certificate, worded to precede its path, and the remedy.
fn problem(file: &Path, validity: Option<Validity>, now: i64) -> Option<(String, &'static str)> {
    let description = match validity {
        None => "failed to parse".to_owned(),
        Some(validity) if validity.not_before > now => "not yet valid:".to_owned(),
        Some(validity) if validity.not_after - now < SOON * DAY => {
            format!("expiring within {SOON} days:")
        }
        Some(_) => return None,
    };

    match file.ends_with("ca.crt") {
        true => {
            Some((description, "a CA is not renewed automatically; check the clock and the file"))
        }
        false => Some((description, "starting knarr renews them")),
    }
}
