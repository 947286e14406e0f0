//! The transactions that replace a table: one, or several if it exceeds the socket buffer.
//!
//! Invariant: of a table that enforces policies and its copy, exactly one has base chains, and that
//! one is complete. It is removed in the transaction that adds the other's base chains. So a load
//! may be interrupted any number of times.

use knarr_kube_proxy_core::Delta;
use knarr_kube_proxy_core::sets::TableKind;
use rustix::io::Errno;

use super::{Batch, INET, NEW_ELEMENTS, SUBSYSTEM};
use crate::nfnetlink::{F_CREATE, Messages, NetfilterError, Socket};
use crate::ruleset;

/// The size of a part of a split transaction. With one more message, it fits the socket buffer that
/// the default `net.core.wmem_max` allows.
const MAX_PART: usize = 256 << 10;

/// The replacement of a table's whole content.
pub(super) struct Replacement<'a> {
    pub(super) kind: TableKind,
    /// The table's `NFTA_TABLE_FLAGS`.
    pub(super) flags: u32,
    pub(super) name: &'a str,
    /// The names of its copies; none if it enforces no policies.
    pub(super) copies: &'a [String],
    pub(super) everything: &'a Delta,
}

impl Replacement<'_> {
    /// Loads it, in parts if it is too large.
    pub(super) fn load(&self, socket: &mut Socket) -> Result<(), NetfilterError> {
        match socket.exchange(&self.whole(), |_| {}) {
            Err(NetfilterError::Socket(Errno::MSGSIZE)) => {}
            result => return result,
        }
        self.parts(socket)?.iter().try_for_each(|part| socket.exchange(part, |_| {}))
    }

    /// As one transaction.
    fn whole(&self) -> Messages {
        Batch::of(self.name, |batch| {
            self.copies.iter().for_each(|copy| batch.remove_table(copy));
            self.create_empty(batch);
            batch.delta(self.everything);
        })
    }

    /// As transactions that each fit the socket buffer, for the kernel's current state.
    fn parts(&self, socket: &mut Socket) -> Result<Vec<Messages>, NetfilterError> {
        let Some(copy) = self.copies.first() else {
            return Ok(self.whole().split_batch(SUBSYSTEM, MAX_PART));
        };

        let chains = ruleset::chains(socket, INET)?;
        let is_in_force =
            chains.iter().any(|chain| chain.table == self.name && chain.hook.is_some());

        // Otherwise the copy of an interrupted load may be the only table in force.
        let mut parts = if is_in_force { self.take_over(copy) } else { Vec::new() };
        parts.extend(self.take_over(self.name));
        Ok(parts)
    }

    /// Fills `table` while no packet reaches it, and then puts it in the place of the others.
    fn take_over(&self, table: &str) -> Vec<Messages> {
        let chains = &self.everything.chains;
        let content = Batch::of(table, |batch| {
            self.create_empty(batch);
            chains.iter().filter(|chain| chain.base.is_none()).for_each(|chain| batch.chain(chain));
            batch.elements(NEW_ELEMENTS, F_CREATE, &self.everything.add);
        });

        let switch = Batch::of(table, |batch| {
            let names = self.copies.iter().map(String::as_str).chain([self.name]);
            names.filter(|name| *name != table).for_each(|name| batch.remove_table(name));
            chains.iter().filter(|chain| chain.base.is_some()).for_each(|chain| batch.chain(chain));
        });

        let mut parts = content.split_batch(SUBSYSTEM, MAX_PART);
        parts.push(switch);
        parts
    }

    fn create_empty(&self, batch: &mut Batch<'_>) {
        batch.remove_table(batch.table);
        batch.create_table(self.flags);
        self.kind.sets().for_each(|set| batch.set(set));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::Ipv4Addr;

    use knarr_host_network_core::drift::TableSummary;
    use knarr_kube_proxy_core::Family;
    use knarr_kube_proxy_core::nft::{Bytes, ElementKey, Field, Value};
    use knarr_network_policy_core::Policies;

    use super::*;

    /// The chains of the policy table, and more addresses than fit one part.
    fn large_table() -> Delta {
        let mut sets = TableKind::Policies.sets();
        let set = sets.find(|set| set.schema().key == [Field::Address(Family::V4)]).unwrap();
        let element = |number: u32| {
            let key = Bytes::default().address(&Ipv4Addr::from(10 << 24 | number).into());
            (ElementKey { set, key }, Value::Member)
        };
        Delta { add: (0..24_000).map(element).collect(), ..Policies::default().everything() }
    }

    /// The contents of the tables that packets pass through.
    fn in_force(socket: &mut Socket) -> Vec<Option<TableSummary>> {
        let chains = ruleset::chains(socket, INET).unwrap();
        let hooked = chains.into_iter().filter(|chain| chain.hook.is_some());
        let tables: BTreeSet<String> = hooked.map(|chain| chain.table).collect();
        let summary =
            |table: &String| ruleset::summary(socket, table, TableKind::Policies).unwrap();
        tables.iter().map(summary).collect()
    }

    #[test]
    fn complete_policy_table_is_in_force_however_loads_are_interrupted() {
        let in_own_namespace = || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("this needs root");
            let socket = &mut Socket::open().unwrap();
            let everything = &large_table();
            let copies = &["copy1".to_owned(), "copy2".to_owned()];
            let replacement = Replacement {
                kind: TableKind::Policies,
                flags: 0,
                name: "main",
                copies,
                everything,
            };
            let mut complete = TableSummary::default();
            complete.apply(everything);

            // Each load ends after this many parts. A table takes three.
            socket.exchange(&replacement.whole(), |_| {}).unwrap();
            for count in [5, 1, 2, 3, 1, 2, 4, 1, usize::MAX] {
                for part in replacement.parts(socket).unwrap().iter().take(count) {
                    socket.exchange(part, |_| {}).unwrap();
                    assert_eq!(in_force(socket), [Some(complete.clone())], "{count}");
                }
            }

            let chains = ruleset::chains(socket, INET).unwrap();
            assert!(chains.iter().all(|chain| chain.table == "main"));
        };
        std::thread::scope(|scope| scope.spawn(in_own_namespace).join().unwrap());
    }
}
