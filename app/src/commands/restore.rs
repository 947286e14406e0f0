//! `knarr restore`: restores a backup into a new data directory, or rolls back a running cluster in
//! place. Both support point-in-time recovery. [`partial`] restores one namespace or claim.

mod flags;
mod keys;
mod partial;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use knarr_backup::encryption::Keys;
use knarr_backup::format::{self, Content, FILES, KEPT, Manifest, STATE, Volume};
use knarr_backup::history::Selection;
use knarr_backup::in_place::effect::Effect;
use knarr_backup::in_place::{self, PREVIEW};
use knarr_backup::warnings::Warnings;
use knarr_backup::{history, original, volumes};
use knarr_components::recovery;
use knarr_config::backup::{DecryptFlags, S3Flags};
use knarr_import::new_store::{self, NewStoreFlags};
use knarr_membership::socket::{Request, ask};
use knarr_os::paths::NodePaths;
use knarr_process::address::host_name;
use knarr_process::confirm::{ConfirmFlags, Unattended};
use knarr_process::fatal::Fatal;
use knarr_store::mvcc::{AuthorRun, Item, KeyRange, Mark, Revision};
use knarr_store::{HashCheck, Past, read_etcd_snapshot};

use self::flags::FlagsPlan;
use crate::commands::backup::list_unsaved_volumes;
use crate::commands::images::progress::Bar;

/// The command name recorded in the marker of an incomplete data directory.
const COMMAND: &str = "restore";
/// How many Nodes are named in a warning.
const MAX_NAMED: usize = 10;

/// Flags of `knarr restore`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RestoreFlags {
    /// Name for the restored cluster, as in `knarr up --name`.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Data directory of the control plane.
    ///
    /// It must not hold a cluster yet, unless its store is damaged or --in-place is given.
    #[arg(long, default_value = "/var/lib/knarr", value_name = "DIR")]
    data_dir: PathBuf,
    /// Root directory of the node, for a backup with volumes.
    #[arg(long, default_value = "/", value_name = "DIR")]
    pub(crate) root_dir: PathBuf,
    /// Only verify the backup and print the revisions that it covers.
    #[arg(long, conflicts_with = "in_place")]
    check: bool,
    /// Restore volumes even if the file system refuses their extended attributes or ACLs.
    ///
    /// With --check, exit with 0 even if volumes are missing or may be torn, or an encryption key
    /// is missing.
    #[arg(long, conflicts_with = "namespace")]
    allow_incomplete: bool,
    /// Roll back the control plane that is running on --data-dir.
    ///
    /// All members of its group are rolled back. Keys and configuration are unchanged.
    #[arg(long)]
    in_place: bool,
    /// Restore only the local volumes that this machine lacks.
    ///
    /// The control plane and its objects are unchanged. For a server that has lost its disk and
    /// joined again. Only the command line can set it.
    #[arg(long, conflicts_with_all = ["in_place", "at", "check"])]
    volumes_only: bool,
    /// Restore only this namespace, with its volumes, into the cluster that runs on --data-dir.
    ///
    /// Only the command line can set it.
    #[arg(long, short, value_name = "NAME")]
    #[arg(conflicts_with_all = ["in_place", "check", "volumes_only"])]
    namespace: Option<String>,
    /// Restore only this claim of --namespace.
    #[arg(long, value_name = "NAME", requires = "namespace")]
    claim: Option<String>,
    /// New name for --claim.
    #[arg(long, value_name = "NAME", requires = "claim")]
    to_claim: Option<String>,
    /// Node for the volumes of --namespace [default: the node that each had].
    #[arg(long, value_name = "NAME", requires = "namespace")]
    to_node: Option<String>,
    /// With --namespace, write over newer objects, and start Pods even on a newer claim.
    #[arg(long, requires = "namespace")]
    overwrite: bool,
    /// Node of the backup whose volumes this machine gets [default: this machine's node].
    #[arg(long, value_name = "NAME", conflicts_with = "namespace")]
    from_node: Option<String>,
    /// Point in time to restore [default: the time of the backup].
    ///
    /// A revision, a timestamp such as 2026-11-28T12:00:00Z, or a relative time such as -10m.
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
    at: Option<String>,
    #[command(flatten)]
    confirm: ConfirmFlags,
    #[command(flatten)]
    decryption: DecryptFlags,
    #[command(flatten)]
    s3: S3Flags,
    /// Backup to restore: a path or s3://BUCKET/KEY.
    ///
    /// Optional with --in-place and --at, which then use the control plane's own history.
    #[arg(value_name = "FILE", required_unless_present_all = ["in_place", "at"])]
    file: Option<PathBuf>,
}

/// A backup that was read and verified.
struct Backup<'a> {
    flags: &'a RestoreFlags,
    file: &'a Path,
    keys: Keys,
    content: Content,
    /// The backup's volumes that belong on this machine.
    own: Vec<Volume>,
    /// Those of them that it does not have.
    missing: Vec<Volume>,
}

/// Verifies the whole backup, then creates a data directory or rolls back the running cluster.
pub(crate) fn run(flags: &RestoreFlags) -> Result<(), Fatal> {
    let Some(file) = &flags.file else {
        let moment = flags.at.as_deref().unwrap_or_default();
        return revert(flags, None, history::select(&history::past(&flags.data_dir)?, moment)?);
    };

    let mut backup = Backup::read(flags, file)?;
    if let Some(namespace) = &flags.namespace {
        return partial::run(backup, namespace);
    }
    backup.print_warnings();
    if flags.volumes_only {
        return backup.restore_only_volumes();
    }
    let Some(items) = backup.items()? else { return backup.restore_only_volumes() };
    if !flags.check && flags.at.is_none() && !flags.in_place {
        return backup.create_data_dir(Selection::latest(items));
    }

    let files = backup.content.history.drain(..);
    let past = Past::restored(items, files).map_err(|error| failed(file, error))?;
    // Earlier releases made such backups. In place, one would delete every object.
    if flags.at.is_none() && !history::has_keys(&past)? {
        let cause = "it holds no cluster data, as if its server had not joined its group yet";
        return Err(failed(file, format!("{cause}: use another backup")));
    }

    if flags.check {
        let manifest = &backup.content.manifest;
        list_unsaved_volumes(
            &past,
            &manifest.volumes,
            &manifest.warnings.clone().unwrap_or_default(),
        )?;
        return backup.report_check(&format!(
            "{} files, state at revision {}, history from revision {}; local volumes: {}",
            backup.content.entries.len() + 1,
            past.newest().0,
            past.oldest().0,
            manifest.volumes.len(),
        ));
    }

    let selection = match &flags.at {
        Some(moment) => history::select(&past, moment)?,
        None => Selection::latest(past.items(past.newest())?),
    };
    if !flags.in_place {
        return backup.create_data_dir(selection);
    }
    refuse_another(&flags.data_dir, &backup.content)?;
    revert(flags, Some(&backup), selection)
}

fn failed(file: &Path, error: impl std::fmt::Display) -> Fatal {
    Fatal(format!("{}: {error}", file.display()))
}

/// The decrypted bytes of a backup, with a progress bar.
fn open(file: &Path, s3: &S3Flags, keys: &Keys) -> Result<Box<dyn Read>, Fatal> {
    let bar = |total| Bar::new("Reading", total);
    let opened = match s3.object(file)? {
        Some(object) => {
            object.read().and_then(|download| keys.open(bar(download.size()).meter(download)))
        }
        None => File::open(file).and_then(|file| {
            let size = Some(file.metadata()?).filter(fs::Metadata::is_file).map(|it| it.len());
            keys.open(bar(size).meter(file))
        }),
    };
    opened.map_err(|error| failed(file, error))
}

/// The name that this machine's node has, or would get.
fn node_name(root: &Path) -> String {
    knarr_node_identity::stored_name(&NodePaths::new(root).state).unwrap_or_else(host_name)
}

/// The volumes of this machine's node in a backup, or else of the machine that made it.
fn own_volumes(flags: &RestoreFlags, manifest: &Manifest) -> Result<Vec<Volume>, Fatal> {
    let of = |node: Option<&String>| -> Vec<Volume> {
        manifest.volumes.iter().filter(|it| it.other_node.as_ref() == node).cloned().collect()
    };

    let node = flags.from_node.clone().unwrap_or_else(|| node_name(&flags.root_dir));
    match of(Some(&node)) {
        volumes if !volumes.is_empty() => Ok(volumes),
        _ if flags.from_node.is_none() || flags.from_node == manifest.node_name => Ok(of(None)),
        _ => {
            Err(Fatal(format!("the backup has no volumes of the node {node:?}: check --from-node")))
        }
    }
}

/// The volumes that this machine lacks, except those that it has handed to another node.
fn missing_volumes(flags: &RestoreFlags, own: &[Volume]) -> Result<Vec<Volume>, Fatal> {
    let mut missing = Vec::new();
    for volume in own {
        let destination = volumes::destination(volume, &flags.root_dir);
        match knarr_kubelet::volume_successor(&destination)? {
            None => missing.extend((!destination.exists()).then(|| volume.clone())),
            Some((node, record)) if flags.namespace.is_none() => eprintln!(
                "knarr: volume {} is not restored, because it has moved to node {node}. If that \
                 node's newer data is lost, remove {} and restore with --volumes-only",
                volume.name,
                record.display()
            ),
            Some(_) => {}
        }
    }
    Ok(missing)
}

impl<'a> Backup<'a> {
    fn read(flags: &'a RestoreFlags, file: &'a Path) -> Result<Self, Fatal> {
        let keys = flags.decryption.keys()?;
        let content = format::read(open(file, &flags.s3, &keys)?).map_err(|it| failed(file, it))?;
        let own = own_volumes(flags, &content.manifest)?;
        let missing = missing_volumes(flags, &own)?;
        Ok(Self { flags, file, keys, content, own, missing })
    }

    /// Lists the files that the backup lacks or may have torn.
    fn print_warnings(&self) {
        let manifest = &self.content.manifest;
        match &manifest.warnings {
            Some(warnings) => warnings.paragraphs().for_each(|text| eprintln!("knarr: {text}")),
            None if manifest.volumes.is_empty() => {}
            None => eprintln!(
                "knarr: this backup is from an earlier release, which did not record whether \
                 files in its volumes changed meanwhile"
            ),
        }
    }

    /// Ends `--check`, which fails for an incomplete backup.
    fn report_check(&self, contents: &str) -> Result<(), Fatal> {
        let lack = self.content.manifest.warnings.as_ref().and_then(Warnings::incompleteness);
        let verdict = if lack.is_some() { "incomplete" } else { "intact" };
        println!("{} is {verdict}: {contents}{}", self.file.display(), self.warning_summary("; "));

        match lack.filter(|_| !self.flags.allow_incomplete) {
            Some(lack) => Err(failed(self.file, format!("{lack}. The rest of it can be restored"))),
            None => Ok(()),
        }
    }

    /// The number of the files with warnings after a separator, or nothing.
    fn warning_summary(&self, separator: &str) -> String {
        let summary = self.content.manifest.warnings.as_ref().and_then(Warnings::summary);
        summary.map(|summary| format!("{separator}{summary}")).unwrap_or_default()
    }

    /// A line after a line break, if this machine would register as a new Node and so leave the
    /// backup's Pods and volumes without theirs. `nodes` are those in the backup's state, and
    /// `restored_name` is the one in its flags.
    fn node_name_warning(&self, nodes: &[String], restored_name: Option<String>) -> String {
        let maker = self.content.manifest.node_name.as_ref();
        let owner = self.missing.first().and_then(|volume| volume.other_node.as_ref().or(maker));
        let expected = owner.map_or(nodes, std::slice::from_ref);
        let own = restored_name.unwrap_or_else(|| node_name(&self.flags.root_dir));

        let remedy = match expected {
            [] => return String::new(),
            _ if expected.contains(&own) => return String::new(),
            [name] => format!("--node-name {}", name.escape_debug()),
            _ => {
                let names = &expected[..expected.len().min(MAX_NAMED)];
                format!("--node-name and the node that this machine replaces, such as {names:?}")
            }
        };
        format!(
            "\nWARNING: unless its node name is configured, this machine is the node {own}, but \
             the backup's Pods and volumes belong to another. If that machine is gone and this one \
             replaces it, start knarr with {remedy}"
        )
    }

    /// The items of its state, with times and authors; `None` if it holds only volumes.
    fn items(&mut self) -> Result<Option<Vec<Item>>, Fatal> {
        let Some(state) = self.content.entries.remove(STATE) else { return Ok(None) };
        let items = read_etcd_snapshot(&state, HashCheck::Required);
        let mut items = items.map_err(|error| failed(self.file, error))?;
        let mark =
            |&(revision, wall_ms)| Item::Mark(Mark { revision: Revision(revision), wall_ms });
        // After the metadata item, which comes first.
        items.splice(1..1, self.content.manifest.marks.iter().map(mark));

        for (first, last, author) in &self.content.manifest.authors {
            items.push(Item::Author(AuthorRun {
                first: Revision(*first),
                last: Revision(*last),
                author: author.as_str().into(),
            }));
        }
        Ok(Some(items))
    }

    fn restore_only_volumes(&self) -> Result<(), Fatal> {
        let flags = self.flags;
        let name = self.file.display();
        if flags.volumes_only && self.content.manifest.volumes.is_empty() {
            return Err(Fatal(format!("{name} holds no volumes: use another backup")));
        }

        let scope = match flags.volumes_only {
            true => "Leaves the control plane as it is.".to_owned(),
            false => format!("{name} holds no control plane."),
        };
        let effect = scope + &self.volumes_effect() + &self.node_name_warning(&[], None);
        if flags.check {
            let count = self.content.manifest.volumes.len();
            self.report_check(&format!("only local volumes: {count}"))?;
        } else if flags.at.is_some() || flags.in_place {
            return Err(Fatal(format!("{name} holds only volumes: leave out --at and --in-place")));
        } else if flags.confirm.confirm(&effect, Unattended::Proceed)? && !self.missing.is_empty() {
            self.restore_volumes()?;
            println!("Nothing was replaced. To undo, remove these directories.");
        }
        Ok(())
    }

    /// A line for each volume, each after a line break.
    fn volumes_effect(&self) -> String {
        let mut lines: String = self.own.iter().map(|volume| self.volume_effect(volume)).collect();

        let manifest = &self.content.manifest;
        let others = manifest.volumes.iter().filter(|volume| !self.own.contains(volume));
        let others = others.filter_map(|it| it.other_node.as_ref().or(manifest.node_name.as_ref()));
        for node in others.map(|node| node.escape_debug().to_string()).collect::<BTreeSet<_>>() {
            lines += &format!(
                "\nLeaves out the volumes of the node {node}: on its machine, run `knarr restore \
                 --volumes-only --from-node {node} FILE`."
            );
        }
        if self.flags.at.is_some() && !self.missing.is_empty() {
            lines += "\nVolumes have their contents from the time of the backup, not from --at.";
        }
        lines + &self.warning_summary("\n")
    }

    fn volume_effect(&self, volume: &Volume) -> String {
        let destination = volumes::destination(volume, &self.flags.root_dir);
        let path = destination.display();

        if !self.missing.contains(volume) {
            format!("\nLeaves the volume {path} as it is; move it away to restore it.")
        } else if destination != volume.path {
            format!(
                "\nRestores the volume {path}. WARNING: its PersistentVolume names {}; check \
                 --root-dir.",
                volume.path.display()
            )
        } else {
            format!("\nRestores the volume {path}.")
        }
    }

    /// Opens it for its volumes, after it has been verified.
    fn open_again(&self) -> Result<Box<dyn Read>, Fatal> {
        if fs::metadata(self.file).is_ok_and(|metadata| !metadata.is_file()) {
            let why = "a backup with volumes is read twice; save it to a file first";
            return Err(failed(self.file, why));
        }
        open(self.file, &self.flags.s3, &self.keys)
    }

    /// Restores the missing volumes, and returns the directories that it created.
    fn restore_volumes(&self) -> Result<Vec<PathBuf>, Fatal> {
        let Self { flags, file, content, missing, .. } = self;
        if missing.is_empty() {
            return Ok(Vec::new());
        }

        let refused = volumes::restore(self.open_again()?, content, missing, &flags.root_dir)
            .map_err(|error| failed(file, format!("failed to restore volumes: {error}")))?;
        let created: Vec<_> =
            missing.iter().map(|it| volumes::destination(it, &flags.root_dir)).collect();

        if refused > 0 {
            let loss = format!("the file system refused {refused} extended attributes or ACLs");
            if !flags.allow_incomplete {
                // Another run would take them for volumes that the machine already has.
                created.iter().try_for_each(fs::remove_dir_all)?;
                return Err(Fatal(format!(
                    "nothing was restored, because {loss}: restore as root on a file system like \
                     the original, or add --allow-incomplete"
                )));
            }
            eprintln!("knarr: WARNING: {loss}");
        }
        created.iter().for_each(|dir| println!("Restored the volume {}", dir.display()));
        Ok(created)
    }

    /// Creates a data directory. The revision is bumped, because clients may have seen revisions
    /// from after the backup.
    fn create_data_dir(&self, selection: Selection) -> Result<(), Fatal> {
        let data = &self.flags.data_dir;
        let Selection { mut items, description } = selection;
        let is_repair = self.repairs_damaged_store()?;
        let existing = if is_repair { Vec::new() } else { leftovers_of_interrupted_restore(data)? };

        let past =
            Past::restored(items.iter().cloned(), []).map_err(|error| failed(self.file, error))?;
        let (nodes, original) = (node_names(&past)?, original::of(&past)?);
        drop(past);
        new_store::advance(&mut items);
        original::mark(&mut items, original);

        let mut files = self.new_files(&existing);
        let names: Vec<_> = files.iter().map(|path| path.display().to_string()).collect();
        let creates = if names.is_empty() {
            String::new()
        } else {
            format!("\nCreates {}.", names.join(", "))
        };
        let aside = data.join(format!("store.damaged-{}", knarr_os::clock::now().as_second()));
        let store = match is_repair {
            true => {
                format!("Moves the damaged store to {}, and creates a new one.", aside.display())
            }
            false => new_store::effect(&items, data)?,
        };
        let remembered = self.plan_flags(&nodes, &existing);
        let effect = format!(
            "{description}{store}{creates}{}{}{}",
            remembered.effect(),
            self.volumes_effect(),
            self.node_name_warning(&nodes, remembered.node_name())
        );
        if !self.flags.confirm.confirm(&effect, Unattended::Proceed)? {
            return Ok(());
        }

        match is_repair {
            true => new_store::begin_repair(data, COMMAND, &aside)?,
            false => new_store::begin(data, COMMAND)?,
        }
        // The interrupted restore may have been of another backup.
        for path in &existing {
            let removed =
                if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            removed.map_err(|error| failed(path, error))?;
        }

        files.extend(self.restore_volumes()?);
        let target = NewStoreFlags { data_dir: data.to_owned(), skip_hash_check: false };
        new_store::restore_items(items, &target)?;
        // The keys of a repaired server are as new as the backup's, or newer.
        let is_wanted =
            |entry: &str| !is_repair || !KEPT.iter().any(|name| entry.starts_with(name));
        for (entry, text) in self.content.entries.iter().filter(|(entry, _)| is_wanted(entry)) {
            write_file(entry, &destination(data, entry), text)?;
        }
        files.extend(remembered.write(data)?);
        new_store::finish(data)?;

        if !is_repair {
            files.insert(0, knarr_os::paths::store(data));
            new_store::print_undo(&files);
        }
        Ok(())
    }

    /// `nodes` are those in the backup's state.
    fn plan_flags(&self, nodes: &[String], replaced: &[PathBuf]) -> FlagsPlan {
        let own = Some(node_name(&self.flags.root_dir)).filter(|name| nodes.contains(name));
        let node = self.flags.from_node.clone().or(own);
        FlagsPlan::new(
            &self.content.manifest.flags,
            &self.flags.data_dir,
            node.as_deref(),
            replaced,
        )
    }

    /// Whether the data directory is of the backup's cluster, and its store is damaged.
    fn repairs_damaged_store(&self) -> Result<bool, Fatal> {
        let data = &self.flags.data_dir;
        let is_damaged = recovery::interrupted(data)?.is_none() && history::is_damaged(data);
        if is_damaged {
            refuse_another(data, &self.content)?;
            if let Some(saved) = self.content.entries.get(keys::ENTRY) {
                keys::require(saved, &data.join(keys::ENTRY))?;
            }
        }
        Ok(is_damaged)
    }

    /// The files that a restore creates; `pki` stands for all that is in it.
    fn new_files(&self, replaced: &[PathBuf]) -> Vec<PathBuf> {
        let names = self.content.entries.keys();
        let names = names.map(|name| if name.starts_with("pki/") { "pki" } else { name });
        let mut paths: Vec<_> = names.map(|name| destination(&self.flags.data_dir, name)).collect();
        paths.dedup();
        paths.retain(|path| !path.exists() || replaced.contains(path));
        paths
    }
}

/// The names of the Nodes in a state. Only keys are read, since values may be encrypted.
fn node_names(past: &Past) -> Result<Vec<String>, Fatal> {
    const PREFIX: &str = "/registry/minions/";

    let nodes = past.state(&KeyRange::prefix(PREFIX), past.newest())?.kvs;
    Ok(nodes.iter().map(|kv| String::from_utf8_lossy(&kv.key[PREFIX.len()..]).into()).collect())
}

/// The files that a restore would overwrite. Fails unless an interrupted restore left them.
fn leftovers_of_interrupted_restore(data: &Path) -> Result<Vec<PathBuf>, Fatal> {
    let paths = KEPT.iter().map(|name| data.join(name));
    let existing: Vec<_> = paths.filter(|path| path.exists()).collect();

    let is_repeat = recovery::interrupted(data)?.is_some_and(|command| command == COMMAND);
    if !is_repeat && let Some(path) = existing.first() {
        return Err(Fatal(format!(
            "{} already exists: choose another --data-dir, use --volumes-only to get only the \
             volumes back, or --in-place to roll back the whole cluster",
            path.display()
        )));
    }

    Ok(existing)
}

fn destination(data: &Path, entry: &str) -> PathBuf {
    if entry.starts_with("etc/") { Path::new("/").join(entry) } else { data.join(entry) }
}

fn write_file(entry: &str, path: &Path, text: &[u8]) -> Result<(), Fatal> {
    if path.exists() {
        println!("Kept the existing file {}", path.display());
        return Ok(());
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))?;
    knarr_pki::write_private(path, text)?;
    // Do not write to the original path: the backup's author could overwrite any file on this
    // machine.
    if let Some(was) = entry.strip_prefix(FILES) {
        println!("{} was {was}: move it to the path that the server's flags name", path.display());
    }
    Ok(())
}

/// Refuses another cluster's backup, whose Secrets and nodes would not match this cluster's keys.
fn refuse_another(data: &Path, content: &Content) -> Result<(), Fatal> {
    let local_ca = fs::read(data.join("pki/ca.crt")).unwrap_or_default();
    match content.entries.get("pki/ca.crt") {
        Some(backup_ca) if *backup_ca != local_ca => Err(Fatal(format!(
            "the backup belongs to a different cluster than {}: the CA certificates differ",
            data.display()
        ))),
        _ => Ok(()),
    }
}

/// Previews the rollback of the running control plane, asks for confirmation, and applies it.
fn revert(
    flags: &RestoreFlags,
    backup: Option<&Backup<'_>>,
    selection: Selection,
) -> Result<(), Fatal> {
    let retry_hint = repeat_hint(flags.at.is_some().then_some(&selection.items[..]));
    let data = &flags.data_dir;
    let state = in_place::encode(selection.items);
    let restored = backup.map_or(&[][..], |backup| &backup.missing);
    let table = match request(data, &[PREVIEW, &state].concat())? {
        Effect { version: 0, .. } => {
            "The running server is an earlier release and cannot preview the changes.".to_owned()
        }
        Effect { refused: Some(reason), .. } => return Err(Fatal(reason)),
        preview => preview.with_restored(restored).table(),
    };

    let volumes = backup.map(Backup::volumes_effect).unwrap_or_default();
    let description = selection.description;
    let dir = data.display();
    let effect = format!("{description}Rolls back the running cluster in {dir}.\n{table}{volumes}");
    if !flags.confirm.confirm(&effect, Unattended::Refuse)? {
        return Ok(());
    }

    // Volumes first, so that they exist when their Pods are restored.
    if let Some(backup) = backup {
        backup.restore_volumes()?;
    }
    let outcome = request(data, &state).map_err(|reason| {
        Fatal(format!("{reason}. The rollback may be incomplete: {retry_hint}"))
    })?;

    report_rollback(&outcome.with_restored(restored), data, &retry_hint)
}

/// Prints what a rollback has changed, or fails with the reason why it stopped.
fn report_rollback(outcome: &Effect, data: &Path, retry_hint: &str) -> Result<(), Fatal> {
    let undo = outcome.undo.map_or(String::new(), |revision| {
        format!("\nTo undo: knarr restore --in-place --at {revision} --data-dir {}", data.display())
    });
    if let Some(reason) = &outcome.refused {
        let has_begun = outcome.undo.is_some();
        let finish = if has_begun { format!("\nTo finish: {retry_hint}") } else { String::new() };
        return Err(Fatal(format!("{reason}{finish}{undo}")));
    }

    let Effect { revision, created, changed, deleted, .. } = outcome;
    println!(
        "Rolled back, now at revision {revision}: {created} keys recreated, {changed} changed, \
         {deleted} deleted.{}{undo}",
        outcome.volume_warnings()
    );
    Ok(())
}

/// How to repeat a rollback to the items that `--at` has selected. A relative time would select a
/// later state.
fn repeat_hint(selected: Option<&[Item]>) -> String {
    match selected {
        Some([Item::Meta(meta), ..]) => format!("run it again with --at {}", meta.revision.0),
        _ => "run it again".to_owned(),
    }
}

/// Asks the server without installing signal handlers, so that Ctrl-C still ends a prompt.
fn request(data: &Path, body: &[u8]) -> Result<Effect, Fatal> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let answer = runtime.block_on(ask(data, Request::Revert, body)).map_err(|error| {
        Fatal(format!(
            "failed to connect to a control plane in {} ({error}): start it, or check --data-dir",
            data.display()
        ))
    })?;
    Ok(knarr_json_core::from_value(answer)?)
}

#[cfg(test)]
mod tests {
    use knarr_store::mvcc::Meta;

    use super::*;

    #[test]
    fn interrupted_rollback_is_repeated_by_revision() {
        let at = Revision(7);
        let items = [Item::Meta(Meta { index: 0, revision: at, compacted: at, floor: at })];
        assert_eq!(repeat_hint(Some(&items)), "run it again with --at 7");
        assert_eq!(repeat_hint(None), "run it again");
    }
}
