//! `knarr store`: the state of a new control plane, made of a snapshot or of a running etcd.

mod fetch;
mod purge;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use knarr_apiserver_core::{Report, Takeover, everything};
use knarr_schema_core::Schema;
use knarr_store::group::{Owner, owner};
use knarr_store::mvcc::{Item, Keyspace, Restore};
use knarr_store::{HashCheck, ReadDisk, RealDisk, RestoreError, read_etcd_snapshot, restore};

use crate::confirm::{ConfirmFlags, Unattended};
use crate::history::PastCommand;
use crate::process::Fatal;
use crate::{backend, history, paths};

/// How often a long run says where it is.
const TELL_EVERY: Duration = Duration::from_secs(1);

/// States of control planes.
#[derive(Clone, Debug, Args)]
pub(crate) struct StoreFlags {
    /// What to do.
    #[command(subcommand)]
    pub(crate) command: StoreCommand,
}

/// Where a state comes from.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// Go back to a snapshot that `etcdctl snapshot save` or knarr made, exactly as it was, or to
    /// what a store was at a moment.
    Restore {
        /// The snapshot.
        #[arg(required_unless_present = "from", conflicts_with = "from")]
        snapshot: Option<PathBuf>,
        /// The data directory of the store that was; it is not changed.
        #[arg(long, value_name = "DIR", requires = "at")]
        from: Option<PathBuf>,
        /// When: a revision, a time such as 2026-11-28T12:00:00Z, or how long ago, such as -10m.
        #[arg(long, value_name = "MOMENT", requires = "from", allow_hyphen_values = true)]
        at: Option<String>,
        #[command(flatten)]
        target: NewStoreFlags,
        #[command(flatten)]
        confirm: ConfirmFlags,
    },
    /// Delete all old versions of objects from a stopped server's log, checkpoints and history.
    PurgeHistory(purge::PurgeFlags),
    /// Take over the cluster of an upstream API server: its objects, as they are now.
    Import(ImportFlags),
    #[command(flatten)]
    Past(PastCommand),
}

/// Where a new state goes.
#[derive(Clone, Debug, Args)]
pub(crate) struct NewStoreFlags {
    /// Where the control plane will keep its state; there must be no store yet.
    #[arg(long, default_value = "/var/lib/knarr", value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// Take a snapshot without a checksum: a copy of a stopped member's `member/snap/db`.
    #[arg(long)]
    pub(crate) skip_hash_check: bool,
}

/// What to take over, and how.
#[derive(Clone, Debug, Args)]
pub(crate) struct ImportFlags {
    /// A snapshot that `etcdctl snapshot save` made.
    #[arg(long, value_name = "FILE", required_unless_present = "endpoints")]
    pub(crate) snapshot: Option<PathBuf>,
    /// Members of a running etcd; the first that answers is read.
    #[arg(long, value_name = "URL", value_delimiter = ',', conflicts_with = "snapshot")]
    pub(crate) endpoints: Vec<String>,
    /// The authority that etcd's certificate is of.
    #[arg(long, value_name = "FILE")]
    pub(crate) cacert: Option<PathBuf>,
    /// A client certificate that etcd knows.
    #[arg(long, value_name = "FILE", requires = "key")]
    pub(crate) cert: Option<PathBuf>,
    /// Its key.
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub(crate) key: Option<PathBuf>,
    /// Below which key the objects lie: upstream's --etcd-prefix.
    #[arg(long, default_value = "/registry", value_name = "KEY")]
    pub(crate) prefix: String,
    /// Only say what would become of it.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Keep values that cannot be read, such as encrypted ones, as they are; nothing here can serve
    /// them, nor a list that they are in.
    #[arg(long)]
    pub(crate) keep_unreadable: bool,
    #[command(flatten)]
    pub(crate) target: NewStoreFlags,
}

/// Carries out a store command.
pub(crate) fn run(flags: StoreFlags) -> Result<(), Fatal> {
    match flags.command {
        StoreCommand::Restore { snapshot, from, at, target, confirm } => {
            let items = match snapshot {
                Some(file) => read(&read_file(&file)?, &target, &file.display())?,
                None => history::items(&from.unwrap_or_default(), &at.unwrap_or_default())?,
            };
            if confirm.confirm(&effect(&items, &target.data_dir)?, Unattended::Proceed)? {
                restore_items(items, &target)?;
                say_undo(&[paths::store(&target.data_dir)]);
            }
            Ok(())
        }
        StoreCommand::PurgeHistory(flags) => purge::run(&flags),
        StoreCommand::Past(command) => history::run(command),
        StoreCommand::Import(flags) => import(&flags),
    }
}

/// Says where a long run is, on standard error, at most once a second.
struct Progress(Instant);

impl Progress {
    fn new() -> Self {
        Self(Instant::now())
    }

    fn tell(&mut self, what: impl FnOnce() -> String) {
        if self.0.elapsed() >= TELL_EVERY {
            eprintln!("{}", what());
            self.0 = Instant::now();
        }
    }
}

/// Describes the store that [`restore_items`] would make; fails if there is one already.
pub(crate) fn effect(items: &[Item], data: &Path) -> Result<String, Fatal> {
    let dir = paths::store(data);
    if dir.exists() && owner(&ReadDisk::open(&dir)?)? != Owner::Nobody {
        return Err(Fatal(format!(
            "cannot use {}: {}: choose another --data-dir",
            dir.display(),
            RestoreError::NotEmpty
        )));
    }
    let state = state(items.to_vec())?;
    let (keys, revision) = (everything(&state).count(), state.revision().0);
    Ok(format!("Creates the store {} with {keys} keys at revision {revision}.", dir.display()))
}

/// Says how to undo a restore that only created things.
pub(crate) fn say_undo(created: &[PathBuf]) {
    let paths: Vec<_> = created.iter().map(|path| path.display().to_string()).collect();
    println!("Nothing was replaced. To undo, remove before the first start: {}", paths.join(" "));
}

/// Makes a store of the items of a snapshot.
pub(crate) fn restore_items(items: Vec<Item>, target: &NewStoreFlags) -> Result<(), Fatal> {
    let foreign = items.iter().filter(|item| is_protobuf(item)).count();
    let state = write(items, target)?;
    println!("{}", summary(&state, target));
    if foreign > 0 {
        println!(
            "{foreign} values are in the form of upstream's API server. An upstream API server \
             can go on with them; for knarr's own use `knarr store import --snapshot`."
        );
    }
    Ok(())
}

fn is_protobuf(item: &Item) -> bool {
    let value = match item {
        Item::Base(version) => version.value(),
        Item::Change { new: Some(kv), .. } => &kv.value,
        _ => return false,
    };
    value.starts_with(b"k8s\0")
}

fn import(flags: &ImportFlags) -> Result<(), Fatal> {
    let target = &flags.target;
    let items = match &flags.snapshot {
        Some(file) => read(&read_file(file)?, target, &file.display())?,
        None => {
            let file = fetch::snapshot(flags)?;
            let always = NewStoreFlags { skip_hash_check: false, ..target.clone() };
            read(&file, &always, &"what etcd sent")?
        }
    };
    let state = state(items)?;
    let mut takeover = Takeover::new(Schema::builtin(), &flags.prefix);
    let mut progress = Progress::new();
    for (done, kv) in everything(&state).enumerate() {
        takeover.take(&kv);
        progress.tell(|| format!("{done} keys read"));
    }
    tell(takeover.report());
    if !flags.keep_unreadable && !takeover.report().unreadable.is_empty() {
        return Err(Fatal(format!(
            "{} values cannot be read here (see above), and nothing was written: have the old \
             cluster write them anew, unencrypted or in a served version, or keep them as they \
             are with --keep-unreadable",
            takeover.report().unreadable.len()
        )));
    }
    if flags.dry_run {
        return Ok(());
    }
    let state = write(takeover.items(&state), target)?;
    println!("{}", summary(&state, target));
    Ok(())
}

fn read_file(path: &Path) -> Result<Vec<u8>, Fatal> {
    std::fs::read(path).map_err(|error| Fatal(format!("cannot read {}: {error}", path.display())))
}

fn read(file: &[u8], flags: &NewStoreFlags, name: &dyn Display) -> Result<Vec<Item>, Fatal> {
    let check = if flags.skip_hash_check { HashCheck::Skipped } else { HashCheck::Required };
    read_etcd_snapshot(file, check).map_err(|error| Fatal(format!("{name}: {error}")))
}

fn state(items: Vec<Item>) -> Result<Keyspace, Fatal> {
    let mut restore = Restore::new();
    items.into_iter().try_for_each(|item| restore.push(item))?;
    Ok(restore.finish()?)
}

/// Makes the store; the state that it has.
fn write(items: Vec<Item>, target: &NewStoreFlags) -> Result<Keyspace, Fatal> {
    let dir = paths::store(&target.data_dir);
    let cannot = |error: &dyn Display| Fatal(format!("cannot use {}: {error}", dir.display()));
    let disk = RealDisk::open(&dir).map_err(|error| cannot(&error))?;
    restore(Arc::new(disk), &backend::new_store()?, items).map_err(|error| match error {
        RestoreError::NotEmpty => cannot(&format!("{error}: choose another --data-dir")),
        error => cannot(&format!("{error}. What is there now is no store: remove it")),
    })
}

fn summary(state: &Keyspace, target: &NewStoreFlags) -> String {
    format!(
        "{} keys at revision {} in {}: `knarr server --data-dir {}` goes on from there",
        everything(state).count(),
        state.revision().0,
        paths::store(&target.data_dir).display(),
        target.data_dir.display()
    )
}

/// Says what became of a state.
fn tell(report: &Report) {
    println!("{:<60} {:>10} {:>10}", "KIND", "CONVERTED", "AS IT WAS");
    for (kind, tally) in &report.kinds {
        println!("{kind:<60} {:>10} {:>10}", tally.converted, tally.passed);
    }
    for (what, count) in &report.left_out {
        println!("left out: {count} of {what}");
    }
    for (from, to) in &report.moved {
        println!("moved: {from} is {to} here");
    }
    let mut reasons: BTreeMap<&str, usize> = BTreeMap::new();
    for (key, why) in &report.unreadable {
        println!("unreadable: {key}: {why}");
        *reasons.entry(why).or_default() += 1;
    }
    for (why, count) in reasons {
        println!("{count} unreadable: {why}");
    }
}
