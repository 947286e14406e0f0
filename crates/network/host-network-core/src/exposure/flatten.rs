//! Resolves the jumps of a ruleset, which leaves one list in which the first match decides.

use alloc::string::String;
use alloc::vec::Vec;

use super::firewall::{Entry, Verdict};
use super::ranges::Region;
use super::ruleset::{Action, LinkPattern, Rule, Ruleset};

/// The most entries of a list. Each conditional return repeats the rules after its jump.
const MAX_ENTRIES: usize = 10_000;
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
    /// Whether an unknown condition led here. Then only the rules that block count.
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
                Action::Decide(Verdict::Accept) | Action::Return if is_assumed => continue,
                Action::Decide(verdict) => {
                    let entry =
                        Entry::new(region.clone(), *verdict, frame.chain, rule.text.clone());
                    self.entries.push(Entry { is_assumed, ..entry });
                    Outcome::Decided
                }
                Action::Return => Outcome::FallsThrough,
                Action::Jump(chain) | Action::Goto(chain) => {
                    let is_goto = matches!(rule.action, Action::Goto(_)) && !is_assumed;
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
