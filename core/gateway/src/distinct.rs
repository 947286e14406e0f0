//! Listener conflicts: listeners must differ by port, or by hostname within one protocol.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::facts::ListenerSpec;
use crate::listeners::spoken;
use crate::router::Protocol;

/// Listeners that may be compared with one more, however many they are.
#[derive(Default)]
pub(crate) struct Listeners<'a>(BTreeMap<Place, BTreeMap<Wanted<'a>, usize>>);

/// A port, and whether it is for datagrams.
type Place = (u16, bool);
/// What a listener speaks, and for which hosts.
type Wanted<'a> = (Protocol, &'a str);

impl<'a> Listeners<'a> {
    /// A port, where datagrams disturb nobody else, and what is asked for there. None where the
    /// gateway does not know the protocol.
    fn place(spec: &ListenerSpec) -> Option<(Place, Wanted<'_>)> {
        let protocol = spoken(spec)?.protocol;
        let host = spec.hostname.as_deref().unwrap_or_default();
        let host = host.strip_prefix('*').unwrap_or(host);
        Some(((spec.port, protocol == Protocol::Udp), (protocol, host)))
    }

    fn insert(&mut self, spec: &'a ListenerSpec) {
        if let Some((port, wanted)) = Self::place(spec) {
            *self.0.entry(port).or_default().entry(wanted).or_default() += 1;
        }
    }

    /// Adds those of an object that comes next. What it asks for in vain is in nobody's way.
    pub(crate) fn add(&mut self, specs: &'a [ListenerSpec]) {
        let all = specs.iter().zip(self.conflicts(specs));
        all.filter(|(_, conflict)| conflict.is_none()).for_each(|(spec, _)| self.insert(spec));
    }

    /// Why listeners of an object that comes next cannot be told apart: from these, or from the
    /// object's others that can.
    pub(crate) fn conflicts(&self, specs: &[ListenerSpec]) -> Vec<Option<&'static str>> {
        let mut own = Listeners::default();
        let distinct = specs.iter().filter(|spec| self.conflict(spec, 0).is_none());
        distinct.for_each(|spec| own.insert(spec));
        let conflict = |spec| self.conflict(spec, 0).or_else(|| own.conflict(spec, 1));
        specs.iter().map(conflict).collect()
    }

    /// Why a listener cannot be told apart from these, of which so many are itself.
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
