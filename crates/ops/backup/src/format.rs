//! The backup file: a gzipped tar whose last entry, `sums.json`, is the manifest. A truncated or
//! corrupt file is rejected before anything is restored.
//!
//! | version | entries |
//! | --- | --- |
//! | 1 | `state.db` (etcd's snapshot format), `history/`, `files/`, `etc/knarr/`, [`KEPT`] |
//! | 2 | also `volumes/NAME/…`; the control plane's entries may be missing |
//! | 3 | volumes with holes, extended attributes or FIFOs, incomplete ones, or other machines' |
//!
//! A backup gets the lowest version that can hold it, so that older releases restore it. Later
//! versions must keep the container and the manifest's `version`, by which this one refuses them.
//!
//! The version does not cover `history/`, which is in the store's format. Release 59c5c15 restores
//! the state of a newer backup, but reports damage for `--at` within history files that omit Lease
//! renewals.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::path::{Component, Path, PathBuf};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use knarr_backup_core::flags::Flags;
use knarr_backup_core::warnings::Warnings;
use knarr_copier::archive::{Encoded, Kind, Member, append, pax_records};
use knarr_gostd_core::hex;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tar::{Archive, Builder, Entry, Header};

/// The newest version that this release reads.
const VERSION: u32 = 3;
/// The state, in the format of `etcdctl snapshot save`.
pub const STATE: &str = "state.db";
const MANIFEST: &str = "sums.json";
/// The directory of history files, in the store's format.
pub const HISTORY: &str = "history";
/// The directory of files that the server's flags name, such as encryption keys, by original path.
pub const FILES: &str = "files";
/// The directory of local volumes, by name.
pub(crate) const VOLUMES: &str = "volumes";
/// The entries of a data directory that are backed up in addition to the state.
pub const KEPT: [&str; 4] = ["pki", "token", "server-token", "last-start.json"];
/// The configuration file and its drop-in directory.
pub const CONFIGURATION: [&str; 2] = ["/etc/knarr/config.yaml", "/etc/knarr/config.yaml.d"];

/// The manifest's version, the one field that all formats share. Release 59c5c15 did not write it.
#[derive(Deserialize)]
struct Versioned {
    version: Option<u32>,
}

/// The last entry of a backup: its version, contents and checksums.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Manifest {
    version: u32,
    /// The revision of the state.
    pub revision: u64,
    /// The Kubernetes version of the last start, or else the default. Only for information.
    pub kubernetes: String,
    /// Revisions and their times in milliseconds since 1970, which etcd's format has no place for.
    pub marks: Vec<(u64, u64)>,
    /// The first revision, last revision and author of each run, in a backup with history.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub authors: Vec<(u64, u64, String)>,
    /// The server's remembered flags. Releases up to 0.5.0 neither write nor read them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub flags: Flags,
    /// SHA-256 of each entry outside `volumes/`.
    sums: BTreeMap<String, String>,
    /// The local volumes in the backup.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Volume>,
    /// One SHA-256 over the paths and contents of all entries in `volumes/`.
    #[serde(skip_serializing_if = "Option::is_none")]
    volumes_sum: Option<String>,
    /// The name of the machine's node, in a backup with volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
    /// The files that are missing or may be torn. Releases up to 0.4.0 neither write nor read them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warnings: Option<Warnings>,
}

/// A local volume in a backup.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Volume {
    /// The name of its directory, and of its PersistentVolume.
    pub name: String,
    /// The child node of `up --nodes` that the volume belongs to; `None` for the machine's own
    /// node.
    pub further_node: Option<String>,
    /// The volume's node, if that is on another machine than the one that made the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_node: Option<String>,
    /// Its original path, as in its PersistentVolume.
    pub path: PathBuf,
    /// The most bytes that its node may send, if that is on another machine.
    #[serde(skip)]
    pub max_bytes: Option<u64>,
}

struct HashingReader<'a, R>(R, &'a mut Sha256);

impl<R: Read> Read for HashingReader<'_, R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buf)?;
        self.1.update(&buf[..count]);
        Ok(count)
    }
}

/// A backup that is being written.
pub struct Writer<'a> {
    tar: Builder<GzEncoder<&'a mut dyn Write>>,
    sums: BTreeMap<String, String>,
    /// `None` until a volume's entry is added.
    volumes_sum: Option<Sha256>,
    /// Whether an entry of a volume needs version 3.
    has_new_entries: bool,
    /// The entries' modification time, in seconds since 1970.
    at: u64,
}

impl<'a> Writer<'a> {
    /// `at` is the modification time of the entries, in seconds since 1970.
    pub fn new(out: &'a mut dyn Write, at: u64) -> Self {
        let tar = Builder::new(GzEncoder::new(out, Compression::fast()));
        Self { tar, sums: BTreeMap::new(), volumes_sum: None, has_new_entries: false, at }
    }

    /// Adds a file of the control plane.
    pub fn add(&mut self, name: &str, size: u64, from: impl Read) -> io::Result<()> {
        let mut header = Header::new_gnu();
        let mut sum = Sha256::new();
        header.set_size(size);
        header.set_mode(0o600);
        header.set_mtime(self.at);
        self.tar.append_data(&mut header, name, HashingReader(from, &mut sum))?;
        self.sums.insert(name.to_owned(), hex::encode(&sum.finalize()));
        Ok(())
    }

    /// Adds a member below `volumes/`.
    pub(super) fn add_member(&mut self, member: &Member, data: impl Read) -> io::Result<()> {
        let encoded = Encoded::of(member);
        self.has_new_entries |= !encoded.records.is_empty() || member.kind == Kind::Fifo;

        let sum = self.volumes_sum.get_or_insert_default();
        add_to_sum(sum, &member.path, &encoded.records);
        sum.update(&encoded.map);
        append(&mut self.tar, member, &encoded, HashingReader(data, sum))
    }

    /// Ends the file with a manifest, whose version and sums are filled in here.
    pub fn finish(mut self, mut manifest: Manifest) -> io::Result<()> {
        let has_volumes = self.volumes_sum.is_some();
        // An earlier release would restore another machine's volumes here.
        let is_new = self.has_new_entries
            || manifest.volumes.iter().any(|volume| volume.other_node.is_some())
            || has_volumes == manifest.volumes.is_empty();
        manifest.version = match (is_new, has_volumes || !self.sums.contains_key(STATE)) {
            (true, _) => 3,
            (false, true) => 2,
            (false, false) => 1,
        };
        manifest.sums = std::mem::take(&mut self.sums);
        manifest.volumes_sum = self.volumes_sum.take().map(|sum| hex::encode(&sum.finalize()));

        let text = serde_json::to_vec(&manifest)?;
        self.add(MANIFEST, text.len() as u64, &text[..])?;
        self.tar.into_inner()?.finish()?.flush()
    }
}

/// Adds what precedes an entry's data to the sum of the volumes.
fn add_to_sum(sum: &mut Sha256, path: &Path, records: &[(String, String)]) {
    sum.update(path.as_os_str().as_encoded_bytes());
    records.iter().for_each(|(key, value)| sum.update(format!("{key}={value}\n")));
}

/// A verified backup, without the contents of its volumes.
#[derive(Debug)]
pub struct Content {
    /// The verified manifest.
    pub manifest: Manifest,
    /// Files by name.
    pub entries: BTreeMap<String, Vec<u8>>,
    /// History files by name.
    pub history: Vec<(String, Vec<u8>)>,
    /// SHA-256 of the whole file, to recognise it when it is read again.
    pub(super) sum: String,
}

/// An entry of a backup that is being read.
pub(super) type ReadEntry<'a, 'b> = Entry<'a, &'b mut dyn Read>;

/// Passes each entry to `visit`, and reads the file to its end. Returns its SHA-256.
pub(crate) fn visit(
    file: impl Read,
    mut visit: impl FnMut(&mut ReadEntry<'_, '_>) -> io::Result<()>,
) -> io::Result<String> {
    let mut hasher = Sha256::new();
    let mut unzipped = GzDecoder::new(HashingReader(file, &mut hasher));
    let mut tar: Archive<&mut dyn Read> = Archive::new(&mut unzipped);

    tar.entries()?.try_for_each(|entry| visit(&mut entry?))?;
    // Gzip's checksum and age's last chunk are verified only at the end.
    io::copy(&mut unzipped, &mut io::sink())?;
    io::copy(&mut unzipped.into_inner(), &mut io::sink())?;
    Ok(hex::encode(&hasher.finalize()))
}

/// Reads and verifies a backup.
pub fn read(file: impl Read) -> io::Result<Content> {
    let mut entries = BTreeMap::new();
    let mut volumes_sum = None;
    let mut unexpected_path = None;
    let file_sum = visit(file, |entry| {
        let path = entry.path()?.into_owned();
        if !is_allowed_path(&path) {
            // Reported only after the version check, whose error is more helpful.
            unexpected_path.get_or_insert(path);
        } else if path.starts_with(VOLUMES) {
            let sum = volumes_sum.get_or_insert_with(Sha256::new);
            add_to_sum(sum, &path, &pax_records(entry)?);
            io::copy(&mut HashingReader(entry, sum), &mut io::sink())?;
        } else {
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes)?;
            entries.insert(path.to_string_lossy().into_owned(), bytes);
        }
        Ok(())
    })?;

    let manifest = entries.remove(MANIFEST);
    let manifest =
        manifest.ok_or_else(|| io::Error::other("the file is truncated or is not a backup"))?;
    let manifest = parse(&manifest)?;
    if let Some(path) = unexpected_path {
        return Err(io::Error::other(format!("unexpected entry {} in the backup", path.display())));
    }

    let sum_of = |(name, bytes): (&String, _)| (name.clone(), hex::encode(&Sha256::digest(bytes)));
    let entry_sums: BTreeMap<_, _> = entries.iter().map(sum_of).collect();
    if manifest.sums != entry_sums
        || manifest.volumes_sum != volumes_sum.map(|sum| hex::encode(&sum.finalize()))
    {
        return Err(io::Error::other("checksum mismatch: the backup is damaged"));
    }

    let prefix = format!("{HISTORY}/");
    let history = entries.extract_if(.., |name, _| name.starts_with(&prefix));
    let history = history.map(|(name, bytes)| (name[prefix.len()..].to_owned(), bytes)).collect();
    Ok(Content { manifest, entries, history, sum: file_sum })
}

fn parse(manifest: &[u8]) -> io::Result<Manifest> {
    let version = serde_json::from_slice::<Versioned>(manifest)?.version.unwrap_or(1);
    if version > VERSION {
        return Err(io::Error::other(format!(
            "its format is version {version}, and this knarr reads up to {VERSION}: restore it \
             with the release that made it, or a later one"
        )));
    }

    let manifest: Manifest = serde_json::from_slice(manifest)?;
    for name in manifest.volumes.iter().flat_map(|it| it.further_node.iter().chain([&it.name])) {
        if name.contains('/') || ["", ".", ".."].contains(&name.as_str()) {
            return Err(io::Error::other(format!("invalid volume or node name {name:?}")));
        }
    }
    Ok(manifest)
}

/// Whether a path is allowed in a backup. Prevents path traversal on restore.
fn is_allowed_path(name: &Path) -> bool {
    let configuration = CONFIGURATION.map(|path| path.trim_start_matches('/'));
    let others = [STATE, HISTORY, FILES, VOLUMES, MANIFEST];
    name.components().all(|part| matches!(part, Component::Normal(_)))
        && KEPT.iter().chain(&configuration).chain(&others).any(|kept| name.starts_with(kept))
}

#[cfg(test)]
mod tests {
    use knarr_json_core::{Value, json};

    use super::*;

    /// A backup with these entries and this manifest.
    fn by_hand(entries: &[(&str, &str)], manifest: &Value) -> Vec<u8> {
        let mut file = Vec::new();
        let manifest = manifest.to_string();
        let mut writer = Writer::new(&mut file, 0);
        for (name, text) in entries.iter().chain(&[(MANIFEST, &*manifest)]) {
            writer.add(name, text.len() as u64, text.as_bytes()).unwrap();
        }
        drop(writer);
        file
    }

    #[test]
    fn manifest_without_a_version_is_read() {
        let sum = hex::encode(&Sha256::digest("x"));
        let manifest = json!({"revision": 7, "kubernetes": "v1.36.2", "marks": [[1, 2]],
            "sums": {"state.db": sum, "history/hist-1": sum}});
        let file = by_hand(&[("state.db", "x"), ("history/hist-1", "x")], &manifest);
        let content = read(&file[..]).unwrap();
        assert_eq!((content.manifest.revision, content.manifest.marks), (7, vec![(1, 2)]));
        assert_eq!(content.history, [("hist-1".to_owned(), b"x".to_vec())]);
        assert_eq!(content.entries.len(), 1);
    }

    #[test]
    fn warning_of_a_later_release_is_still_a_warning() {
        let warning = json!({"reason": "future", "count": 2, "paths": [], "detail": 1});
        let content = read(&by_hand(&[], &json!({"warnings": [warning]}))[..]).unwrap();
        assert!(content.manifest.warnings.unwrap().summary().unwrap().ends_with(": 2"));
    }

    #[test]
    fn newer_damaged_and_escaping_backups_are_refused() {
        let escape = json!({"volumes": [{"name": "..", "path": "/"}]});
        for (entry, manifest, expected) in [
            ("future", json!({"version": 4, "sums": "changed"}), "its format is version 4"),
            ("future", json!({"version": 2}), "unexpected entry future"),
            ("volumes/a/b", json!({"version": 2}), "checksum mismatch"),
            ("token", escape, "invalid volume or node name"),
        ] {
            let error = read(&by_hand(&[(entry, "x")], &manifest)[..]).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn only_known_backup_paths_may_be_restored() {
        for name in [
            "state.db",
            "history/hist-0000000000000002",
            "pki/ca.key",
            "token",
            "etc/knarr/config.yaml.d/a.yaml",
        ] {
            assert!(is_allowed_path(Path::new(name)), "{name}");
        }
        for name in ["etc/cron.d/a", "pki/../../a", "/etc/knarr/config.yaml", "store/1", "tokens"] {
            assert!(!is_allowed_path(Path::new(name)), "{name}");
        }
    }
}
