//! A witness: a member at a third site that votes for quorum. It persists term, vote and log
//! position, but no objects.
//!
//! Its log has one record per change of these; the last one counts. It uses the same files as every
//! other log, and the same detection of torn writes and damage.

use std::fmt::Debug;
use std::io;
use std::iter;
use std::sync::Arc;
use std::sync::mpsc::{self, SyncSender, TrySendError};
use std::thread;

use bytes::Bytes;
use knarr_raft_core::{MemberId, Term, Witness, WitnessState};
use tokio::sync::oneshot;

use crate::clock::Clock;
use crate::config::Identity;
use crate::disk::Disk;
use crate::error::OpenError;
use crate::group::Network;
use crate::group::codec::{Input, Output};
use crate::group::frame::Frame;
use crate::log::{Log, segment_name};
use crate::record::{FileHeader, Magic};
use crate::recovery::{LogEnd, Records, clean, io_error, refuse_newer, survey};

/// The segment size: enough for about ten thousand changes.
const SEGMENT: u64 = 1 << 20;
/// The maximum number of frames per batch, which share one disk sync.
const TOGETHER: usize = 256;
/// The queue's capacity. Further frames are dropped, as on a network.
const WAITING: usize = 4096;

/// A witness and its disk.
#[derive(Debug)]
pub struct WitnessStore {
    witness: Witness,
    identity: Identity,
    log: Log,
    /// The persisted state.
    durable: WitnessState,
}

/// The frame queue of a running witness.
#[derive(Clone, Debug)]
pub struct WitnessInbox(SyncSender<(MemberId, Bytes)>);

impl WitnessStore {
    /// Loads a witness's directory, or initialises a new one; `identity` is used only for a new
    /// one.
    ///
    /// # Errors
    /// [`OpenError`]; its earlier votes are then unknown, so it must not vote.
    pub fn open(
        disk: Arc<dyn Disk>,
        identity: Identity,
        election_timeout: u64,
        now: u64,
    ) -> Result<Self, OpenError> {
        refuse_newer(&*disk)?;
        let files = survey(&*disk).map_err(io_error("the data directory"))?;

        let mut durable = WitnessState::default();
        let log = match files.segments.first() {
            None => {
                let header = FileHeader { magic: Magic::Witness, identity, index: 1 };
                let log = Log::create(disk, header, SEGMENT, &[encode(&durable)]);
                log.map_err(io_error(&segment_name(1)))?
            }
            Some(first) => {
                let last = first - 1;
                let mut records =
                    Records { magic: Magic::Witness, identity: None, term: 1, last, log_bytes: 0 };
                // Each record holds the whole state, so the last one counts.
                let end = records.read(&disk, &files.segments, |record| {
                    let state = decode(Bytes::copy_from_slice(record.payload));
                    durable = state.ok_or("the record is invalid")?;
                    Ok(())
                })?;
                LogEnd { records, segments: files.segments, end }.open(disk, SEGMENT)?
            }
        };

        clean(&log, &files.leftovers);
        let identity = log.identity;
        let witness = Witness::new(identity.member, election_timeout, durable, now);
        Ok(Self { witness, identity, log, durable })
    }

    /// Its cluster and member IDs.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Its persistent state.
    pub fn state(&self) -> WitnessState {
        self.durable
    }

    /// Handles frames from members and returns the replies. Everything that the replies promise is
    /// durable; while the disk is full there are none.
    ///
    /// # Errors
    /// A disk error. The on-disk state is then unknown, and the witness must restart.
    pub fn handle_input(
        &mut self,
        now: u64,
        frames: impl IntoIterator<Item = (MemberId, Bytes)>,
    ) -> io::Result<Vec<(MemberId, Bytes)>> {
        let messages = frames.into_iter().filter_map(|(from, frame)| match Frame::decode(frame) {
            Some(Frame::Raft(message)) if message.from == from => Some(message),
            // Only data members handle the other frames.
            _ => None,
        });
        let replies = messages.filter_map(|message| self.witness.step(now, &message));
        let replies: Vec<_> =
            replies.map(|reply| (reply.to, Frame::Raft(reply).encode())).collect();

        match self.save() {
            Ok(()) => Ok(replies),
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                tracing::warn!(%error, "disk is full; this witness cannot vote");
                Ok(Vec::new())
            }
            Err(error) => Err(error),
        }
    }

    fn save(&mut self) -> io::Result<()> {
        let state = self.witness.state();
        if state == self.durable {
            return Ok(());
        }

        let record = encode(&state);
        self.log.reserve(iter::once(record.len()))?;
        self.log.append(iter::once(&record[..]))?;
        self.durable = state;

        if self.log.segments.len() > 1
            && let Err(error) = self.log.retire(self.log.next - 2)
        {
            tracing::warn!(%error, "failed to remove old records");
        }
        Ok(())
    }

    /// Runs on its own thread until the inbox is dropped. If it stops for another reason, the
    /// receiver gets the error.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn run(
        mut self,
        clock: Arc<dyn Clock>,
        network: Arc<dyn Network>,
    ) -> io::Result<(WitnessInbox, oneshot::Receiver<io::Error>)> {
        let (inbox, frames) = mpsc::sync_channel(WAITING);
        let (report_failure, failed) = oneshot::channel();

        let work = move || {
            while let Ok(first) = frames.recv() {
                let waiting = frames.try_iter().take(TOGETHER);
                match self.handle_input(clock.now(), iter::once(first).chain(waiting)) {
                    Ok(answers) => {
                        for (to, frame) in answers {
                            network.send(to, frame);
                        }
                    }
                    Err(error) => {
                        // The receiver is gone only during shutdown.
                        let _ = report_failure.send(error);
                        return;
                    }
                }
            }
        };

        thread::Builder::new().name("knarr-witness".into()).spawn(work)?;
        Ok((WitnessInbox(inbox), failed))
    }
}

impl WitnessInbox {
    /// Queues a frame from another member, or drops it if the queue is full.
    pub fn deliver(&self, from: MemberId, frame: Bytes) {
        if let Err(TrySendError::Full(_)) = self.0.try_send((from, frame)) {
            tracing::debug!("queue is full; dropping a frame from member {from:x}");
        }
    }
}

fn encode(state: &WitnessState) -> Vec<u8> {
    let WitnessState { term, vote, last } = *state;
    let mut out = Output::default();
    out.numbers(&[term.0, u64::from(vote.is_some()), vote.unwrap_or(0)]).position(last);
    out.0
}

fn decode(bytes: Bytes) -> Option<WitnessState> {
    let mut input = Input(bytes);
    let term = Term(input.number()?);
    let has_vote = input.flag()?;
    let vote = input.number()?;
    let state = WitnessState { term, vote: has_vote.then_some(vote), last: input.position()? };
    input.finish(state)
}

#[cfg(test)]
mod tests {
    use knarr_raft_core::{Body, Campaign, Message, Position};

    use super::*;
    use crate::sim::SimDisk;

    const OWN: Identity = Identity { cluster: 7, member: 3 };
    /// A time at which every earlier leader lease has expired.
    const LATER: u64 = 1000;

    fn open(disk: &SimDisk) -> WitnessStore {
        WitnessStore::open(Arc::new(disk.clone()), OWN, 100, 0).expect("the disk is well")
    }

    fn position(term: u64, index: u64) -> Position {
        Position { term: Term(term), index }
    }

    /// The witness's response to a member's message in a term.
    fn answer(witness: &mut WitnessStore, from: MemberId, term: u64, body: Body) -> Option<Body> {
        let message = Message { from, to: OWN.member, term: Term(term), body };
        let frame = Frame::Raft(message).encode();
        let mut answers = witness.handle_input(LATER, [(from, frame)]).expect("the disk is well");
        match Frame::decode(answers.pop()?.1)? {
            Frame::Raft(answer) => Some(answer.body),
            _ => None,
        }
    }

    fn candidate(last: Position) -> Body {
        Body::RequestVote { campaign: Campaign::Vote, last, transfer: None }
    }

    fn vote(granted: bool) -> Option<Body> {
        Some(Body::Vote { campaign: Campaign::Vote, granted })
    }

    #[test]
    fn witness_vote_survives_a_crash() {
        let disk = SimDisk::default();
        let mut witness = open(&disk);
        assert_eq!(answer(&mut witness, 1, 5, candidate(position(1, 1))), vote(true));
        drop(witness);
        disk.crash(1);
        let mut witness = open(&disk);
        assert_eq!(answer(&mut witness, 2, 5, candidate(position(9, 9))), vote(false));
        assert_eq!(answer(&mut witness, 1, 5, candidate(position(1, 1))), vote(true));
    }

    #[test]
    fn witness_with_a_full_disk_neither_votes_nor_acknowledges() {
        let disk = SimDisk::default();
        let mut witness = open(&disk);

        // Fill the space that the log has preallocated.
        let mut index = 0;
        disk.set_capacity(disk.used());
        let mut advance = |witness: &mut WitnessStore| {
            index += 1;
            answer(witness, 1, 1, Body::Advance { last: position(1, index) })
        };

        let is_refused = (0..20_000).any(|_| advance(&mut witness).is_none());
        assert!(is_refused, "it promises without room");
        let promised = witness.state();
        assert_eq!(answer(&mut witness, 2, 2, candidate(position(1, u64::MAX))), None);
        assert_eq!(open(&disk).state(), promised);

        disk.set_capacity(u64::MAX);
        assert!(advance(&mut witness).is_some(), "it goes on once there is room");
    }

    #[test]
    fn witness_log_size_is_bounded() {
        let disk = SimDisk::default();
        let mut witness = open(&disk);
        for index in 1..30_000 {
            let advanced = answer(&mut witness, 1, 1, Body::Advance { last: position(1, index) });
            assert_eq!(advanced, Some(Body::Matched { index }));
        }
        assert!(disk.used() <= 2 * SEGMENT, "{} bytes", disk.used());
        assert_eq!(open(&disk).state().last, position(1, 29_999));
    }
}
