//! `knarr backup`: saves a control plane's state, keys, tokens and configuration, and the local
//! volumes of its nodes, in one file. It reads only durable state, so the server may be running.

mod destination;
pub(super) mod keys;
mod sources;

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufWriter, Read, Write};
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use knarr_backup::encryption::encrypted;
use knarr_backup::format::{CONFIGURATION, FILES, HISTORY, KEPT, Manifest, STATE, Writer};
use knarr_backup::history;
use knarr_backup::retention::Copy;
use knarr_backup::volumes::{Saved, Saver};
use knarr_backup::warnings::{Reason, Warnings};
use knarr_config::backup::{EncryptFlags, S3Flags};
use knarr_config::remembered::{self, Flags, Remembered};
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::version_skew;
use knarr_store::{EtcdSnapshot, Past};

use self::sources::{Scope, Sources, stored_volumes};
pub(super) use self::sources::{connect, list_unsaved_volumes};
use crate::commands::images::progress::Bar;

/// Flags of `knarr backup`.
#[derive(Clone, Debug, Args)]
pub(crate) struct BackupFlags {
    /// Name of the cluster, if it was started with --name.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Data directory of the control plane.
    #[arg(long, default_value = "/var/lib/knarr", value_name = "DIR")]
    data_dir: PathBuf,
    /// Root directory of the node, for volumes.
    #[arg(long, default_value = "/", value_name = "DIR")]
    pub(crate) root_dir: PathBuf,
    /// Include history, for point-in-time recovery with `knarr restore --at`.
    ///
    /// It holds the past values of Secrets, also of deleted ones.
    #[arg(long)]
    history: bool,
    /// Leave out the local volumes.
    ///
    /// By default, those of all nodes are read from snapshots, which pause their Pods briefly.
    #[arg(long, conflicts_with = "volumes_only")]
    no_volumes: bool,
    /// Include the local volumes of this machine, but not those of others.
    #[arg(long)]
    volumes: bool,
    /// Include the local volumes of all nodes, even with --volumes or --volumes-only.
    #[arg(long, hide = true)]
    all_volumes: bool,
    /// Back up only this machine's local volumes, as on a node without a control plane.
    #[arg(long, conflicts_with = "history")]
    volumes_only: bool,
    /// Exit with 0 even if volumes are missing or may be torn, or an encryption key is missing.
    #[arg(long)]
    allow_incomplete: bool,
    /// Begin even if the backup would not fit its disk without compression.
    #[arg(long)]
    skip_space_check: bool,
    /// Upload to S3 without encryption. Whoever can read the bucket then controls the cluster.
    #[arg(long)]
    unencrypted: bool,
    /// Print the manifest's warnings as JSON instead of a summary, for the server's schedule.
    #[arg(long, hide = true)]
    print_warnings: bool,
    /// Then print what it has of each volume, as JSON.
    #[arg(long, hide = true, requires = "print_warnings")]
    print_copies: bool,
    #[command(flatten)]
    encryption: EncryptFlags,
    #[command(flatten)]
    s3: S3Flags,
    /// Destination: a path, s3://BUCKET/KEY, or `-` for standard output.
    ///
    /// It must not exist yet. An unencrypted backup gives full access to the cluster.
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

impl BackupFlags {
    /// `None` without volumes.
    fn scope(&self) -> Option<Scope> {
        let is_machine = (self.volumes || self.volumes_only) && !self.all_volumes;
        (!self.no_volumes).then_some(if is_machine { Scope::Machine } else { Scope::Cluster })
    }
}

/// Adapts a snapshot's chunks to [`Read`].
struct SnapshotReader(EtcdSnapshot, Bytes);

impl Read for SnapshotReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.1.is_empty() {
            self.1 = self.0.next().unwrap_or_default();
        }
        let count = buf.len().min(self.1.len());
        buf[..count].copy_from_slice(&self.1.split_to(count));
        Ok(count)
    }
}

pub(crate) fn run(flags: &BackupFlags) -> Result<(), Fatal> {
    let name = flags.file.display();
    let encryptor = flags.encryption.encryptor()?;
    let is_encrypted = encryptor.is_some();
    if flags.file.starts_with("s3://") && !is_encrypted && !flags.unencrypted {
        return Err(Fatal(format!(
            "whoever can read {name} would have the cluster's keys and data: encrypt it with \
             --recipient or --passphrase-file, or add --unencrypted"
        )));
    }

    let past = if flags.volumes_only { None } else { Some(open_store(&flags.data_dir)?) };
    let past = past.as_ref();
    let sources = flags.scope().map(|scope| Sources::find(flags, scope, past)).transpose()?;
    let state = past.map(|past| snapshot(past, flags).map(|it| (past, it))).transpose()?;

    let state_size = state.as_ref().map_or(0, |(_, snapshot)| snapshot.size());
    let volumes_size = || sources.as_ref().map_or(0, Sources::expected_size);
    let write_archive = |out: &mut dyn Write| {
        let mut out = Bar::new("Writing", None).meter(out);
        encrypted(encryptor, &mut out, |out| write(flags, state, sources.as_ref(), out))
    };
    let is_stdout = flags.file == Path::new("-");
    let written = match flags.s3.object(&flags.file)? {
        Some(object) => {
            let spare = flags.s3.object(&flags.file)?;
            destination::upload(object, spare, volumes_size(), write_archive)
        }
        None if is_stdout => write_archive(&mut BufWriter::new(io::stdout().lock())),
        None if flags.skip_space_check => destination::create(&flags.file, write_archive),
        None => destination::check_room(flags, state_size, volumes_size())
            .and_then(|()| destination::create(&flags.file, write_archive)),
    };
    let saved = written.map_err(|error| Fatal(format!("failed to write {name}: {error}")))?;

    saved.warnings.paragraphs().for_each(|paragraph| eprintln!("knarr: {paragraph}"));
    if let Some(past) = past.filter(|_| !flags.no_volumes) {
        list_unsaved_volumes(past, &saved.volumes, &saved.warnings)?;
    }

    match flags.print_warnings {
        _ if is_stdout => {}
        true => println!("{}", serde_json::json!(saved.warnings)),
        false => println!("{name}: {}", summarize(flags, past, &saved, is_encrypted)),
    }
    if let Some(past) = past.filter(|_| flags.print_copies && !is_stdout) {
        println!("{}", serde_json::json!(copies(past, &saved)?));
    }

    match saved.warnings.incompleteness().filter(|_| !flags.allow_incomplete) {
        None => Ok(()),
        Some(lack) => Err(Fatal(format!(
            "the backup was written, but is incomplete: {lack}. Remove the causes and back up \
             again, or accept it with --allow-incomplete"
        ))),
    }
}

/// Without `--history`, only the newest revision: earlier ones have the past values of Secrets.
fn snapshot(past: &Past, flags: &BackupFlags) -> Result<EtcdSnapshot, Fatal> {
    Ok(match flags.history {
        true => past.etcd_snapshot_with_history(),
        false => EtcdSnapshot::new(past.items(past.newest())?),
    })
}

/// What a backup has of each volume that exists.
fn copies(past: &Past, saved: &Saved) -> Result<BTreeMap<String, Copy>, Fatal> {
    let names = stored_volumes(past)?.into_keys();
    let mut copies = BTreeMap::from_iter(names.map(|name| (name, Copy::Unrequested)));

    let missing = saved.warnings.missing_volumes().map(|name| (name, Copy::Missing));
    let held = saved.volumes.iter().map(|volume| {
        let is_complete = saved.warnings.doubts(&volume.name).next().is_none();
        (&*volume.name, if is_complete { Copy::Complete } else { Copy::Doubtful })
    });
    copies.extend(missing.chain(held).map(|(name, copy)| (name.to_owned(), copy)));
    Ok(copies)
}

/// Opens the store to back up. A backup of an empty one would displace good backups.
fn open_store(data: &Path) -> Result<Past, Fatal> {
    let past = history::past(data)?;
    if !history::has_keys(&past)? {
        return Err(Fatal(format!(
            "the store in {} holds no cluster data, as on a server that has not joined its group \
             yet: wait until this server is ready, or back up another server",
            data.display()
        )));
    }
    Ok(past)
}

fn summarize(
    flags: &BackupFlags,
    past: Option<&Past>,
    saved: &Saved,
    is_encrypted: bool,
) -> String {
    let mut summary = Vec::new();
    if let Some(past) = past {
        summary.push(format!("revision {}, keys, token and configuration", past.newest().0));
    }
    summary.push(match saved.volumes.len() {
        0 => "no volumes".to_owned(),
        count => format!("local volumes: {count}"),
    });
    summary.push(match (is_encrypted, flags.volumes_only) {
        (true, _) => "encrypted".to_owned(),
        (false, true) => "not encrypted".to_owned(),
        (false, false) => "not encrypted: it gives full access to the cluster".to_owned(),
    });
    summary.extend(saved.warnings.summary());
    summary.join("; ")
}

fn write(
    flags: &BackupFlags,
    state: Option<(&Past, EtcdSnapshot)>,
    sources: Option<&Sources>,
    out: &mut dyn Write,
) -> io::Result<Saved> {
    let mut writer = Writer::new(out, knarr_os::clock::now().as_second().unsigned_abs());
    let mut manifest = Manifest::default();
    let mut warnings = sources.map(|sources| sources.unfound.clone()).unwrap_or_default();

    if let Some((past, snapshot)) = state {
        writer.add(STATE, snapshot.size(), SnapshotReader(snapshot, Bytes::new()))?;
        add_control_plane(&mut writer, flags, past, &mut warnings)?;
        manifest.flags = save_flags(&mut writer, &flags.data_dir, &mut warnings)?;
        manifest.revision = past.newest().0;
        manifest.marks = past.marks().iter().map(|it| (it.revision.0, it.wall_ms)).collect();
        if flags.history {
            let runs = past.authors().into_iter();
            manifest.authors =
                runs.map(|run| (run.first.0, run.last.0, run.author.to_string())).collect();
        }
    }

    let mut saver = Saver::new(&mut writer, warnings);
    if let Some(sources) = sources {
        sources.save(&mut saver)?;
    }

    let saved = saver.finish();
    manifest.volumes.clone_from(&saved.volumes);
    if !manifest.volumes.is_empty() {
        let state = NodePaths::new(&flags.root_dir).state;
        manifest.node_name = knarr_node_identity::stored_name(&state);
    }

    let version = version_skew::last_version(&flags.data_dir)?.unwrap_or_default();
    manifest.kubernetes = version.release().to_owned();
    manifest.warnings = Some(saved.warnings.clone());

    writer.finish(manifest)?;
    Ok(saved)
}

/// Adds what a control plane has beside its state.
fn add_control_plane(
    writer: &mut Writer<'_>,
    flags: &BackupFlags,
    past: &Past,
    warnings: &mut Warnings,
) -> io::Result<()> {
    let data = &flags.data_dir;
    let kept = KEPT.map(|name| (data.join(name), name));
    let configuration = CONFIGURATION.map(|path| (path.into(), path.trim_start_matches('/')));
    for (path, name) in kept.into_iter().chain(configuration) {
        // A server need not have each of these.
        if path.try_exists()? {
            add_all(writer, &path, name, warnings)?;
        }
    }
    version_skew::files(data)?.iter().try_for_each(|file| add_named(writer, file, warnings))?;
    warnings.add_missing_keys(&keys::missing_from_backup(data, past)?);

    if !flags.history {
        return Ok(());
    }
    for name in &past.files() {
        // A file that disappears meanwhile has passed its retention.
        if let Some(bytes) = past.file(name)? {
            writer.add(&format!("{HISTORY}/{name}"), bytes.len() as u64, &bytes[..])?;
        }
    }
    Ok(())
}

/// Returns the remembered flags, and adds the files of settings that they name. If they are
/// unreadable, warns and continues.
fn save_flags(writer: &mut Writer<'_>, data: &Path, warnings: &mut Warnings) -> io::Result<Flags> {
    let flags = Remembered::in_effect(data).unwrap_or_else(|error| {
        eprintln!("knarr: the remembered flags are missing from the backup: {error}");
        warnings.add(None, Reason::Skipped, &data.join(remembered::FILE).to_string_lossy());
        Flags::new()
    });

    for file in ["config", "private-registry"].iter().filter_map(|name| flags.get(*name)?.last()) {
        add_named(writer, Path::new(file), warnings)?;
    }
    Ok(flags)
}

/// Adds a file that a flag names. If it is unreadable, warns and continues.
fn add_named(writer: &mut Writer<'_>, file: &Path, warnings: &mut Warnings) -> io::Result<()> {
    let text = match fs::read(file) {
        Ok(text) => text,
        Err(error) => {
            eprintln!("knarr: {} is missing from the backup: {error}", file.display());
            warnings.add(None, Reason::Skipped, &file.to_string_lossy());
            return Ok(());
        }
    };

    let parts = file.components().filter(|part| matches!(part, Component::Normal(_)));
    let name = Path::new(FILES).join(parts.collect::<PathBuf>());
    writer.add(&name.to_string_lossy(), text.len() as u64, &text[..])
}

/// Adds a file or a directory tree.
fn add_all(
    writer: &mut Writer<'_>,
    path: &Path,
    name: &str,
    warnings: &mut Warnings,
) -> io::Result<()> {
    if path.is_dir() {
        let mut entries: Vec<_> = fs::read_dir(path)?.collect::<io::Result<_>>()?;
        entries.sort_by_key(fs::DirEntry::file_name);
        return entries.iter().try_for_each(|entry| {
            let below = format!("{name}/{}", entry.file_name().to_string_lossy());
            add_all(writer, &entry.path(), &below, warnings)
        });
    }
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            warnings.add(None, Reason::Vanished, &path.to_string_lossy());
            Ok(())
        }
        text => text.and_then(|text| writer.add(name, text.len() as u64, &text[..])),
    }
}
