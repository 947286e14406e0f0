//! The rules of one hostname, indexed by path.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use crate::access::{Access, Denial, Guard};
use crate::clients::ClientTls;
use crate::owners::Claimant;
use crate::path::backend_readings;
use crate::rule::{Entry, PathMatch, RequestHead, Rule};
use crate::steps::Steps;

/// How a hostname is served at a port.
#[derive(Clone, Debug)]
pub(crate) struct Terms<C> {
    /// The hostname of the Gateway's listener; none for an Ingress, whose wildcards stand for one
    /// label only.
    pub(crate) listener: Option<Box<str>>,
    /// Who serves the name over TLS.
    pub(crate) certificate: Option<C>,
    /// Whose certificates clients have to have.
    pub(crate) clients: Option<Arc<ClientTls>>,
    /// Whether endpoints get the TLS connection as it is.
    pub(crate) is_passthrough: bool,
    /// Where whole connections go.
    pub(crate) stream: Option<Arc<Rule>>,
}

/// The rules of a hostname.
#[derive(Debug)]
pub(crate) struct HostTable<C> {
    pub(crate) terms: Terms<C>,
    /// Whose they are.
    pub(crate) claimant: Claimant,
    exact: BTreeMap<Box<str>, Vec<Arc<Entry>>>,
    /// Without slashes at the end.
    prefixes: BTreeMap<Box<str>, Vec<Arc<Entry>>>,
    regexes: Vec<Arc<Entry>>,
    /// The length of the longest prefix: no longer part of a path is looked up.
    longest: usize,
    /// The entries that have a guard.
    guarded: Vec<Arc<Entry>>,
    /// Whether any rule denies some clients.
    pub(crate) is_restricted: bool,
}

impl<C> HostTable<C> {
    pub(crate) fn new(
        entries: impl Iterator<Item = Arc<Entry>>,
        terms: Terms<C>,
        claimant: Claimant,
    ) -> Self {
        let (exact, prefixes, regexes, longest, guarded, is_restricted) = Default::default();
        let mut table =
            Self { terms, claimant, exact, prefixes, regexes, longest, guarded, is_restricted };
        let mut uses_regex = false;
        for entry in entries {
            uses_regex |= entry.asks_for_regex;
            table.is_restricted |= entry.rule.access != Access::Open;
            table.guarded.extend(entry.guard.is_some().then(|| entry.clone()));
            let bucket = match &entry.path {
                PathMatch::Exact(path) => table.exact.entry(path.clone()).or_default(),
                PathMatch::Prefix(path) => {
                    table.longest = table.longest.max(path.len());
                    table.prefixes.entry(path.clone()).or_default()
                }
                PathMatch::Regex(_) => &mut table.regexes,
            };
            bucket.push(entry);
        }
        let applies = |guard: &Guard| uses_regex || !guard.needs_regex;
        table.guarded.retain(|entry| entry.guard.as_ref().is_some_and(applies));
        let buckets = table.exact.values_mut().chain(table.prefixes.values_mut());
        buckets.for_each(|bucket| bucket.sort_by(|one, other| one.rank.cmp(&other.rank)));
        // The longest expression first, for want of a better measure.
        let length = |entry: &Entry| match &entry.path {
            PathMatch::Regex(regex) => regex.length,
            PathMatch::Exact(path) | PathMatch::Prefix(path) => path.len(),
        };
        table.regexes.sort_by(|one, other| {
            length(other).cmp(&length(one)).then_with(|| one.rank.cmp(&other.rank))
        });
        table
    }

    /// The rule that a request is for, and how much of its path the rule's prefix is. It counts
    /// only where steps are left.
    pub(crate) fn find(
        &self,
        head: &RequestHead<'_>,
        steps: &Steps,
    ) -> Result<Option<(&Arc<Rule>, usize)>, Denial> {
        for path in self.is_restricted.then(|| backend_readings(head.path)).iter().flatten() {
            let header = &|name: &str| (head.header)(name);
            let RequestHead { client, host, query, method, .. } = *head;
            self.allowed_match(&RequestHead { client, host, path, query, method, header }, steps)?;
        }
        self.allowed_match(head, steps)
    }

    fn allowed_match(
        &self,
        head: &RequestHead<'_>,
        steps: &Steps,
    ) -> Result<Option<(&Arc<Rule>, usize)>, Denial> {
        let found = self.best_match(head, steps);
        for entry in &self.guarded {
            let Some(guard) = &entry.guard else { continue };
            if found.is_none_or(|(_, length)| length < guard.length) && guard.covers(head.path) {
                entry.rule.access.check(head.client)?;
            }
        }
        found.map_or(Ok(()), |(rule, _)| rule.access.check(head.client))?;
        Ok(found)
    }

    fn best_match(&self, head: &RequestHead<'_>, steps: &Steps) -> Option<(&Arc<Rule>, usize)> {
        let fits = |entries: &'_ [Arc<Entry>]| -> Option<usize> {
            entries.iter().position(|entry| entry.conditions.fit(head, steps))
        };
        if let Some(entries) = self.exact.get(head.path)
            && let Some(at) = fits(entries)
        {
            return Some((&entries[at].rule, head.path.len()));
        }
        let regex = self.regexes.iter().find(|entry| {
            let PathMatch::Regex(regex) = &entry.path else { return false };
            regex.fits(head.path, steps) && entry.conditions.fit(head, steps)
        });
        if let Some(entry) = regex {
            return Some((&entry.rule, 0));
        }
        for end in boundaries(head.path).filter(|end| *end <= self.longest) {
            if let Some(entries) = self.prefixes.get(&head.path[..end])
                && let Some(at) = fits(entries)
            {
                return Some((&entries[at].rule, end));
            }
        }
        None
    }
}

/// Where elements of a path end, the last one first; at last 0, where the root ends.
fn boundaries(path: &str) -> impl Iterator<Item = usize> {
    let slashes = path.bytes().enumerate().rev().filter(|(_, byte)| *byte == b'/');
    core::iter::once(path.len()).chain(slashes.map(|(at, _)| at))
}
