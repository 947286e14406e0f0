//! Notifies the owner of an nftables table when another program changes it, and reports the repair.
//! See [`knarr_host_network_core::drift`] for why there is no overhead while the table is
//! unchanged.

use std::sync::{Arc, Mutex};

use knarr_host_network_core::drift::{TableSummary, VerifiedGeneration};
use knarr_kube_proxy_core::Delta;
use knarr_kube_proxy_core::sets::TableKind;
use knarr_os::sync::lock;
use tokio::time::Instant;
use tracing::warn;

use crate::host::HostNetwork;
use crate::monitor::{Backoff, Delivery, Subscription};
use crate::nf_attributes::{NFTA_GEN_ID, NFTA_GEN_PROC_NAME, NFTA_TABLE_NAME};
use crate::nfnetlink::{NetfilterError, Socket};
use crate::nft::{INET, SUBSYSTEM};
use crate::ruleset::{self, number, text};

/// `NFT_MSG_NEWGEN`: the last notification of a transaction.
pub(crate) const NEW_GENERATION: u16 = SUBSYSTEM << 8 | 15;

/// A transaction by the table's owner.
#[derive(Clone, Copy)]
pub(crate) enum Transaction<'a> {
    Replace(&'a Delta),
    Change(&'a Delta),
    Remove,
}

/// The watch on one [`Table`](crate::Table); clones share it.
#[derive(Clone, Debug)]
pub struct TableWatch(Arc<Watch>);

#[derive(Debug)]
struct Watch {
    name: String,
    kind: TableKind,
    /// The netlink port of the owner's socket, which its notifications carry.
    own_port: u32,
    subscription: Subscription,
    host: Arc<HostNetwork>,
    /// Held during the owner's transactions, so that no comparison mistakes one for a foreign
    /// change.
    state: Mutex<State>,
}

#[derive(Debug)]
enum Expected {
    /// The owner has yet to write the whole table.
    Unknown,
    Absent,
    Present(TableSummary),
}

#[derive(Debug)]
struct State {
    socket: Socket,
    expected: Expected,
    verified: VerifiedGeneration,
    /// Set from a foreign change until its repair: the program's name, if it is known.
    changed_by: Option<String>,
    resync_at: Instant,
    backoff: Backoff,
}

impl State {
    /// Whether there is a foreign change, and the owner is not about to rewrite the table anyway.
    fn needs_repair(&self) -> bool {
        self.changed_by.is_some() && !matches!(self.expected, Expected::Unknown)
    }

    /// Extends the back-off, and suspends comparisons until the owner has rewritten the table.
    fn begin_repair(&mut self) {
        self.backoff.count_repair();
        self.expected = Expected::Unknown;
    }
}

/// What the table's owner has to do.
enum NextStep {
    WaitUntil(Instant),
    Repair,
}

impl TableWatch {
    pub(crate) fn open(name: &str, kind: TableKind, own_port: u32) -> Result<Self, NetfilterError> {
        let host = HostNetwork::current();
        let state = Mutex::new(State {
            socket: Socket::open()?,
            expected: Expected::Unknown,
            verified: VerifiedGeneration::default(),
            changed_by: None,
            resync_at: Instant::now() + host.resync_period(),
            backoff: Backoff::new(),
        });

        let subscription = Subscription::nftables()?;
        Ok(Self(Arc::new(Watch {
            name: name.to_owned(),
            kind,
            own_port,
            subscription,
            host,
            state,
        })))
    }

    /// Waits until the table is no longer as its owner wrote it. The owner then has to replace or
    /// remove it, and to retry until that succeeds. Cancel safe.
    pub async fn drifted(&self) {
        while let NextStep::WaitUntil(deadline) = self.0.advance() {
            self.0.subscription.wait(deadline).await;
        }
    }

    /// Runs and accounts for one of the owner's transactions.
    pub(crate) fn record(
        &self,
        write: Transaction<'_>,
        commit: impl FnOnce() -> Result<(), NetfilterError>,
    ) -> Result<(), NetfilterError> {
        let watch = &*self.0;
        let state = &mut *lock(&watch.state);
        watch.apply_notifications(state);

        let result = watch.commit(state, write, commit);
        if result.is_err() {
            // The cause may be a foreign change whose notification has just arrived.
            watch.apply_notifications(state);
            state.expected = Expected::Unknown;
        }

        if watch.kind.enforces_policies() {
            let failure = result.as_ref().err().map(|error| error.errno_text());
            watch.host.note_policy_write(&watch.name, watch.kind, failure);
        }
        result
    }
}

impl Watch {
    fn commit(
        &self,
        state: &mut State,
        write: Transaction<'_>,
        commit: impl FnOnce() -> Result<(), NetfilterError>,
    ) -> Result<(), NetfilterError> {
        let before = ruleset::generation(&mut state.socket)?;
        commit()?;

        match write {
            Transaction::Change(_) => {}
            Transaction::Replace(_) => state.expected = Expected::Present(TableSummary::default()),
            Transaction::Remove => state.expected = Expected::Absent,
        }
        if let Transaction::Replace(delta) | Transaction::Change(delta) = write
            && let Expected::Present(summary) = &mut state.expected
        {
            summary.apply(delta);
        }

        // Replacing or removing the table also undoes any foreign change.
        if !matches!(write, Transaction::Change(_)) {
            state.verified = VerifiedGeneration::at(before);
            if let Some(program) = state.changed_by.take() {
                let program = if program.is_empty() { "another program" } else { &program };
                let name = &self.name;
                self.host.restored(&format!("nftables table inet {name}, changed by {program}"));
            }
        }

        // A large transaction overflows our own subscription.
        state.verified.advance(ruleset::generation(&mut state.socket)?);
        Ok(())
    }

    /// Looks for foreign changes, and begins a repair once the back-off allows it.
    fn advance(&self) -> NextStep {
        let state = &mut *lock(&self.state);
        self.apply_notifications(state);
        self.resync_if_due(state);

        if !state.needs_repair() {
            return NextStep::WaitUntil(state.resync_at);
        }
        if state.backoff.not_before() > Instant::now() {
            return NextStep::WaitUntil(state.backoff.not_before());
        }

        state.begin_repair();
        NextStep::Repair
    }

    /// Runs the periodic comparison, which records a difference in `state.changed_by`.
    fn resync_if_due(&self, state: &mut State) {
        if state.resync_at > Instant::now() {
            return;
        }

        state.resync_at = Instant::now() + self.host.resync_period();
        if let Err(error) = self.compare(state) {
            warn!(table = self.name, %error, "failed to check an nftables table");
        }
    }

    /// Drains pending notifications, and records a foreign change in `state.changed_by`.
    fn apply_notifications(&self, state: &mut State) {
        let is_known = !matches!(state.expected, Expected::Unknown);
        let delivery = self.subscription.drain(|message, delivery| {
            let Some((header, body)) = message.body.split_first_chunk::<4>() else { return };
            let is_foreign = message.port != self.own_port;

            // A transaction sends its changes, and then the new generation with the program's name.
            // Between the two, `changed_by` is empty.
            if message.kind != NEW_GENERATION {
                // Every kind of object has its table's name as attribute 1.
                let [family, ..] = *header;
                let is_our_table = family == INET && text(body, NFTA_TABLE_NAME) == self.name;
                if is_known && is_foreign && is_our_table {
                    state.changed_by.get_or_insert_default();
                }
                return;
            }

            if delivery == Delivery::Complete
                && let Some(generation) = number(body, NFTA_GEN_ID)
            {
                state.verified.advance(generation);
            }
            if is_foreign && state.changed_by.as_deref() == Some("") {
                state.changed_by = Some(text(body, NFTA_GEN_PROC_NAME).to_owned());
            }
        });

        if delivery != Delivery::Lost {
            return;
        }

        // Lost notifications matter only if some transaction is unaccounted for.
        let generation = ruleset::generation(&mut state.socket);
        if !generation.is_ok_and(|current| state.verified.covers(current)) {
            state.verified = VerifiedGeneration::default();
            state.resync_at = Instant::now();
        }
    }

    /// Reads the table back, unless every transaction since the last comparison is accounted for.
    fn compare(&self, state: &mut State) -> Result<(), NetfilterError> {
        let expected = match &state.expected {
            Expected::Unknown => return Ok(()),
            Expected::Absent => None,
            Expected::Present(summary) => Some(summary),
        };

        let generation = ruleset::generation(&mut state.socket)?;
        if state.verified.covers(generation) {
            return Ok(());
        }

        // Twice: a dump can repeat or miss elements while the kernel resizes a set.
        for _ in 0..2 {
            if ruleset::summary(&mut state.socket, &self.name, self.kind)?.as_ref() == expected {
                state.verified = VerifiedGeneration::at(generation);
                return Ok(());
            }
        }

        state.changed_by.get_or_insert_with(|| "another program".to_owned());
        Ok(())
    }
}
