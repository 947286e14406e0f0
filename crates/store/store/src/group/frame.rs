//! The wire format of peer frames: Raft messages, and requests that only the leader can serve.

use bytes::Bytes;
use knarr_mvcc_core::LeaseId;
use knarr_raft_core::{
    Beat, Body, Campaign, EpochStart, HashReport, Loss, MemberId, MemberStatus, Membership,
    Message, Role, Snapshot, SnapshotPiece, Term,
};

use crate::group::ClusterStatus;
use crate::group::codec::{Input, Output};
use crate::group::waiting::{LeaderResponse, Proposal, Question};

/// A message between members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Frame {
    /// A Raft message.
    Raft(Message),
    /// Commands forwarded to the leader.
    Propose(Proposal),
    /// The commands with these tickets were not appended.
    Declined(Term, Vec<u64>),
    /// A request to the leader, with its ticket.
    Request(u64, Question),
    /// The leader's response.
    Response(u64, LeaderResponse),
    /// The sender's state hash. Since version 3.
    Hash(HashReport),
}

impl Frame {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Output::default();
        match self {
            Self::Raft(message) => {
                let Message { from, to, term, body } = message;
                put_body(out.numbers(&[0, *from, *to, term.0]), body);
            }
            Self::Propose(Proposal { term, session, done, commands }) => {
                out.numbers(&[1, term.0, *session, *done])
                    .list(commands, |out, command| _ = out.string(command));
            }
            Self::Declined(term, tickets) => {
                out.numbers(&[2, term.0]).list(tickets, |out, ticket| _ = out.numbers(&[*ticket]));
            }
            Self::Request(ticket, question) => put_question(out.numbers(&[3, *ticket]), question),
            Self::Response(ticket, response) => put_response(out.numbers(&[4, *ticket]), response),
            Self::Hash(HashReport { position, revision, hash }) => {
                out.numbers(&[5]).position(*position).numbers(&[*revision]).string(hash);
            }
        }
        out.0.into()
    }

    pub(super) fn decode(bytes: Bytes) -> Option<Self> {
        let mut input = Input(bytes);
        let frame = match input.number()? {
            0 => {
                let from = input.number()?;
                let to = input.number()?;
                let term = Term(input.number()?);
                Self::Raft(Message { from, to, term, body: take_body(&mut input)? })
            }
            1 => {
                let term = Term(input.number()?);
                let session = input.number()?;
                let done = input.number()?;
                let commands = input.list(Input::string)?;
                Self::Propose(Proposal { term, session, done, commands })
            }
            2 => Self::Declined(Term(input.number()?), input.list(Input::number)?),
            3 => Self::Request(input.number()?, take_question(&mut input)?),
            4 => Self::Response(input.number()?, take_response(&mut input)?),
            5 => Self::Hash(HashReport {
                position: input.position()?,
                revision: input.number()?,
                hash: input.string()?[..].try_into().ok()?,
            }),
            _ => return None,
        };
        input.finish(frame)
    }

    /// The sender, if the frame names one.
    pub(super) fn sender(&self) -> Option<MemberId> {
        match self {
            Self::Raft(message) => Some(message.from),
            _ => None,
        }
    }
}

fn put_question(out: &mut Output, question: &Question) {
    match question {
        Question::Lease { id, renew } => out.numbers(&[0, id.0 as u64, u64::from(*renew)]),
        Question::MoveLeader(to) => out.numbers(&[1, *to]),
        Question::Member(id, member) => {
            let members = member.iter().map(|member| (*id, *member)).collect();
            out.numbers(&[2, *id]).string(&Membership::new(members).encode())
        }
        Question::ClusterStatus(sets) => out.numbers(&[3]).list(sets, |out, set| {
            out.list(set, |out, id| _ = out.numbers(&[*id]));
        }),
    };
}

fn take_question(input: &mut Input) -> Option<Question> {
    Some(match input.number()? {
        0 => Question::Lease { id: LeaseId(input.number()? as i64), renew: input.flag()? },
        1 => Question::MoveLeader(input.number()?),
        2 => {
            let id = input.number()?;
            Question::Member(id, input.membership()?.members.remove(&id))
        }
        3 => Question::ClusterStatus(input.list(|input| input.list(Input::number))?),
        _ => return None,
    })
}

fn put_response(out: &mut Output, response: &LeaderResponse) {
    match response {
        LeaderResponse::Lease(None) => out.numbers(&[0]),
        LeaderResponse::Lease(Some((millis, granted))) => {
            out.numbers(&[1, *millis, *granted as u64])
        }
        LeaderResponse::Done => out.numbers(&[2]),
        LeaderResponse::Refused(reason) => out.numbers(&[3]).string(reason.as_bytes()),
        LeaderResponse::ClusterStatus(ClusterStatus { leader, commit, members, losses }) => out
            .numbers(&[4, *leader, *commit])
            .list(members, |out, member| {
                let MemberStatus { id, role, match_index, lag, is_late } = *member;
                out.numbers(&[id, role as u64, match_index]);
                out.numbers(&[u64::from(lag.is_some()), lag.unwrap_or(0)]);
                out.numbers(&[u64::from(is_late)]);
            })
            .list(losses, |out, loss| {
                out.numbers(&match loss {
                    Loss::None => [0, 0],
                    Loss::Availability => [1, 0],
                    Loss::Entries { after } => [2, *after],
                });
            }),
    };
}

fn take_response(input: &mut Input) -> Option<LeaderResponse> {
    Some(match input.number()? {
        0 => LeaderResponse::Lease(None),
        1 => LeaderResponse::Lease(Some((input.number()?, input.number()? as i64))),
        2 => LeaderResponse::Done,
        3 => LeaderResponse::Refused(String::from_utf8_lossy(&input.string()?).into_owned()),
        4 => LeaderResponse::ClusterStatus(ClusterStatus {
            leader: input.number()?,
            commit: input.number()?,
            members: input.list(take_status)?,
            losses: input.list(take_loss)?,
        }),
        _ => return None,
    })
}

fn take_status(input: &mut Input) -> Option<MemberStatus> {
    let id = input.number()?;
    let role = match input.number()? {
        0 => Role::Voter,
        1 => Role::Witness,
        2 => Role::Learner,
        _ => return None,
    };
    let match_index = input.number()?;
    let has_lag = input.flag()?;
    let lag = input.number()?;
    let lag = has_lag.then_some(lag);
    Some(MemberStatus { id, role, match_index, lag, is_late: input.flag()? })
}

fn take_loss(input: &mut Input) -> Option<Loss> {
    match (input.number()?, input.number()?) {
        (0, 0) => Some(Loss::None),
        (1, 0) => Some(Loss::Availability),
        (2, after) => Some(Loss::Entries { after }),
        _ => None,
    }
}

fn put_body(out: &mut Output, body: &Body) {
    match body {
        Body::RequestVote { campaign, last, transfer } => out
            .numbers(&[0, *campaign as u64])
            .position(*last)
            .numbers(&[u64::from(transfer.is_some()), transfer.unwrap_or(0)]),
        Body::Vote { campaign, granted } => {
            out.numbers(&[1, *campaign as u64, u64::from(*granted)])
        }
        Body::Append { prev, entries, commit } => out
            .numbers(&[2])
            .position(*prev)
            .numbers(&[*commit])
            .list(entries, |out, entry| _ = out.entry(entry)),
        Body::Advance { last } => out.numbers(&[3]).position(*last),
        Body::Matched { index } => out.numbers(&[4, *index]),
        Body::Rejected { index, hint } => out.numbers(&[5, *index]).position(*hint),
        Body::Heartbeat { beat, commit, leader_commit, epochs } => {
            put_beat(out.numbers(&[6]), *beat).numbers(&[*commit, *leader_commit]).list(
                epochs,
                |out, EpochStart { term, committed, last }| {
                    out.numbers(&[term.0, *committed]).position(*last);
                },
            )
        }
        Body::HeartbeatResponse { beat } => put_beat(out.numbers(&[7]), *beat),
        Body::Snapshot(SnapshotPiece { snapshot, offset, data, is_last }) => out
            .numbers(&[8])
            .snapshot(snapshot)
            .numbers(&[*offset, u64::from(*is_last)])
            .string(data),
        Body::SnapshotReceived { position, offset } => {
            out.numbers(&[9]).position(*position).numbers(&[*offset])
        }
        Body::TimeoutNow { transfers } => out.numbers(&[10, *transfers]),
        Body::ReadIndex { context } => out.numbers(&[11, *context]),
        Body::ReadIndexResponse { context, index } => out.numbers(&[12, *context, *index]),
    };
}

fn take_body(input: &mut Input) -> Option<Body> {
    Some(match input.number()? {
        0 => {
            let campaign = take_campaign(input)?;
            let last = input.position()?;
            let is_some = input.flag()?;
            let transfer = input.number()?;
            Body::RequestVote { campaign, last, transfer: is_some.then_some(transfer) }
        }
        1 => Body::Vote { campaign: take_campaign(input)?, granted: input.flag()? },
        2 => {
            let prev = input.position()?;
            let commit = input.number()?;
            Body::Append { prev, commit, entries: input.list(Input::entry)? }
        }
        3 => Body::Advance { last: input.position()? },
        4 => Body::Matched { index: input.number()? },
        5 => Body::Rejected { index: input.number()?, hint: input.position()? },
        6 => Body::Heartbeat {
            beat: take_beat(input)?,
            commit: input.number()?,
            leader_commit: input.number()?,
            epochs: input.list(|input| {
                let term = Term(input.number()?);
                let committed = input.number()?;
                Some(EpochStart { term, committed, last: input.position()? })
            })?,
        },
        7 => Body::HeartbeatResponse { beat: take_beat(input)? },
        8 => {
            let snapshot: Snapshot = input.snapshot()?;
            let offset = input.number()?;
            let is_last = input.flag()?;
            Body::Snapshot(SnapshotPiece { snapshot, offset, data: input.string()?, is_last })
        }
        9 => Body::SnapshotReceived { position: input.position()?, offset: input.number()? },
        10 => Body::TimeoutNow { transfers: input.number()? },
        11 => Body::ReadIndex { context: input.number()? },
        12 => Body::ReadIndexResponse { context: input.number()?, index: input.number()? },
        _ => return None,
    })
}

fn put_beat(out: &mut Output, beat: Beat) -> &mut Output {
    out.numbers(&[beat.round, beat.sent_at, beat.transfers])
}

fn take_beat(input: &mut Input) -> Option<Beat> {
    let round = input.number()?;
    let sent_at = input.number()?;
    Some(Beat { round, sent_at, transfers: input.number()? })
}

fn take_campaign(input: &mut Input) -> Option<Campaign> {
    match input.number()? {
        0 => Some(Campaign::PreVote),
        1 => Some(Campaign::Vote),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use knarr_raft_core::{Entry, Member, Payload, Position};

    use super::*;
    use knarr_random_core::Random;

    fn position(rng: &mut Random) -> Position {
        Position { term: Term(rng.below(9)), index: rng.draw() }
    }

    fn membership(rng: &mut Random) -> Membership {
        let roles = [Role::Voter, Role::Witness, Role::Learner];
        let member = |rng: &mut Random| {
            let role = roles[rng.below(3) as usize];
            (rng.draw(), Member { role, priority: rng.below(256) as u8 })
        };
        let outgoing = (0..rng.below(2)).map(|_| member(rng)).collect();
        Membership { outgoing, ..Membership::new((0..3).map(|_| member(rng)).collect()) }
    }

    fn bytes(rng: &mut Random) -> Bytes {
        (0..rng.below(40)).map(|_| rng.draw() as u8).collect::<Vec<u8>>().into()
    }

    fn entry(rng: &mut Random) -> Entry {
        let payload = match rng.one_in(4) {
            true => Payload::Membership(membership(rng)),
            false => Payload::Command(bytes(rng)),
        };
        Entry { position: position(rng), payload }
    }

    fn body(rng: &mut Random) -> Body {
        let beat = Beat { round: rng.draw(), sent_at: rng.draw(), transfers: rng.draw() };
        let campaign = [Campaign::PreVote, Campaign::Vote][rng.below(2) as usize];

        match rng.below(13) {
            0 => {
                let transfer = rng.one_in(2).then(|| rng.draw());
                Body::RequestVote { campaign, last: position(rng), transfer }
            }
            1 => Body::Vote { campaign, granted: rng.one_in(2) },
            2 => {
                let entries = (0..rng.below(4)).map(|_| entry(rng)).collect();
                Body::Append { prev: position(rng), entries, commit: rng.draw() }
            }
            3 => Body::Advance { last: position(rng) },
            4 => Body::Matched { index: rng.draw() },
            5 => Body::Rejected { index: rng.draw(), hint: position(rng) },
            6 => {
                let start = |rng: &mut Random| EpochStart {
                    term: Term(rng.draw()),
                    committed: rng.draw(),
                    last: position(rng),
                };
                let epochs = (0..rng.below(3)).map(|_| start(rng)).collect();
                let commit = rng.draw();
                let leader_commit = rng.draw();
                Body::Heartbeat { beat, commit, leader_commit, epochs }
            }
            7 => Body::HeartbeatResponse { beat },
            8 => {
                let snapshot = Snapshot { position: position(rng), membership: membership(rng) };
                let offset = rng.draw();
                let data = bytes(rng);
                let is_last = rng.one_in(2);
                Body::Snapshot(SnapshotPiece { snapshot, offset, data, is_last })
            }
            9 => Body::SnapshotReceived { position: position(rng), offset: rng.draw() },
            10 => Body::TimeoutNow { transfers: rng.draw() },
            11 => Body::ReadIndex { context: rng.draw() },
            _ => Body::ReadIndexResponse { context: rng.draw(), index: rng.draw() },
        }
    }

    fn standing(rng: &mut Random) -> ClusterStatus {
        let status = |rng: &mut Random| MemberStatus {
            id: rng.draw(),
            role: [Role::Voter, Role::Witness, Role::Learner][rng.below(3) as usize],
            match_index: rng.draw(),
            lag: rng.one_in(2).then(|| rng.draw()),
            is_late: rng.one_in(2),
        };
        let members = (0..rng.below(4)).map(|_| status(rng)).collect();
        let losses = vec![Loss::None, Loss::Availability, Loss::Entries { after: rng.draw() }];
        ClusterStatus { leader: rng.draw(), commit: rng.draw(), members, losses }
    }

    fn frame(rng: &mut Random) -> Frame {
        let id = LeaseId(rng.draw() as i64);
        match rng.below(13) {
            12 => {
                let position = position(rng);
                let hash = [rng.draw() as u8; 32];
                Frame::Hash(HashReport { position, revision: rng.draw(), hash })
            }
            10 => {
                let sets = vec![vec![rng.draw(), rng.draw()]; rng.below(3) as usize];
                Frame::Request(rng.draw(), Question::ClusterStatus(sets))
            }
            11 => Frame::Response(rng.draw(), LeaderResponse::ClusterStatus(standing(rng))),
            0 => {
                let commands = (0..3).map(|_| bytes(rng)).collect();
                let term = Term(rng.draw());
                let session = rng.draw();
                let done = rng.draw();
                Frame::Propose(Proposal { term, session, done, commands })
            }
            1 => Frame::Declined(Term(rng.draw()), (0..3).map(|_| rng.draw()).collect()),
            2 => Frame::Request(rng.draw(), Question::Lease { id, renew: rng.one_in(2) }),
            3 => {
                let member = membership(rng).members.pop_first();
                let id = member.as_ref().map_or(7, |(id, _)| *id);
                Frame::Request(rng.draw(), Question::Member(id, member.map(|(_, member)| member)))
            }
            4 => Frame::Request(rng.draw(), Question::MoveLeader(rng.draw())),
            5 => Frame::Response(
                rng.draw(),
                LeaderResponse::Lease(rng.one_in(2).then(|| (rng.draw(), 7))),
            ),
            6 if rng.one_in(2) => Frame::Response(rng.draw(), LeaderResponse::Done),
            6 => Frame::Response(rng.draw(), LeaderResponse::Refused("no".into())),
            _ => {
                let from = rng.draw();
                let to = rng.draw();
                let term = Term(rng.draw());
                Frame::Raft(Message { from, to, term, body: body(rng) })
            }
        }
    }

    /// Members of different builds exchange these bytes, and entries are stored in this form, so
    /// refactoring, such as reordering variants, must not change them.
    #[test]
    fn frame_encoding_matches_its_pinned_bytes() {
        let numbers = |frame: Frame| -> Vec<u64> {
            frame.encode().as_chunks().0.iter().map(|bytes| u64::from_le_bytes(*bytes)).collect()
        };
        let raft = |body| numbers(Frame::Raft(Message { from: 1, to: 2, term: Term(3), body }));

        let roles = [Role::Voter, Role::Witness, Role::Learner];
        let members = (7..).zip(roles.map(|role| Member { role, priority: 1 })).collect();
        let position = Position { term: Term(3), index: 5 };
        let entry = Entry { position, payload: Payload::Membership(Membership::new(members)) };
        let append = raft(Body::Append { prev: position, entries: vec![entry], commit: 4 });
        let membership = [3, 7, 256, 8, 257, 9, 258, 0, 0];
        assert_eq!(append, [&[0, 1, 2, 3, 2, 3, 5, 4, 1, 3, 5, 1, 72][..], &membership].concat());

        let vote = raft(Body::Vote { campaign: Campaign::Vote, granted: false });
        assert_eq!(vote, [0, 1, 2, 3, 1, 1, 0]);

        let report = HashReport { position, revision: 6, hash: [0; 32] };
        assert_eq!(numbers(Frame::Hash(report)), [5, 3, 5, 6, 32, 0, 0, 0, 0]);
    }

    #[test]
    fn frames_round_trip() {
        let mut rng = Random(1);
        for _ in 0..5000 {
            let frame = frame(&mut rng);
            assert_eq!(Frame::decode(frame.encode()), Some(frame));
        }
    }

    /// A truncated frame is rejected. A corrupt one may decode as another frame, but never costs
    /// more than its length.
    #[test]
    fn truncated_frames_are_rejected_and_corrupt_ones_do_not_panic() {
        let mut rng = Random(2);
        for _ in 0..5000 {
            let encoded = frame(&mut rng).encode();
            let cut = rng.below(encoded.len() as u64) as usize;
            assert_eq!(Frame::decode(encoded.slice(..cut)), None);
            let mut damaged = encoded.to_vec();
            damaged[cut] ^= 1 << rng.below(8);
            let _ = Frame::decode(damaged.into());
        }
    }
}
