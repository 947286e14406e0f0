//! Adds volumes to a backup.
//!
//! A running node sends its volumes as [an archive](knarr_pod_api_core::volume_archives), from
//! snapshots. Those of a stopped node on this machine are read here, while its containers may run.

use std::io::{self, BufReader, ErrorKind, Read, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;

use knarr_copier::archive::{Finding, Kind, Member, Sink, read_members, write_live_tree};
use knarr_os::socket_path::SocketPath;
use knarr_pod_api_core::local_volumes::is_volume_name;
use knarr_pod_api_core::volume_archives::{EXPORT_SOCKET, Export, MAX_MESSAGE, NOTE, Note};

use super::{node_paths, open_volume, with_path};
use crate::format::{VOLUMES, Volume, Writer};
use crate::nodes::SILENCE;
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
        Self { writer, saved: Saved { volumes: Vec::new(), warnings }, is_broken: false }
    }

    /// What has been added.
    pub fn finish(self) -> Saved {
        self.saved
    }

    /// Adds volumes of this machine. One that cannot be read fails the backup.
    pub fn add_local(&mut self, volumes: &[Volume], root: &Path) -> io::Result<()> {
        let mut volumes = volumes.to_vec();
        volumes.sort_by(|one, other| one.further_node.cmp(&other.further_node));

        for of_node in volumes.chunk_by(|one, other| one.further_node == other.further_node) {
            // A user may have put other directories there.
            let (provisioned, mut rest): (Vec<_>, Vec<_>) =
                of_node.iter().cloned().partition(|volume| is_volume_name(&volume.name));
            match request_archive(&node_paths(&of_node[0], root).state, &provisioned)? {
                Some(archive) => self.add_from_own_node(&provisioned, archive)?,
                None => rest = of_node.to_vec(),
            }
            rest.iter().try_for_each(|volume| self.add_directly(volume, root))?;
        }
        Ok(())
    }

    fn add_from_own_node(&mut self, volumes: &[Volume], archive: impl Read) -> io::Result<()> {
        let incoming = self.receive(volumes, Ok(archive))?;
        incoming
            .absent
            .iter()
            .for_each(|volume| self.warn(volume, Reason::Vanished, Path::new("")));
        match incoming.failed.first() {
            Some((volume, why)) => Err(io::Error::other(format!("volume {}: {why}", volume.name))),
            None => Ok(()),
        }
    }

    /// Adds the volumes of a node on another machine. Those that it does not send get a warning.
    pub fn add_remote(
        &mut self,
        volumes: &[Volume],
        archive: io::Result<impl Read>,
    ) -> io::Result<()> {
        let Incoming { absent, failed, .. } = self.receive(volumes, archive)?;

        let absent =
            absent.into_iter().map(|volume| (volume, "it has no such directory".to_owned()));
        for (volume, why) in failed.into_iter().chain(absent) {
            let node = volume.other_node.as_deref().unwrap_or_default();
            let cause = format!("node {node}: {}", bounded(&why));
            self.saved.warnings.add(Some(&volume.name), Reason::Unreachable, &cause);
        }
        Ok(())
    }

    /// Fails only if the backup cannot be written.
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

        let unfinished = incoming.current.take().into_iter().chain(incoming.pending.drain(..));
        incoming.failed.extend(unfinished.map(|volume| (volume, why.clone())));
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
                    self.saved.warnings.add(Some(&volume), Reason::Torn, bounded(&why));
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

        // The size is in the header already, so the entry is completed even if the node fails.
        let mut data = Padded { from: data, left: member.kind.data_size(), error: None };
        self.writer.add_member(&member, &mut data).inspect_err(|_| self.is_broken = true)?;
        data.error.map_or(Ok(()), Err)
    }

    fn add_directly(&mut self, volume: &Volume, root: &Path) -> io::Result<()> {
        let Some(tree) = open_volume(volume, root)? else {
            self.warn(volume, Reason::Vanished, Path::new(""));
            return Ok(());
        };

        let mounts = knarr_kubelet::mounted_volumes(&node_paths(volume, root).pods.join("pods"))?;
        if mounts.iter().any(|volumes| volumes.contains(&volume.name)) {
            let why = "knarr is not running on its node, or is an earlier release";
            self.saved.warnings.add(Some(&volume.name), Reason::Torn, why);
        }

        let prefix = Path::new(VOLUMES).join(&volume.name);
        write_live_tree(&tree, &prefix, &mut Direct { saver: self, volume })
            .map_err(|error| with_path(&volume.path, &error))?;
        self.saved.volumes.push(volume.clone());
        Ok(())
    }

    /// `path` is relative to the volume.
    fn warn(&mut self, volume: &Volume, reason: Reason, path: &Path) {
        let path: std::path::PathBuf = volume.path.iter().chain(path).collect();
        self.saved.warnings.add(Some(&volume.name), reason, &path.to_string_lossy());
    }
}

/// Asks the node of a state directory for an archive; `None` if it does not listen.
fn request_archive(state: &Path, volumes: &[Volume]) -> io::Result<Option<impl Read + use<>>> {
    let connected = SocketPath::new(&state.join(EXPORT_SOCKET))
        .and_then(|socket| UnixStream::connect(socket.as_path()));
    let mut socket = match connected {
        Err(error)
            if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) =>
        {
            return Ok(None);
        }
        connected => connected?,
    };

    let volumes = volumes.iter().map(|volume| volume.name.clone()).collect();
    let request = serde_json::to_string(&Export { volumes, only_size: false })?;
    socket.set_read_timeout(Some(SILENCE))?;
    socket.write_all(format!("{request}\n").as_bytes())?;
    Ok(Some(BufReader::with_capacity(128 << 10, socket)))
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
        self.saver.writer.add_member(member, data)
    }

    fn report(&mut self, finding: Finding, path: &Path) -> io::Result<()> {
        self.saver.warn(self.volume, Reason::parse(finding.label()), path);
        Ok(())
    }
}
