//! Resolves the jumps of a ruleset, which leaves one list in which the first match decides.

use alloc::string::String;
use alloc::vec::Vec;

use super::firewall::{Entry, Verdict};
use super::ranges::Region;
use super::ruleset::{Action, LinkPattern, Rule, Ruleset};

/// The most entries of a list. Each conditional return repeats the rules after its jump.
const MAX_ENTRIES: usize = 10_000;
/// The length of a list up to which each entry names its own rule.
const MAX_SEPARATE: usize = 500;
/// The most rules that are visited for a list.
const MAX_STEPS: usize = 1_000_000;
/// The most nested calls of [`Walk::rules`]. nftables allows 16 nested jumps.
const MAX_DEPTH: usize = 128;

#[derive(Debug, thiserror::Error)]
#[error("they expand to more than {MAX_ENTRIES} rules")]
pub(super) struct TooLarge;

/// The rules that are left in a chain, and where its caller continues.
#[derive(Clone, Copy)]
struct Frame<'a> {
    chain: &'a str,
    rules: &'a [Rule],
    /// Whether an unknown condition led here. Then its rules can block, but not accept.
    is_assumed: bool,
    caller: Option<&'a Frame<'a>>,
}

/// Whether the entries so far decide every connection of a region.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Decided,
    FallsThrough,
}

struct Walk<'a> {
    ruleset: &'a Ruleset,
    link: &'a LinkPattern,
    entries: Vec<Entry>,
    steps: usize,
}

/// The entries for connections that arrive on `link`. Connections that none matches are accepted.
pub(super) fn flatten(ruleset: &Ruleset, link: &LinkPattern) -> Result<Vec<Entry>, TooLarge> {
    let rules = rules_of(ruleset, &ruleset.base);
    let base = Frame { chain: &ruleset.base, rules, is_assumed: false, caller: None };

    let mut walk = Walk { ruleset, link, entries: Vec::new(), steps: 0 };
    walk.finish(Some(&base), &Region::default(), 0)?;
    Ok(walk.entries)
}

fn rules_of<'a>(ruleset: &'a Ruleset, chain: &str) -> &'a [Rule] {
    ruleset.chains.get(chain).map_or(&[], Vec::as_slice)
}

impl Walk<'_> {
    /// Follows a region through the rest of each calling chain, and then to the policy.
    fn finish(
        &mut self,
        mut frame: Option<&Frame<'_>>,
        region: &Region,
        depth: usize,
    ) -> Result<(), TooLarge> {
        while let Some(current) = frame {
            if self.rules(*current, region, depth)? == Outcome::Decided {
                return Ok(());
            }
            frame = current.caller;
        }

        let ruleset = self.ruleset;
        let verdict = if ruleset.drops_by_default { Verdict::Drop } else { Verdict::Accept };
        self.entries.push(Entry::new(region.clone(), verdict, &ruleset.base, String::new()));
        Ok(())
    }

    /// In a long list, merges the rules that differ only in their clients. Strangers decide how
    /// many bans a program such as fail2ban adds.
    fn push(&mut self, entry: Entry) {
        let is_long = self.entries.len() > MAX_SEPARATE;
        let last = self.entries.last_mut().filter(|last| {
            let [one, two] = [&**last, &entry].map(|it| {
                (it.verdict, it.is_assumed, &it.chain, &it.region.ports, &it.region.destinations)
            });
            is_long && one == two
        });

        if let Some(last) = last
            && let (Some(sources), Some(more)) = (&mut last.region.sources, &entry.region.sources)
        {
            *sources = sources.iter().chain(more.iter()).collect();
            last.rule = "(one of many that differ in their source)".into();
        } else {
            self.entries.push(entry);
        }
    }

    /// Follows a region through the rules of one chain.
    fn rules(&mut self, frame: Frame<'_>, all: &Region, depth: usize) -> Result<Outcome, TooLarge> {
        for (index, rule) in frame.rules.iter().enumerate() {
            self.steps += 1;
            if self.steps > MAX_STEPS || self.entries.len() > MAX_ENTRIES || depth > MAX_DEPTH {
                return Err(TooLarge);
            }

            let matched = all.intersection(&rule.region).filter(|_| rule.applies_to(self.link));
            let Some(region) = matched else { continue };
            let is_assumed = frame.is_assumed || rule.has_unknown_condition;
            let rest = Frame { rules: &frame.rules[index + 1..], ..frame };

            let outcome = match &rule.action {
                Action::Decide(Verdict::Accept) | Action::Return if rule.has_unknown_condition => {
                    continue;
                }
                // If the unknown jump was not taken, the rules after it decide.
                Action::Decide(Verdict::Accept) if is_assumed => {
                    let mut callers = core::iter::successors(frame.caller, |it| it.caller);
                    self.finish(callers.find(|it| !it.is_assumed), &region, depth + 1)?;
                    Outcome::Decided
                }
                Action::Decide(verdict) => {
                    let entry =
                        Entry::new(region.clone(), *verdict, frame.chain, rule.text.clone());
                    self.push(Entry { is_assumed, ..entry });
                    Outcome::Decided
                }
                Action::Return => Outcome::FallsThrough,
                Action::Jump(chain) | Action::Goto(chain) => {
                    let is_goto =
                        matches!(rule.action, Action::Goto(_)) && !rule.has_unknown_condition;
                    let caller = if is_goto { frame.caller } else { Some(&rest) };
                    let rules = rules_of(self.ruleset, chain);

                    let target = Frame { chain, rules, is_assumed, caller };
                    match self.rules(target, &region, depth + 1)? {
                        Outcome::FallsThrough if !is_goto => continue,
                        outcome => outcome,
                    }
                }
            };

            if region == *all {
                return Ok(outcome);
            }
            // Only a part leaves the chain. Deciding that part now hides it from the later rules.
            if outcome == Outcome::FallsThrough {
                self.finish(frame.caller, &region, depth + 1)?;
            }
        }
        Ok(Outcome::FallsThrough)
    }
}
