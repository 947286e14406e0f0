//! Computes the rules that allow Pod traffic through an `iptables` host firewall.
//!
//! An accept in knarr's own table cannot override a drop in another, so the rules have to be in
//! the firewall's own chains. They go just before the chain's default verdict: explicit rules of
//! the administrator (`DOCKER-USER`, `ufw deny`) keep their effect. A chain that accepts by default
//! gets no rules.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_kube_proxy_core::PUBLISHED_CONNECTION;

/// A built-in chain of the table `filter`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterChain {
    /// Packets for the node: DNS, the API server, Pods on the host network.
    Input,
    /// Packets between Pods, and between Pods and other machines.
    Forward,
}

/// A rule that accepts knarr's packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accept {
    /// `-i`.
    FromPods,
    /// `-o`.
    ToPods,
    /// Connections to published ports, whose endpoint may be on another node. They have passed
    /// [the input rules](crate::exposure).
    Published,
}

/// A rule that a chain has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterRule {
    /// One of this instance's.
    Own(Accept),
    /// A rule that rejects or drops all remaining packets.
    CatchAll,
    /// Any other.
    Other,
}

/// A change of a chain. Positions count from 0 in the chain as it was read; applied in order,
/// none shifts a later one's position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterEdit {
    /// Delete the rule at this position.
    Delete(usize),
    /// Insert a rule before this position, which may be the chain's length.
    Insert(usize, Accept),
}

/// Whether knarr's rules belong in the firewall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// Present wherever the firewall would drop Pod traffic.
    Present,
    /// Removed from every chain.
    Absent,
}

impl Accept {
    const ALL: [Self; 3] = [Self::FromPods, Self::ToPods, Self::Published];

    /// The rule as `iptables` lists it. The names of the instance's links begin with `links`.
    pub fn arguments(self, links: &str) -> String {
        let mark = PUBLISHED_CONNECTION;
        match self {
            Self::FromPods => format!("-i {links}+ -j ACCEPT"),
            Self::ToPods => format!("-o {links}+ -j ACCEPT"),
            // Other programs set conntrack marks too, so that bit alone proves nothing.
            Self::Published => format!(
                "-m conntrack --ctstate DNAT -m connmark --mark {mark:#x}/{mark:#x} -j ACCEPT"
            ),
        }
    }
}

impl FilterRule {
    /// Identifies it as one of this instance's rules.
    pub fn managed_accept(self) -> Option<Accept> {
        if let Self::Own(accept) = self { Some(accept) } else { None }
    }

    /// Classifies an unconditional rule by its target. ufw logs the remaining packets as blocked,
    /// then rejects them or leaves them to the policy.
    pub fn unconditional(target: &str) -> Self {
        let ufw = target.starts_with("ufw") && target.contains("-after-logging-");
        if ufw || matches!(target, "DROP" | "REJECT") { Self::CatchAll } else { Self::Other }
    }
}

impl FilterChain {
    /// Both of them.
    pub const ALL: [Self; 2] = [Self::Input, Self::Forward];

    /// Its name in `iptables`.
    pub fn name(self) -> &'static str {
        if self == Self::Input { "INPUT" } else { "FORWARD" }
    }

    fn wanted(self) -> &'static [Accept] {
        match self {
            Self::Input => &[Accept::FromPods],
            Self::Forward => &Accept::ALL,
        }
    }

    /// The edits for a chain with these rules, whose policy is `DROP` if `drops`. Repeat until
    /// there are none.
    pub fn edits(self, rules: &[FilterRule], drops: bool, presence: Presence) -> Vec<FilterEdit> {
        let catch_all = rules.iter().position(|rule| *rule == FilterRule::CatchAll);
        // Managed rules belong before `end`. After a catch-all rule they would have no effect.
        let end = match presence {
            Presence::Present => catch_all.unwrap_or(rules.len()),
            Presence::Absent => 0,
        };

        let unwanted =
            (end..rules.len()).rev().filter(|index| rules[*index].managed_accept().is_some());
        let mut edits: Vec<FilterEdit> = unwanted.map(FilterEdit::Delete).collect();

        if presence == Presence::Present && (drops || catch_all.is_some()) {
            let is_missing = |accept: &&Accept| !rules[..end].contains(&FilterRule::Own(**accept));
            let mut missing = Vec::from_iter(self.wanted().iter().filter(is_missing));
            // It needs a kernel module. If that fails, the others must be in place already.
            if missing.len() > 1 {
                missing.retain(|accept| **accept != Accept::Published);
            }
            edits.extend(missing.into_iter().map(|accept| FilterEdit::Insert(end, *accept)));
        }
        edits
    }
}

/// Reads the output of `iptables -S CHAIN`: whether the policy is `DROP`, and the rules. The names
/// of this instance's links begin with `links`.
pub fn parse_iptables_chain(listing: &str, links: &str) -> (bool, Vec<FilterRule>) {
    let mut drops = false;
    let mut rules = Vec::new();

    for line in listing.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["-P", _, policy] => drops = policy == "DROP",
            ["-A", _, "-j", target, ..] => rules.push(FilterRule::unconditional(target)),
            ["-A", _, ref arguments @ ..] => {
                let own =
                    Accept::ALL.into_iter().find(|it| it.arguments(links) == arguments.join(" "));
                rules.push(own.map_or(FilterRule::Other, FilterRule::Own));
            }
            _ => {}
        }
    }

    (drops, rules)
}
