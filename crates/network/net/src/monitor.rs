//! Watches netlink notifications, and rate-limits the repairs that they trigger.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::netlink::{self, SocketAddrNetlink};
use rustix::net::{Protocol, RecvFlags, bind, recv};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, sleep_until};

use crate::host::HostNetwork;
use crate::nfnetlink::{Message, NetfilterError, messages, open_socket};
use crate::rtnetlink::{ifa, rtm};

/// `NFNLGRP_NFTABLES`.
const NFTABLES_GROUPS: [u32; 1] = [7];
/// `RTNLGRP_…`: links, neighbours, and the addresses, routes, rules and sysctls of both families.
const ROUTE_GROUPS: [u32; 10] = [1, 3, 5, 7, 8, 9, 11, 19, 24, 25];
/// One change, such as a link that goes down, comes as a burst of notifications.
const SETTLE: Duration = Duration::from_millis(250);

/// Whether all notifications arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    Complete,
    Lost,
}

/// A socket that receives netlink multicast groups.
#[derive(Debug)]
pub(crate) struct Subscription(AsyncFd<OwnedFd>);

impl Subscription {
    pub(crate) fn nftables() -> Result<Self, NetfilterError> {
        Self::open(Some(netlink::NETFILTER), &NFTABLES_GROUPS)
    }

    #[allow(unsafe_code)] // Tokio has no safe way to poll a netlink socket
    fn open(protocol: Option<Protocol>, groups: &[u32]) -> Result<Self, NetfilterError> {
        let fd = open_socket(protocol)?;
        let mask = groups.iter().map(|group| 1 << (group - 1)).sum();
        bind(&fd, &SocketAddrNetlink::new(0, mask)).map_err(NetfilterError::Socket)?;
        let interest = Interest::READABLE | Interest::ERROR;
        // SAFETY: the descriptor is owned, and is never replaced or handed out.
        let fd = unsafe { AsyncFd::register_with_interest(fd, interest) };
        let errno = |error| Errno::from_io_error(&std::io::Error::from(error)).unwrap_or(Errno::IO);
        fd.map(Self).map_err(errno).map_err(NetfilterError::Socket)
    }

    /// Reads all queued notifications. `each` also gets whether any were lost so far.
    pub(crate) fn drain(&self, mut each: impl FnMut(&Message<'_>, Delivery)) -> Delivery {
        let mut buffer = [0; 16 << 10];
        let mut delivery = Delivery::Complete;

        loop {
            match recv(&self.0, &mut buffer[..], RecvFlags::TRUNC) {
                Ok((read, datagram_len)) if read == datagram_len => {
                    messages(&buffer[..read]).for_each(|message| each(&message, delivery));
                }
                // A truncated datagram, or an overflowed receive queue.
                Ok(_) | Err(Errno::NOBUFS) => delivery = Delivery::Lost,
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return delivery,
                Err(_) => return Delivery::Lost,
            }
        }
    }

    /// Waits for notifications, or until `deadline`. Drain before and after.
    pub(crate) async fn wait(&self, deadline: Instant) {
        let ready = self.0.ready(Interest::READABLE | Interest::ERROR);
        match tokio::time::timeout_at(deadline, ready).await {
            Ok(Ok(mut ready)) => ready.clear_ready(),
            // The runtime is shutting down.
            Ok(Err(_)) => sleep_until(deadline).await,
            Err(_) => {}
        }
    }
}

/// Slows repairs down while another program keeps undoing them. The first is not delayed.
#[derive(Debug)]
pub(crate) struct Backoff {
    last: Instant,
    delay: Duration,
}

impl Backoff {
    const FIRST: Duration = Duration::from_millis(25);
    const LONGEST: Duration = Duration::from_secs(1);
    const FORGOTTEN_AFTER: Duration = Duration::from_secs(10);

    pub(crate) fn new() -> Self {
        Self { last: Instant::now(), delay: Duration::ZERO }
    }

    /// The earliest time of the next repair.
    pub(crate) fn not_before(&self) -> Instant {
        self.last + self.delay
    }

    pub(crate) fn count_repair(&mut self) {
        let is_repeated = self.last.elapsed() < Self::FORGOTTEN_AFTER;
        let doubled = if is_repeated { self.delay * 2 } else { Duration::ZERO };
        (self.last, self.delay) = (Instant::now(), doubled.clamp(Self::FIRST, Self::LONGEST));
    }
}

/// The parts of a notification that decide whether it is relevant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KernelChange {
    Link,
    /// An address was added or renewed.
    AddressAdded {
        deprecated: bool,
    },
    AddressRemoved,
    Route {
        protocol: u8,
        prefix: u8,
    },
    /// A routing policy rule was removed.
    RuleRemoved,
    Neighbour {
        link: u32,
    },
    Sysctl,
    /// Something in the `ip` or `ip6` table `filter`, or a chain of any table.
    Firewall,
}

fn route_change(message: &Message<'_>) -> Option<KernelChange> {
    let header: &[u8; 4] = message.body.first_chunk()?;
    Some(match message.kind {
        rtm::NEW_LINK | rtm::DELETE_LINK => KernelChange::Link,
        rtm::NEW_ADDRESS => {
            KernelChange::AddressAdded { deprecated: header[2] & ifa::DEPRECATED != 0 }
        }
        rtm::DELETE_ADDRESS => KernelChange::AddressRemoved,
        rtm::NEW_ROUTE | rtm::DELETE_ROUTE => {
            KernelChange::Route { protocol: *message.body.get(5)?, prefix: header[1] }
        }
        rtm::DELETE_RULE => KernelChange::RuleRemoved,
        rtm::NEW_NEIGHBOUR | rtm::DELETE_NEIGHBOUR => {
            let link = u32::from_ne_bytes(*message.body.get(4..)?.first_chunk()?);
            KernelChange::Neighbour { link }
        }
        rtm::NEW_NETCONF => KernelChange::Sysctl,
        _ => return None,
    })
}

/// Tells a reconciler when to compare: after a relevant notification, after lost ones, and
/// periodically. A reconciler that writes only differences ignores its own notifications by itself.
#[derive(Debug)]
pub(crate) struct Monitor {
    subscription: Subscription,
    classify: fn(&Message<'_>) -> Option<KernelChange>,
    host: Arc<HostNetwork>,
    due: Instant,
    backoff: Backoff,
}

impl Monitor {
    /// For links, addresses, routes, neighbours and sysctls.
    pub(crate) fn routes() -> Result<Self, NetfilterError> {
        Ok(Self::new(Subscription::open(None, &ROUTE_GROUPS)?, route_change))
    }

    pub(crate) fn new(
        subscription: Subscription,
        classify: fn(&Message<'_>) -> Option<KernelChange>,
    ) -> Self {
        let host = HostNetwork::current();
        let due = Instant::now() + host.resync_period();
        Self { subscription, classify, host, due, backoff: Backoff::new() }
    }

    /// Waits until it is time to compare. Safe to cancel.
    pub(crate) async fn next(&mut self, is_relevant: impl Fn(KernelChange) -> bool) {
        loop {
            let mut has_relevant_change = false;
            let delivery = self.subscription.drain(|message, _| {
                has_relevant_change |= (self.classify)(message).is_some_and(&is_relevant);
            });
            if has_relevant_change || delivery == Delivery::Lost {
                self.due = self.due.min(Instant::now() + SETTLE);
            }

            let due = self.due.max(self.backoff.not_before());
            if due <= Instant::now() {
                self.due = Instant::now() + self.host.resync_period();
                return;
            }
            self.subscription.wait(due).await;
        }
    }

    /// Records a repair, for the back-off.
    pub(crate) fn count_repair(&mut self) {
        self.backoff.count_repair();
    }

    /// Schedules a retry after a failed repair.
    pub(crate) fn retry(&mut self) {
        self.due = self.due.min(Instant::now() + Backoff::LONGEST);
    }
}
