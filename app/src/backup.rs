//! `knarr backup`: a control plane whole, in one file: its state, keys, token and configuration. It
//! is made beside the running process, from what that has made durable.
//!
//! The file is a gzipped tar; its last entry has the sums of all others, so that one that is cut or
//! damaged is refused before anything is written.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use knarr_store::mvcc::{Mark, Revision};
use knarr_store::{EtcdSnapshot, Past};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tar::{Archive, Builder, Header};

use crate::about::KUBERNETES;
use crate::process::{Fatal, now};
use crate::s3::{Object, S3Flags};
use crate::{history, upgrade};

/// The state, as `etcdctl snapshot save` would have it.
pub(crate) const STATE: &str = "state.db";
/// The sums of all other entries, by name.
const SUMS: &str = "sums.json";
/// Files of older history, as the store has them.
const HISTORY: &str = "history";
/// Files that the server's flags name, such as the keys of encryption at rest, by their paths.
pub(crate) const FILES: &str = "files";
/// What a control plane needs beside its state.
pub(crate) const KEPT: [&str; 4] = ["pki", "token", "server-token", "last-start.json"];
/// What the machine's administrator has written: the file, and the folder beside it.
const CONFIGURATION: [&str; 2] = ["/etc/knarr/config.yaml", "/etc/knarr/config.yaml.d"];

/// What to save, and where to.
#[derive(Clone, Debug, Args)]
pub(crate) struct BackupFlags {
    /// The cluster's name, if it was started with one.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Where the control plane keeps its state.
    #[arg(long, default_value = "/var/lib/knarr", value_name = "DIR")]
    data_dir: PathBuf,
    /// Save older history, too: `knarr restore --at` can go back to any moment that is known here.
    #[arg(long)]
    history: bool,
    #[command(flatten)]
    s3: S3Flags,
    /// The file to write, or s3://BUCKET/KEY, which must not be there yet; `-` is the standard
    /// output. Who has it owns the cluster.
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

/// A backup that is being written.
struct Backup<W: Write> {
    tar: Builder<GzEncoder<W>>,
    sums: BTreeMap<String, String>,
    at: u64,
}

/// Bytes that are summed as they are read.
struct Summed<R> {
    from: R,
    sum: Sha256,
}

impl<R: Read> Read for Summed<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buf)?;
        self.sum.update(&buf[..count]);
        Ok(count)
    }
}

/// The pieces of a snapshot, one after the other.
struct Pieces(EtcdSnapshot, Bytes);

impl Read for Pieces {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.1.is_empty() {
            self.1 = self.0.next().unwrap_or_default();
        }
        let count = buf.len().min(self.1.len());
        buf[..count].copy_from_slice(&self.1.split_to(count));
        Ok(count)
    }
}

impl<W: Write> Backup<W> {
    fn add(&mut self, name: &str, size: u64, from: impl Read) -> io::Result<()> {
        let mut header = Header::new_gnu();
        header.set_size(size);
        header.set_mode(0o600);
        header.set_mtime(self.at);
        let mut from = Summed { from, sum: Sha256::new() };
        self.tar.append_data(&mut header, name, &mut from)?;
        self.sums.insert(name.to_owned(), hex(&from.sum.finalize()));
        Ok(())
    }

    /// Adds the files of older history. One that goes meanwhile is too old to be kept.
    fn add_history(&mut self, past: &Past) -> io::Result<()> {
        for name in past.files() {
            if let Some(bytes) = past.file(&name)? {
                self.add(&format!("{HISTORY}/{name}"), bytes.len() as u64, &bytes[..])?;
            }
        }
        Ok(())
    }

    /// Adds a file that a flag names. A backup without it is better than none.
    fn add_named(&mut self, file: &Path) -> io::Result<()> {
        let lacks = |error| eprintln!("knarr: the backup LACKS {}: {error}", file.display());
        let Ok(text) = fs::read(file).map_err(lacks) else { return Ok(()) };
        let parts = file.components().filter(|part| matches!(part, Component::Normal(_)));
        let name = Path::new(FILES).join(parts.collect::<PathBuf>());
        self.add(&name.to_string_lossy(), text.len() as u64, &text[..])
    }

    /// Adds a file, or all below a folder; what is not there is left out.
    fn add_all(&mut self, path: &Path, name: &str) -> io::Result<()> {
        if path.is_dir() {
            let mut entries: Vec<_> = fs::read_dir(path)?.collect::<io::Result<_>>()?;
            entries.sort_by_key(fs::DirEntry::file_name);
            return entries.iter().try_for_each(|entry| {
                let below = format!("{name}/{}", entry.file_name().to_string_lossy());
                self.add_all(&entry.path(), &below)
            });
        }
        match fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            text => text.and_then(|text| self.add(name, text.len() as u64, &text[..])),
        }
    }
}

fn hex(sum: &[u8]) -> String {
    sum.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Writes a backup.
pub(crate) fn run(flags: &BackupFlags) -> Result<(), Fatal> {
    let cannot = |error| Fatal(format!("cannot write {}: {error}", flags.file.display()));
    if flags.file == Path::new("-") {
        let out = BufWriter::new(io::stdout().lock());
        return write(flags, out, cannot).map(drop);
    }
    if let Some(object) = Object::named(&flags.file.to_string_lossy(), &flags.s3)? {
        let revision = upload(flags, object, cannot)?;
        tell(&flags.file, revision);
        return Ok(());
    }
    let past = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&flags.file);
    let file = past.map_err(cannot)?;
    let written = write(flags, BufWriter::new(&file), cannot);
    let written = written.and_then(|revision| file.sync_all().map_err(cannot).map(|()| revision));
    match written {
        Ok(revision) => tell(&flags.file, revision),
        Err(_) => fs::remove_file(&flags.file).map_err(cannot)?,
    }
    written.map(drop)
}

fn tell(file: &Path, revision: u64) {
    println!(
        "{}: revision {revision}, keys, token and configuration; who has it owns the cluster",
        file.display()
    );
}

/// Writes an object that is not there yet; nothing is there before it is whole.
fn upload(
    flags: &BackupFlags,
    object: Object,
    cannot: impl Fn(io::Error) -> Fatal + Copy,
) -> Result<u64, Fatal> {
    if object.exists().map_err(cannot)? {
        return Err(cannot(io::ErrorKind::AlreadyExists.into()));
    }
    let mut upload = object.write().map_err(cannot)?;
    let written = write(flags, &mut upload, cannot);
    let written = written.and_then(|revision| upload.finish().map_err(cannot).map(|()| revision));
    if written.is_err() {
        upload.abort();
    }
    written
}

/// Writes all of a data directory; the revision of its state.
fn write(
    flags: &BackupFlags,
    out: impl Write,
    cannot: impl Fn(io::Error) -> Fatal + Copy,
) -> Result<u64, Fatal> {
    let data = &flags.data_dir;
    let past = history::past(data)?;
    let at = now().as_second().unsigned_abs();
    let tar = Builder::new(GzEncoder::new(out, Compression::fast()));
    let mut backup = Backup { tar, sums: BTreeMap::new(), at };
    let revision = past.newest().0;
    let snapshot = match flags.history {
        true => past.etcd_snapshot_with_history(),
        false => past.etcd_snapshot(),
    };
    let add = || {
        backup.add(STATE, snapshot.size(), Pieces(snapshot, Bytes::new()))?;
        KEPT.iter().try_for_each(|name| backup.add_all(&data.join(name), name))?;
        for path in CONFIGURATION {
            backup.add_all(Path::new(path), path.trim_start_matches('/'))?;
        }
        upgrade::files(data).iter().try_for_each(|file| backup.add_named(file))?;
        if flags.history {
            backup.add_history(&past)?;
        }
        let marks = past.marks().into_iter().map(|mark| (mark.revision.0, mark.wall_ms));
        let told = json!({
            "revision": revision,
            "kubernetes": KUBERNETES,
            "marks": marks.collect::<Vec<_>>(),
            "sums": backup.sums,
        });
        let told = told.to_string();
        backup.add(SUMS, told.len() as u64, told.as_bytes())?;
        backup.tar.into_inner()?.finish()?.flush()
    };
    add().map_err(cannot)?;
    Ok(revision)
}

/// What a backup has.
#[derive(Debug)]
pub(crate) struct Content {
    /// Files by name.
    pub(crate) entries: BTreeMap<String, Vec<u8>>,
    /// Files of older history.
    pub(crate) history: Vec<(String, Vec<u8>)>,
    /// When the revisions of the state were made.
    pub(crate) marks: Vec<Mark>,
}

/// Reads a backup that is what was written.
pub(crate) fn read(file: impl Read) -> io::Result<Content> {
    let mut tar = Archive::new(GzDecoder::new(file));
    let mut entries = BTreeMap::new();
    for entry in tar.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.to_string_lossy().into_owned();
        let mut text = Vec::new();
        entry.read_to_end(&mut text)?;
        entries.insert(name, text);
    }
    // What stands between the entries is in the sum at the end of the whole.
    io::copy(&mut tar.into_inner(), &mut io::sink())?;
    let told = entries.remove(SUMS).ok_or_else(|| io::Error::other("it is cut, or no backup"))?;
    let told: Value = serde_json::from_slice(&told).map_err(io::Error::other)?;
    let sums = entries.iter().map(|(name, text)| (name.clone(), hex(&Sha256::digest(text)).into()));
    if told["sums"] != Value::Object(sums.collect()) {
        return Err(io::Error::other("its sums are wrong: it is damaged"));
    }
    match entries.keys().find(|name| !belongs(Path::new(name))) {
        Some(other) => Err(io::Error::other(format!("{other} belongs in no backup"))),
        None => Ok(content(entries, &told["marks"])),
    }
}

fn content(entries: BTreeMap<String, Vec<u8>>, marks: &Value) -> Content {
    let is_past = |name: &str| name.strip_prefix(HISTORY)?.strip_prefix('/').map(str::to_owned);
    let (mut others, mut history) = (BTreeMap::new(), Vec::new());
    for (name, bytes) in entries {
        match is_past(&name) {
            Some(name) => history.push((name, bytes)),
            None => _ = others.insert(name, bytes),
        }
    }
    let mark = |mark: &Value| {
        Some(Mark { revision: Revision(mark[0].as_u64()?), wall_ms: mark[1].as_u64()? })
    };
    let marks = marks.as_array().into_iter().flatten().filter_map(mark).collect();
    Content { entries: others, history, marks }
}

/// Whether it is something that a backup has: whoever made the file may write nothing else here.
fn belongs(name: &Path) -> bool {
    let configuration = CONFIGURATION.map(|path| path.trim_start_matches('/'));
    let mut kept = KEPT.iter().chain(&configuration).chain(&[STATE, HISTORY, FILES]);
    name.components().all(|part| matches!(part, Component::Normal(_)))
        && kept.any(|kept| name.starts_with(kept))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_writes_what_it_was_made_of_and_nothing_else() {
        for name in [
            "state.db",
            "history/hist-0000000000000002",
            "pki/ca.key",
            "token",
            "etc/knarr/config.yaml.d/a.yaml",
        ] {
            assert!(belongs(Path::new(name)), "{name}");
        }
        for name in ["etc/cron.d/a", "pki/../../a", "/etc/knarr/config.yaml", "store/1", "tokens"] {
            assert!(!belongs(Path::new(name)), "{name}");
        }
    }
}
