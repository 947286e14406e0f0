//! Listener conflicts: listeners must differ by port, or by hostname within one protocol.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::facts::ListenerSpec;
use crate::listeners::supported_protocol;
use crate::router::Protocol;

/// An index of listeners for conflict checks, whose cost does not grow with their number.
#[derive(Default)]
pub(crate) struct Listeners<'a>(BTreeMap<Place, BTreeMap<ListenerClaim<'a>, usize>>);

/// A port, and whether it is UDP.
type Place = (u16, bool);
/// A listener's protocol and hostname.
type ListenerClaim<'a> = (Protocol, &'a str);

impl<'a> Listeners<'a> {
    /// A listener's port, protocol and hostname; `None` for an unknown protocol. UDP ports are
    /// separate from TCP ones.
    fn place(spec: &ListenerSpec) -> Option<(Place, ListenerClaim<'_>)> {
        let protocol = supported_protocol(spec)?.protocol;
        let host = spec.hostname.as_deref().unwrap_or_default();
        let host = host.strip_prefix('*').unwrap_or(host);
        Some(((spec.port, protocol == Protocol::Udp), (protocol, host)))
    }

    fn insert(&mut self, spec: &'a ListenerSpec) {
        if let Some((port, wanted)) = Self::place(spec) {
            *self.0.entry(port).or_default().entry(wanted).or_default() += 1;
        }
    }

    /// Adds the listeners of the next object, except the conflicting ones.
    pub(crate) fn add(&mut self, specs: &'a [ListenerSpec]) {
        for (spec, conflict) in specs.iter().zip(self.conflicts(specs)) {
            if conflict.is_none() {
                self.insert(spec);
            }
        }
    }

    /// For each listener of a new object, its conflict with an indexed or a sibling listener.
    pub(crate) fn conflicts(&self, specs: &[ListenerSpec]) -> Vec<Option<&'static str>> {
        let mut siblings = Listeners::default();
        let distinct = specs.iter().filter(|spec| self.conflict(spec, 0).is_none());
        distinct.for_each(|spec| siblings.insert(spec));

        let conflict = |spec| self.conflict(spec, 0).or_else(|| siblings.conflict(spec, 1));
        specs.iter().map(conflict).collect()
    }

    /// A listener's conflict with the indexed listeners. `itself` is how often it is in the index.
    fn conflict(&self, spec: &ListenerSpec, itself: usize) -> Option<&'static str> {
        let (port, wanted) = Self::place(spec)?;
        let there = self.0.get(&port)?;
        let mut ends = [there.first_key_value(), there.last_key_value()].into_iter().flatten();
        if ends.any(|((protocol, _), _)| *protocol != wanted.0) {
            return Some("ProtocolConflict");
        }
        there.get(&wanted).is_some_and(|count| *count > itself).then_some("HostnameConflict")
    }
}
