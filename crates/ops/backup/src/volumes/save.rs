//! Adds volumes to a backup.
//!
//! A running node sends its volumes as [an archive](knarr_pod_api_core::volume_archives), from
//! snapshots. Those of a stopped node on this machine are read here, while its containers may run.
//! A volume that cannot be read gets a warning, and never costs the others.

use std::io::{self, BufReader, ErrorKind, Read, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use knarr_copier::archive::{Finding, Kind, Member, Sink, read_members, write_live_tree};
use knarr_os::socket_path::SocketPath;
use knarr_pod_api_core::local_volumes::is_volume_name;
use knarr_pod_api_core::volume_archives::{EXPORT_SOCKET, MAX_MESSAGE, NOTE, Note};

use super::{node_paths, open_volume, with_path};
use crate::format::{VOLUMES, Volume, Writer};
use crate::nodes::{SILENCE, export_request};
use crate::warnings::{Reason, Warnings};

/// The longest text of a node that is recorded.
const MAX_TEXT: usize = 4096;

/// The volumes in a backup.
pub struct Saved {
    /// Those that it holds to their end.
    pub volumes: Vec<Volume>,
    /// What it lacks or may have torn.
    pub warnings: Warnings,
}

/// Adds volumes to a backup.
pub struct Saver<'a, 'b> {
    writer: &'a mut Writer<'b>,
    saved: Saved,
    /// The volumes that their nodes did not have.
    absent: Vec<Volume>,
    /// Whether writing the backup has failed, which no node is to blame for.
    is_broken: bool,
}

/// A node's archive that is being read.
struct Incoming<'a> {
    /// The volumes that have yet to begin.
    pending: Vec<&'a Volume>,
    current: Option<&'a Volume>,
    /// The bytes of the current volume; `None` before its root.
    received: Option<u64>,
    /// The volumes that the node does not have.
    absent: Vec<&'a Volume>,
    /// Those that it could not send, each with the cause.
    failed: Vec<(&'a Volume, String)>,
}

impl<'a, 'b> Saver<'a, 'b> {
    /// `warnings` are those of the backup so far.
    pub fn new(writer: &'a mut Writer<'b>, warnings: Warnings) -> Self {
        let saved = Saved { volumes: Vec::new(), warnings };
        Self { writer, saved, absent: Vec::new(), is_broken: false }
    }

    /// The volumes that have been added to their end.
    pub fn saved(&self) -> &[Volume] {
        &self.saved.volumes
    }

    /// The volumes that their nodes did not have, as after a move.
    pub fn absent(&self) -> &[Volume] {
        &self.absent
    }

    /// Records that a volume may be inconsistent.
    pub fn mark_torn(&mut self, volume: &str, why: &str) {
        self.saved.warnings.add(Some(volume), Reason::Torn, bounded(why));
    }

    /// What has been added.
    pub fn finish(mut self) -> Saved {
        for volume in std::mem::take(&mut self.absent) {
            match volume.other_node {
                Some(_) => self.mark_missing(&volume, "it has no such directory"),
                None => self.warn(&volume, Reason::Vanished, Path::new("")),
            }
        }
        self.saved
    }

    /// Adds volumes of this machine. Fails only if the backup cannot be written.
    pub fn add_local(
        &mut self,
        volumes: &[Volume],
        root: &Path,
        max_pause_ms: Option<u64>,
    ) -> io::Result<()> {
        let mut volumes = volumes.to_vec();
        volumes.sort_by(|one, other| one.further_node.cmp(&other.further_node));

        for of_node in volumes.chunk_by(|one, other| one.further_node == other.further_node) {
            // A user may have put other directories there.
            let (provisioned, mut rest): (Vec<_>, Vec<_>) =
                of_node.iter().cloned().partition(|volume| is_volume_name(&volume.name));
            let socket = export_socket(&of_node[0], root);
            match is_listening(&socket) {
                true => self
                    .add_from_node(&provisioned, |it| request_archive(&socket, it, max_pause_ms))?,
                false => rest = of_node.to_vec(),
            }

            for volume in &rest {
                match self.add_directly(volume, root) {
                    Err(error) if !self.is_broken => self.mark_missing(volume, &error.to_string()),
                    added => added?,
                }
            }
        }
        Ok(())
    }

    /// Adds the volumes of a running node, which `request` asks for their archive. Fails only if
    /// the backup cannot be written.
    pub fn add_from_node<R: Read>(
        &mut self,
        volumes: &[Volume],
        mut request: impl FnMut(&[Volume]) -> io::Result<R>,
    ) -> io::Result<()> {
        self.absent.retain(|absent| volumes.iter().all(|volume| volume.name != absent.name));

        let mut wanted = volumes.to_vec();
        while !wanted.is_empty() {
            let Incoming { pending, absent, failed, .. } =
                self.receive(&wanted, request(&wanted))?;
            self.absent.extend(absent.into_iter().cloned());
            failed.iter().for_each(|(volume, why)| self.mark_missing(volume, why));
            wanted = pending.into_iter().cloned().collect();
        }
        Ok(())
    }

    /// Volumes stay pending only if the archive has broken off within another, which has failed.
    fn receive<'v>(
        &mut self,
        volumes: &'v [Volume],
        archive: io::Result<impl Read>,
    ) -> io::Result<Incoming<'v>> {
        let pending = volumes.iter().collect();
        let mut incoming = Incoming {
            pending,
            current: None,
            received: None,
            absent: Vec::new(),
            failed: Vec::new(),
        };

        let read = archive.and_then(|archive| {
            read_members(archive, |member, data| match member.path == Path::new(NOTE) {
                true => self
                    .handle(&mut incoming, serde_json::from_reader(data.take(MAX_MESSAGE as u64))?),
                false => self.copy_member(&mut incoming, member, data),
            })
        });
        let why = match read {
            Err(error) if self.is_broken => return Err(error),
            Err(error) => error.to_string(),
            Ok(()) => "the connection ended early; see the node's log".to_owned(),
        };

        let unfinished = match incoming.current.take() {
            Some(volume) => vec![volume],
            None => std::mem::take(&mut incoming.pending),
        };
        incoming.failed.extend(unfinished.into_iter().map(|volume| (volume, why.clone())));
        Ok(incoming)
    }

    fn handle(&mut self, incoming: &mut Incoming<'_>, note: Note) -> io::Result<()> {
        let mut take = |name: &str| {
            let index = incoming.pending.iter().position(|volume| volume.name == name);
            index.map(|index| incoming.pending.remove(index)).ok_or_else(unexpected)
        };

        match (note, incoming.current) {
            (Note::Waiting, _) => {}
            (Note::Begin { volume, torn }, None) => {
                incoming.current = Some(take(&volume)?);
                incoming.received = None;
                if let Some(why) = torn {
                    self.mark_torn(&volume, &why);
                }
            }
            (Note::Warning { reason, path }, Some(volume)) => {
                self.warn(volume, Reason::parse(&reason), Path::new(bounded(&path)));
            }
            (Note::End, Some(volume)) if incoming.received.is_some() => {
                self.saved.volumes.push(volume.clone());
                incoming.current = None;
            }
            (Note::Absent(volume), None) => incoming.absent.push(take(&volume)?),
            (Note::Failed { volume, why }, None) => incoming.failed.push((take(&volume)?, why)),
            (Note::Failed { why, .. }, Some(volume)) => {
                incoming.failed.push((volume, why));
                incoming.current = None;
            }
            _ => return Err(unexpected()),
        }
        Ok(())
    }

    /// Copies a member of a node's archive. A node writes to no volume but the current one.
    fn copy_member(
        &mut self,
        incoming: &mut Incoming<'_>,
        mut member: Member,
        data: &mut dyn Read,
    ) -> io::Result<()> {
        let volume = incoming.current.ok_or_else(unexpected)?;
        let is_root = member.path == Path::new(&volume.name) && member.kind == Kind::Dir;
        if is_root != incoming.received.is_none() {
            return Err(unexpected());
        }

        let received = incoming.received.unwrap_or(0).saturating_add(member.kind.data_size());
        if let Some(max) = volume.max_bytes.filter(|max| received > *max) {
            let name = &volume.name;
            return Err(io::Error::other(format!(
                "{name} holds over {max} bytes: expand its claim"
            )));
        }
        incoming.received = Some(received);

        let first_link =
            if let Kind::HardLink(first) = &mut member.kind { Some(first) } else { None };
        for path in [&mut member.path].into_iter().chain(first_link) {
            if !path.starts_with(&volume.name) || path.as_os_str().as_encoded_bytes().contains(&0) {
                return Err(unexpected());
            }
            *path = Path::new(VOLUMES).join(&*path);
        }

        self.add_member(&member, data)
    }

    fn add_member(&mut self, member: &Member, data: &mut dyn Read) -> io::Result<()> {
        // The size is in the header already, so the entry is completed even if its source fails.
        let mut data = Padded { from: data, left: member.kind.data_size(), error: None };
        self.writer.add_member(member, &mut data).inspect_err(|_| self.is_broken = true)?;
        data.error.map_or(Ok(()), Err)
    }

    fn add_directly(&mut self, volume: &Volume, root: &Path) -> io::Result<()> {
        let Some(tree) = open_volume(volume, root)? else {
            self.warn(volume, Reason::Vanished, Path::new(""));
            return Ok(());
        };

        let mounts = knarr_kubelet::mounted_volumes(&node_paths(volume, root).pods.join("pods"))?;
        if mounts.iter().any(|volumes| volumes.contains(&volume.name)) {
            let why =
                "knarr is not running on its node: start it, or run `knarr down --stop-containers`";
            self.mark_torn(&volume.name, why);
        }

        let prefix = Path::new(VOLUMES).join(&volume.name);
        write_live_tree(&tree, &prefix, &mut Direct { saver: self, volume })
            .map_err(|error| with_path(&volume.path, &error))?;
        self.saved.volumes.push(volume.clone());
        Ok(())
    }

    fn mark_missing(&mut self, volume: &Volume, why: &str) {
        let node = volume.other_node.as_ref().map(|node| format!("node {node}: "));
        let cause = node.unwrap_or_default() + bounded(why);
        self.saved.warnings.add(Some(&volume.name), Reason::Unreachable, &cause);
    }

    /// `path` is relative to the volume.
    fn warn(&mut self, volume: &Volume, reason: Reason, path: &Path) {
        let path: PathBuf = volume.path.iter().chain(path).collect();
        self.saved.warnings.add(Some(&volume.name), reason, &path.to_string_lossy());
    }
}

/// Whether each node of this machine that has volumes is running, and so can take snapshots.
pub fn are_nodes_running(root: &Path) -> io::Result<bool> {
    Ok(super::find(root)?.iter().all(|volume| is_listening(&export_socket(volume, root))))
}

fn export_socket(volume: &Volume, root: &Path) -> PathBuf {
    node_paths(volume, root).state.join(EXPORT_SOCKET)
}

fn connect(socket: &Path) -> io::Result<UnixStream> {
    UnixStream::connect(SocketPath::new(socket)?.as_path())
}

/// Any other error recurs in [`request_archive`], and is reported there.
fn is_listening(socket: &Path) -> bool {
    let is_stopped = |kind| matches!(kind, ErrorKind::NotFound | ErrorKind::ConnectionRefused);
    !connect(socket).is_err_and(|error| is_stopped(error.kind()))
}

/// Asks a node of this machine for an archive.
fn request_archive(
    socket: &Path,
    volumes: &[Volume],
    max_pause_ms: Option<u64>,
) -> io::Result<impl Read + use<>> {
    let request = serde_json::to_string(&export_request(volumes, max_pause_ms))?;

    let mut socket = connect(socket)?;
    socket.set_read_timeout(Some(SILENCE))?;
    socket.write_all(format!("{request}\n").as_bytes())?;
    Ok(BufReader::with_capacity(128 << 10, socket))
}

fn unexpected() -> io::Error {
    io::Error::other("it has sent something that was not asked for")
}

fn bounded(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT)]
}

/// Yields `left` bytes: zeros, once its source has failed or ended.
struct Padded<'a> {
    from: &'a mut dyn Read,
    left: u64,
    error: Option<io::Error>,
}

impl Read for Padded<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.left.min(buffer.len() as u64) as usize;
        let buffer = &mut buffer[..length];
        if self.error.is_none() {
            self.error = self.from.read_exact(buffer).err();
        }
        if self.error.is_some() {
            buffer.fill(0);
        }

        self.left -= length as u64;
        Ok(length)
    }
}

/// The sink of a volume that is read here.
struct Direct<'s, 'a, 'b> {
    saver: &'s mut Saver<'a, 'b>,
    volume: &'s Volume,
}

impl Sink for Direct<'_, '_, '_> {
    fn add(&mut self, member: &Member, data: &mut dyn Read) -> io::Result<()> {
        self.saver.add_member(member, data)
    }

    fn report(&mut self, finding: Finding, path: &Path) -> io::Result<()> {
        self.saver.warn(self.volume, Reason::parse(finding.label()), path);
        Ok(())
    }
}
