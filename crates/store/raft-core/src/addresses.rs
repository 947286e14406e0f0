//! Selects the addresses to dial for a member whose address may have changed.
//!
//! The group records each member's address in its state, and changing that record needs a quorum,
//! which may need the member that has moved. So other addresses are tried after the recorded ones.
//! A wrong one does no harm: a connection names the member that it is for.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::term::MemberId;

/// Alternative addresses of members, in addition to the recorded ones.
#[derive(Clone, Debug)]
pub struct AddressBook<A> {
    announced: BTreeMap<MemberId, Vec<A>>,
    configured: BTreeMap<MemberId, Vec<A>>,
}

impl<A> Default for AddressBook<A> {
    fn default() -> Self {
        Self { announced: BTreeMap::new(), configured: BTreeMap::new() }
    }
}

impl<A: Clone + PartialEq> AddressBook<A> {
    /// Records the addresses that a connected member advertises.
    pub fn announce(&mut self, member: MemberId, addresses: Vec<A>) {
        self.announced.insert(member, addresses);
    }

    /// Forgets the advertised addresses when a member disconnects.
    pub fn withdraw(&mut self, member: MemberId) {
        self.announced.remove(&member);
    }

    /// Sets the addresses configured by the operator: the only way for members that have all moved
    /// to find each other.
    pub fn configure(&mut self, configured: BTreeMap<MemberId, Vec<A>>) {
        self.configured = configured;
    }

    /// The addresses to try, in order.
    pub fn candidates(&self, member: MemberId, recorded: &[A]) -> Vec<A> {
        let mut candidates = recorded.to_vec();
        let hints = [&self.announced, &self.configured].map(|hints| hints.get(&member));
        for address in hints.into_iter().flatten().flatten() {
            if !candidates.contains(address) {
                candidates.push(address.clone());
            }
        }
        candidates
    }
}
