//! Raft snapshot transfer (`InstallSnapshot`): sends a checkpoint to a member that is behind the
//! start of the log.

use std::collections::BTreeMap;
use std::io;

use knarr_raft_core::{MemberId, ReceivedPiece, SnapshotPiece};

use crate::checkpoint::checkpoint_name;
use crate::disk::{Disk, DiskFile};
use crate::engine::Engine;
use crate::log::TEMPORARY;

/// A checkpoint may be deleted once no member has requested a chunk for this many milliseconds.
const ABANDONED: u64 = 30_000;

/// The incoming and outgoing snapshot transfers.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    incoming: Option<Box<dyn DiskFile>>,
    /// The index of the completely received checkpoint. Its last chunk may be written again.
    whole: Option<u64>,
    /// For each member, the checkpoint being sent and the time of the last chunk.
    outgoing: BTreeMap<MemberId, (u64, u64)>,
}

impl Snapshots {
    /// Fills an outgoing chunk with at most one log batch's size. An error means that the
    /// checkpoint is gone.
    pub(super) fn read(
        &mut self,
        now: u64,
        engine: &Engine,
        to: MemberId,
        piece: &mut SnapshotPiece,
    ) -> io::Result<()> {
        let index = piece.snapshot.position.index;
        let max_bytes = engine.batch_bytes() as u64;
        let file = engine.disk().open(&checkpoint_name(index))?;
        let remaining =
            file.len()?.checked_sub(piece.offset).ok_or(io::ErrorKind::UnexpectedEof)?;

        let mut bytes = vec![0; remaining.min(max_bytes) as usize];
        file.read_at(piece.offset, &mut bytes)?;

        piece.is_last = remaining <= max_bytes;
        piece.data = bytes.into();
        self.outgoing.insert(to, (index, now));
        Ok(())
    }

    /// Whether a checkpoint is being sent to a member.
    pub(super) fn is_sent(&self, now: u64, checkpoint: u64) -> bool {
        let is_sent = |(index, at): &(u64, u64)| *index == checkpoint && at + ABANDONED > now;
        self.outgoing.values().any(is_sent)
    }

    /// Persists a snapshot chunk; the last one completes the checkpoint.
    pub(super) fn write(&mut self, disk: &dyn Disk, received: &ReceivedPiece) -> io::Result<()> {
        let SnapshotPiece { snapshot, offset, data, is_last } = &received.piece;
        let index = snapshot.position.index;
        let is_already_complete = *is_last && self.whole == Some(index);
        if is_already_complete {
            return Ok(());
        }

        let temporary = format!("{TEMPORARY}received");
        // The first chunk starts a new file.
        let file = match &mut self.incoming {
            Some(file) if *offset > 0 => file,
            incoming => incoming.insert(disk.create(&temporary)?),
        };
        file.write_at(*offset, data)?;
        file.sync_data()?;

        if *is_last {
            self.incoming = None;
            disk.rename(&temporary, &checkpoint_name(index))?;
            disk.sync_dir()?;
            self.whole = Some(index);
        }
        Ok(())
    }
}
