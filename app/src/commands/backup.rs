//! `knarr backup`: saves a control plane's state, keys, tokens and configuration, and optionally
//! local volumes, in one file. It reads only durable state, so the server may be running.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use knarr_backup::encryption::encrypted;
use knarr_backup::format::{CONFIGURATION, FILES, HISTORY, KEPT, Manifest, STATE, Volume, Writer};
use knarr_backup::history;
use knarr_backup::in_place::effect;
use knarr_backup::nodes::Nodes;
use knarr_backup::retention::Copy;
use knarr_backup::s3::Object;
use knarr_backup::volumes::{self, Saved, Saver};
use knarr_backup::warnings::{Reason, Warnings};
use knarr_config::backup::{EncryptFlags, S3Flags};
use knarr_json_core::Value;
use knarr_kubeconfig::Kubeconfig;
use knarr_os::clock::now;
use knarr_os::paths::NodePaths;
use knarr_pod_api_core::local_volumes::is_local_path;
use knarr_pod_api_core::storage::LOCAL_VOLUME_UNUSED;
use knarr_process::fatal::Fatal;
use knarr_process::{process, version_skew};
use knarr_store::mvcc::KeyRange;
use knarr_store::{EtcdSnapshot, Past};
use knarr_views_core::{PersistentVolume, PersistentVolumePhase};

use crate::commands::images::progress::Bar;

const KEPT_VOLUMES: &str = "/registry/storage.knarr.io/keptvolumes/";
const PERSISTENT_VOLUMES: &str = "/registry/persistentvolumes/";
/// How many PersistentVolumes are named in a warning.
const MAX_NAMED: usize = 10;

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
    #[arg(long)]
    history: bool,
    /// Include this machine's local volumes.
    ///
    /// They are read from snapshots, which pause their Pods briefly.
    #[arg(long)]
    volumes: bool,
    /// Include the local volumes of all nodes. The control plane must be running.
    #[arg(long)]
    all_volumes: bool,
    /// Back up only the local volumes, as on a node without a control plane.
    #[arg(long, conflicts_with = "history")]
    volumes_only: bool,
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
    let past = if flags.volumes_only { None } else { Some(open_store(&flags.data_dir)?) };
    let volumes = Sources::find(flags)?;

    let write_archive = |out: &mut dyn Write| {
        let mut out = Bar::new("Writing", None).meter(out);
        encrypted(encryptor, &mut out, |out| write(flags, past.as_ref(), &volumes, out))
    };
    let is_stdout = flags.file == Path::new("-");
    let written = match flags.s3.object(&flags.file)? {
        Some(object) => {
            let spare = flags.s3.object(&flags.file)?;
            let size = volumes.expected_size(&flags.root_dir);
            size.and_then(|size| upload(object, spare, size, write_archive))
        }
        None if is_stdout => write_archive(&mut BufWriter::new(io::stdout().lock())),
        None => create(&flags.file, write_archive),
    };
    let saved = written.map_err(|error| Fatal(format!("failed to write {name}: {error}")))?;

    saved.warnings.paragraphs().for_each(|paragraph| eprintln!("knarr: {paragraph}"));
    if let Some(past) = past.as_ref().filter(|_| flags.volumes || flags.all_volumes) {
        warn_of_missing_volumes(past, &saved.volumes)?;
    }

    if is_stdout {
        return Ok(());
    }
    match flags.print_warnings {
        true => println!("{}", serde_json::json!(saved.warnings)),
        false => println!("{name}: {}", summarize(flags, past.as_ref(), &saved, is_encrypted)),
    }
    if let Some(past) = past.as_ref().filter(|_| flags.print_copies) {
        println!("{}", serde_json::json!(copies(past, &saved)?));
    }
    Ok(())
}

/// What a backup has of each volume that exists.
fn copies(past: &Past, saved: &Saved) -> Result<BTreeMap<String, Copy>, Fatal> {
    // Only the keys can be read if the objects are encrypted.
    let mut copies = BTreeMap::new();
    for prefix in [PERSISTENT_VOLUMES, KEPT_VOLUMES] {
        for kv in past.state(&KeyRange::prefix(prefix), past.newest())?.kvs {
            let name = String::from_utf8_lossy(&kv.key[prefix.len()..]);
            copies.insert(name.into_owned(), Copy::Unrequested);
        }
    }

    let missing = saved.warnings.missing_volumes().map(|name| (name, Copy::Missing));
    let held = saved.volumes.iter().map(|volume| {
        let is_complete = saved.warnings.doubts(&volume.name).next().is_none();
        (&*volume.name, if is_complete { Copy::Complete } else { Copy::Doubtful })
    });
    copies.extend(missing.chain(held).map(|(name, copy)| (name.to_owned(), copy)));
    Ok(copies)
}

/// The volumes to back up.
struct Sources {
    local: Vec<Volume>,
    /// The cluster, and the volumes of its other machines by node.
    remote: Option<(Nodes, BTreeMap<String, Vec<Volume>>)>,
}

impl Sources {
    fn find(flags: &BackupFlags) -> Result<Self, Fatal> {
        let local = find_volumes(flags)?;
        if !flags.all_volumes {
            return Ok(Self { local, remote: None });
        }

        let nodes = connect(&flags.data_dir)?;
        let mut by_node = nodes.volumes()?;
        let own = own_nodes(&flags.root_dir);
        by_node.retain(|node, _| !own.contains(node));
        // A directory here may be a stale copy of a volume that another node has.
        let is_remote = |it: &Volume| by_node.values().flatten().any(|other| other.name == it.name);
        let local = local.into_iter().filter(|volume| !is_remote(volume)).collect();
        Ok(Self { local, remote: Some((nodes, by_node)) })
    }

    fn of_other_nodes(&self) -> impl Iterator<Item = (&Nodes, &str, &[Volume])> {
        let remote = self.remote.iter();
        remote.flat_map(|(nodes, by_node)| {
            by_node.iter().map(move |(name, it)| (nodes, &**name, &**it))
        })
    }

    /// The control plane fits into the margin of the smallest part size.
    fn expected_size(&self, root: &Path) -> io::Result<u64> {
        let local = self.local.iter().map(|volume| volumes::size(volume, root));
        // A node that does not answer gets its warning later.
        let remote = self.of_other_nodes().map(|(nodes, name, it)| nodes.size(name, it).or(Ok(0)));
        local.chain(remote).try_fold(0_u64, |sum, size| Ok(sum.saturating_add(size?)))
    }
}

/// Connects to the control plane that runs on a data directory.
pub(super) fn connect(data: &Path) -> Result<Nodes, Fatal> {
    let config = Kubeconfig::read(&knarr_os::paths::kubeconfig(data)).map_err(|error| {
        Fatal(format!("{error}; run this as root on a server, or set --data-dir"))
    })?;
    Nodes::connect(&config).map_err(|error| {
        Fatal(format!(
            "failed to list the nodes: {error}; start the control plane, or check --data-dir"
        ))
    })
}

/// The names of this machine's nodes.
fn own_nodes(root: &Path) -> BTreeSet<String> {
    let own = NodePaths::new(root);
    own.child_nodes().into_keys().chain(knarr_node_identity::stored_name(&own.state)).collect()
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

fn find_volumes(flags: &BackupFlags) -> Result<Vec<Volume>, Fatal> {
    if !flags.volumes && !flags.volumes_only && !flags.all_volumes {
        return Ok(Vec::new());
    }

    let root = flags.root_dir.display();
    let volumes = volumes::find(&flags.root_dir)
        .map_err(|error| Fatal(format!("failed to list the volumes below {root}: {error}")))?;

    let mut names = BTreeSet::new();
    match volumes.iter().find(|volume| !names.insert(&volume.name)) {
        Some(duplicate) => Err(Fatal(format!(
            "two nodes have a volume named {}; move one of them",
            duplicate.name
        ))),
        None => Ok(volumes),
    }
}

/// Records the volumes that Pods have used on this machine's nodes, and that were not `found`. An
/// unmounted disk looks like a node without volumes.
fn add_absent_volumes(
    past: &Past,
    root: &Path,
    found: &[Volume],
    warnings: &mut Warnings,
) -> io::Result<()> {
    let nodes = own_nodes(root);
    let objects = past.state(&KeyRange::prefix(PERSISTENT_VOLUMES), past.newest());
    for kv in objects.map_err(io::Error::other)?.kvs {
        // An encrypted one is still named on standard error.
        let Ok(volume) = serde_json::from_slice::<Value>(&kv.value) else { continue };
        let volume = PersistentVolume(&volume);
        let name = volume.metadata().name();

        let has_data_here = is_local_path(volume)
            && volume.status().phase() == PersistentVolumePhase::Bound
            && volume.metadata().annotation(LOCAL_VOLUME_UNUSED) != Some("true")
            && effect::node_of(volume.json()).is_some_and(|node| nodes.contains(node));
        if has_data_here && !found.iter().any(|it| it.name == name) {
            warnings.add(Some(name), Reason::Absent, volume.spec().local().path());
        }
    }
    Ok(())
}

/// Lists the PersistentVolumes whose data is not in the backup.
fn warn_of_missing_volumes(past: &Past, saved: &[Volume]) -> Result<(), Fatal> {
    let objects = past.state(&KeyRange::prefix(PERSISTENT_VOLUMES), past.newest())?;
    let mut missing = Vec::new();
    for kv in &objects.kvs {
        let last_segment = kv.key.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        let name = String::from_utf8_lossy(last_segment);
        if saved.iter().any(|volume| volume.name == name) {
            continue;
        }
        missing.push(match effect::directory(&kv.value) {
            Some(directory) => format!("{name} at {directory}"),
            None => name.into_owned(),
        });
    }

    if !missing.is_empty() {
        eprintln!(
            "knarr: the data of PersistentVolumes is missing from the backup ({}):\n  {}",
            missing.len(),
            missing[..missing.len().min(MAX_NAMED)].join("\n  ")
        );
    }
    Ok(())
}

/// Creates a new file, and removes it after an error.
fn create<T>(path: &Path, write: impl FnOnce(&mut dyn Write) -> io::Result<T>) -> io::Result<T> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let written = write(&mut BufWriter::new(&file)).and_then(|it| file.sync_all().map(|()| it));
    if written.is_err() {
        fs::remove_file(path)?;
    }
    written
}

/// Creates a new S3 object, which appears only when complete. `spare` is a second client of it,
/// which aborts the upload after a signal.
fn upload<T>(
    object: Object,
    spare: Option<Object>,
    expected_size: u64,
    write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
) -> io::Result<T> {
    if object.exists()? {
        return Err(io::ErrorKind::AlreadyExists.into());
    }

    let mut upload = object.write(expected_size)?;
    let id = upload.id().to_owned();
    let written = process::clean_up_on_signal(move || spare.iter().for_each(|it| it.abort(&id)))
        .and_then(|()| write(&mut upload))
        .and_then(|it| upload.finish().map(|()| it));

    if written.is_err() {
        upload.abort();
    }
    written
}

fn write(
    flags: &BackupFlags,
    past: Option<&Past>,
    volumes: &Sources,
    out: &mut dyn Write,
) -> io::Result<Saved> {
    let mut writer = Writer::new(out, now().as_second().unsigned_abs());
    let mut manifest = Manifest::default();
    let mut warnings = Warnings::default();

    if let Some(past) = past {
        add_control_plane(&mut writer, flags, past, &mut warnings)?;
        manifest.revision = past.newest().0;
        manifest.marks = past.marks().iter().map(|it| (it.revision.0, it.wall_ms)).collect();
        if flags.history {
            let runs = past.authors().into_iter();
            manifest.authors =
                runs.map(|run| (run.first.0, run.last.0, run.author.to_string())).collect();
        }
    }

    if let Some(past) = past.filter(|_| flags.volumes || flags.all_volumes) {
        add_absent_volumes(past, &flags.root_dir, &volumes.local, &mut warnings)?;
    }
    let mut saver = Saver::new(&mut writer, warnings);
    saver.add_local(&volumes.local, &flags.root_dir)?;
    for (nodes, name, volumes) in volumes.of_other_nodes() {
        saver.add_remote(volumes, nodes.export(name, volumes))?;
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

fn add_control_plane(
    writer: &mut Writer<'_>,
    flags: &BackupFlags,
    past: &Past,
    warnings: &mut Warnings,
) -> io::Result<()> {
    let data = &flags.data_dir;
    let snapshot = match flags.history {
        true => past.etcd_snapshot_with_history(),
        false => past.etcd_snapshot(),
    };
    writer.add(STATE, snapshot.size(), SnapshotReader(snapshot, Bytes::new()))?;

    let kept = KEPT.map(|name| (data.join(name), name));
    let configuration = CONFIGURATION.map(|path| (path.into(), path.trim_start_matches('/')));
    for (path, name) in kept.into_iter().chain(configuration) {
        // A server need not have each of these.
        if path.try_exists()? {
            add_all(writer, &path, name, warnings)?;
        }
    }
    version_skew::files(data)?.iter().try_for_each(|file| add_named(writer, file, warnings))?;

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
