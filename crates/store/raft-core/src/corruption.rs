//! The corruption check: members hash their state at the same log position and compare the results.
//!
//! Every member draws its own conclusions from the reports that it has received, so a corrupt
//! leader cannot accuse healthy followers. Only voters with data count towards a majority: a
//! learner is a copy of one of them, and would repeat its damage.

use alloc::collections::BTreeMap;

use crate::membership::{Members, data_voters};
use crate::term::{MemberId, Position};

/// How many checks are remembered, for members whose reports arrive late.
const ROUNDS: usize = 4;

/// A member's state hash after one log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashReport {
    /// The entry that started the check.
    pub position: Position,
    /// The member's revision at that entry.
    pub revision: u64,
    /// The hash of its state.
    pub hash: [u8; 32],
}

/// The result of a failed corruption check for a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alarm {
    /// Its state differs from another member's, and no majority decides. It keeps serving.
    Mismatch,
    /// A majority agrees on another state. It serves no clients until it agrees with a majority.
    Corrupt,
}

/// A member's results from the corruption checks so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckStatus {
    /// The members whose state differs from others'.
    pub alarms: BTreeMap<MemberId, Alarm>,
    /// Its revision at its last check, and how many members had the same state, itself included.
    pub last_check: Option<(u64, usize)>,
}

/// The reports that one member has received, and the alarms that follow from them.
#[derive(Clone, Debug)]
pub struct CorruptionCheck {
    local_id: MemberId,
    rounds: BTreeMap<Position, BTreeMap<MemberId, HashReport>>,
    alarms: BTreeMap<MemberId, Alarm>,
    /// The members at the last evaluation. The rounds may hold reports of removed ones.
    members: Members,
}

impl CorruptionCheck {
    /// Starts without reports. `alarm` is this member's own alarm from before its restart.
    pub fn new(local_id: MemberId, alarm: Option<Alarm>) -> Self {
        let alarms = alarm.map(|alarm| (local_id, alarm)).into_iter().collect();
        Self { local_id, rounds: BTreeMap::new(), alarms, members: Members::new() }
    }

    /// Records a report; [`CorruptionCheck::evaluate`] draws the conclusions.
    pub fn record(&mut self, from: MemberId, report: HashReport) {
        self.rounds.entry(report.position).or_default().insert(from, report);
        if self.rounds.len() > ROUNDS {
            self.rounds.pop_first();
        }
    }

    /// Updates the alarms for the current members.
    pub fn evaluate(&mut self, members: &Members) {
        self.members.clone_from(members);
        self.alarms.retain(|id, _| *id == self.local_id || members.contains_key(id));
        for round in self.rounds.values() {
            evaluate_round(round, members, &mut self.alarms);
        }
        // The only voter is its own majority, as after a promotion.
        let mut voters = data_voters(members);
        if let (Some(only), None) = (voters.next(), voters.next()) {
            self.alarms.remove(&only);
        }
    }

    /// The members that have an alarm.
    pub fn alarms(&self) -> &BTreeMap<MemberId, Alarm> {
        &self.alarms
    }

    /// The alarms, and the result of the last check.
    pub fn status(&self) -> CheckStatus {
        let last_check = self.latest().map(|(report, agreeing)| (report.revision, agreeing));
        CheckStatus { alarms: self.alarms.clone(), last_check }
    }

    /// This member's newest report, and how many members have the same hash, itself included.
    pub fn latest(&self) -> Option<(HashReport, usize)> {
        self.rounds.values().rev().find_map(|round| {
            let local_report = *round.get(&self.local_id)?;
            let is_member = |id: &MemberId| *id == self.local_id || self.members.contains_key(id);
            let agreeing =
                round.iter().filter(|(id, it)| is_member(id) && it.hash == local_report.hash);
            Some((local_report, agreeing.count()))
        })
    }
}

fn evaluate_round(
    round: &BTreeMap<MemberId, HashReport>,
    members: &Members,
    alarms: &mut BTreeMap<MemberId, Alarm>,
) {
    let reports = || round.iter().filter(|(id, _)| members.contains_key(id));
    let voter_hashes = || data_voters(members).filter_map(|id| Some(round.get(&id)?.hash));
    let quorum = data_voters(members).count() / 2 + 1;
    let majority_hash =
        voter_hashes().find(|hash| voter_hashes().filter(|other| other == hash).count() >= quorum);

    for (id, report) in reports() {
        if majority_hash == Some(report.hash) {
            alarms.remove(id);
        } else if majority_hash.is_some() {
            alarms.insert(*id, Alarm::Corrupt);
        } else {
            // Without a majority, it is unknown which side of a disagreement is corrupt.
            let is_trusted = |id: &MemberId| alarms.get(id) != Some(&Alarm::Corrupt);
            let is_contradicted =
                reports().any(|(other, theirs)| is_trusted(other) && theirs.hash != report.hash);
            if is_trusted(id) && is_contradicted {
                alarms.insert(*id, Alarm::Mismatch);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::String;

    use super::*;
    use crate::membership::{Member, Role};
    use crate::term::Term;

    /// `roles` has a letter for each member, and each round a letter for each member's hash, or `-`
    /// for no report. `expected` has `C` for corrupt, `M` for a mismatch, and `.` for no alarm.
    #[track_caller]
    fn check(roles: &str, rounds: &[&str], expected: &str) {
        let member = |letter| match letter {
            'v' => Member { role: Role::Voter, priority: 0 },
            'w' => Member { role: Role::Witness, priority: 0 },
            _ => Member { role: Role::Learner, priority: 0 },
        };
        let members: Members = (1..).zip(roles.chars().map(member)).collect();

        let mut check = CorruptionCheck::new(1, None);
        for (index, round) in (1..).zip(rounds) {
            for (id, hash) in (1..).zip(round.bytes()).filter(|(_, hash)| *hash != b'-') {
                let position = Position { term: Term(1), index };
                check.record(id, HashReport { position, revision: 1, hash: [hash; 32] });
                check.evaluate(&members);
            }
        }

        let letter = |id| match check.alarms().get(id) {
            None => '.',
            Some(Alarm::Mismatch) => 'M',
            Some(Alarm::Corrupt) => 'C',
        };
        assert_eq!(members.keys().map(letter).collect::<String>(), expected);
    }

    #[test]
    fn only_a_majority_declares_a_member_corrupt() {
        check("vvv", &["aaa"], "...");
        check("vvv", &["baa"], "C..");
        check("vvv", &["ab-"], "MM.");
        check("vvv", &["abc"], "MMM");
        check("vvvvv", &["aab--"], "MMM..");
        check("vvvvv", &["abaca"], ".C.C.");
    }

    #[test]
    fn witnesses_and_learners_do_not_vote_on_corruption() {
        check("vvw", &["ab-"], "MM.");
        check("vvwl", &["ab-a"], "MM.M");
        check("vvwl", &["aa-b"], "...C");
        check("vll", &["abb"], ".CC");
    }

    #[test]
    fn corruption_alarm_lasts_until_a_majority_agrees() {
        check("vvv", &["aab", "c-d", "e-f", "g--", "h--", "i--"], "..C");
        check("vvv", &["aab", "cc-"], "..C");
        check("vvv", &["aab", "c-c"], "...");
        check("vvw", &["ab-", "cc-"], "...");
    }

    #[test]
    fn replaced_member_does_not_count_as_agreeing() {
        let voter = Member { role: Role::Voter, priority: 0 };
        let position = Position { term: Term(1), index: 1 };
        let mut check = CorruptionCheck::new(1, None);
        for id in 1..=4 {
            check.record(id, HashReport { position, revision: 7, hash: [0; 32] });
        }

        check.evaluate(&Members::from([(1, voter), (2, voter), (4, voter)]));
        assert_eq!(check.status().last_check, Some((7, 3)));
    }
}
