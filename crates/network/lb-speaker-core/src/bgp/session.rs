//! A BGP session: the part of RFC 4271's state machine after the TCP connection is established.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::ip::{Cidr, Family};
use knarr_network_api_core::ip_pool::BgpPath;

use super::Speaker;
use super::message::{self, Message, Open, PathEncoding, Problem};
use crate::Time;

/// The timeout for the peer's OPEN.
const OPENING: Duration = Duration::from_secs(60);
/// The minimum hold time in seconds, other than 0 for no timer.
const LEAST_HOLD: u16 = 3;

/// Routes, by prefix.
pub type Routes = BTreeMap<Cidr, BgpPath>;

/// Why a session has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Ended {
    /// The peer sent a NOTIFICATION.
    #[error("the router ended the session: {}", describe_problem(*.0))]
    ByPeer(Problem),
    /// The peer violated the protocol or timed out. It is sent a NOTIFICATION.
    #[error("the session was ended: {}", describe_problem(*.0))]
    ByUs(Problem),
}

fn describe_problem(problem: Problem) -> String {
    let reason = match problem {
        Problem::BAD_PEER_AS => "AS number mismatch",
        Problem::BAD_HOLD_TIME => "unacceptable hold time",
        Problem::HOLD_TIMER_EXPIRED => "the hold timer expired",
        Problem(6, 5) => "the connection was rejected: is this node configured there?",
        Problem(6, _) => "shutdown or configuration change",
        _ => "protocol error",
    };
    format!("{reason} (code {}, subcode {})", problem.0, problem.1)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Waiting for the peer's OPEN.
    OpenSent,
    /// Waiting for the peer's KEEPALIVE.
    OpenConfirm(Open),
    Established(Open),
}

/// A BGP session with a router.
#[derive(Clone, Debug)]
pub struct Session {
    speaker: Speaker,
    state: State,
    received: Vec<u8>,
    output: Vec<u8>,
    /// The hold time; `None` disables the timer.
    hold: Option<Duration>,
    last_received_at: Time,
    last_sent_at: Time,
    /// The routes to announce; `None` until they are known.
    wanted: Option<Routes>,
    advertised: Routes,
    is_last_resort: bool,
    /// Whether End-of-RIB has been sent.
    sent_initial_routes: bool,
}

impl Session {
    /// Starts a session on a new connection.
    pub fn new(speaker: Speaker, now: Time) -> Self {
        let output = message::open(&speaker);
        let (wanted, advertised, received) = Default::default();
        let hold = Some(OPENING);
        let last_received_at = now;
        Self {
            speaker,
            state: State::OpenSent,
            received,
            output,
            hold,
            last_received_at,
            last_sent_at: now,
            wanted,
            advertised,
            is_last_resort: false,
            sent_initial_routes: false,
        }
    }

    /// Whether routes are exchanged.
    pub fn is_established(&self) -> bool {
        matches!(self.state, State::Established(_))
    }

    /// Advertises these routes and withdraws all others.
    pub fn set_routes(&mut self, routes: &Routes) {
        self.wanted = Some(routes.clone());
        self.update();
    }

    /// Makes the router prefer any other node's routes. They are not withdrawn, because every node
    /// may have the same fault.
    pub fn set_last_resort(&mut self, is_last_resort: bool) {
        if core::mem::replace(&mut self.is_last_resort, is_last_resort) != is_last_resort {
            self.advertised.clear();
            self.update();
        }
    }

    /// Takes the bytes to send.
    pub fn take_output(&mut self) -> Vec<u8> {
        core::mem::take(&mut self.output)
    }

    /// Ends the session from this side.
    pub fn close(&mut self, problem: Problem) -> Ended {
        self.output.extend(message::notification(problem));
        Ended::ByUs(problem)
    }

    /// Ends the session for a local shutdown. With graceful restart no NOTIFICATION is sent, so
    /// that the routes are kept.
    pub fn leave(&mut self) -> Ended {
        let keeps = matches!(self.state, State::Established(open) if open.has_graceful_restart);
        match self.speaker.restart_seconds {
            Some(_) if keeps => Ended::ByUs(Problem::SHUTDOWN),
            _ => self.close(Problem::SHUTDOWN),
        }
    }

    /// Handles bytes from the peer.
    ///
    /// # Errors
    /// When the session has ended: there may still be something to send.
    pub fn receive(&mut self, bytes: &[u8], now: Time) -> Result<(), Ended> {
        self.received.extend_from_slice(bytes);

        let mut is_refreshed = false;
        loop {
            match message::next(&mut self.received) {
                Ok(None) => return Ok(()),
                // The routes that wait in the output answer this request too.
                Ok(Some(Message::RouteRefresh)) if is_refreshed => {}
                Ok(Some(message)) => {
                    self.handle_message(message, now)?;
                    is_refreshed |= message == Message::RouteRefresh;
                }
                Err(problem) => return Err(self.close(problem)),
            }
        }
    }

    fn handle_message(&mut self, message: Message, now: Time) -> Result<(), Ended> {
        self.last_received_at = now;
        match (self.state, message) {
            (_, Message::Notification(problem)) => return Err(Ended::ByPeer(problem)),
            (State::OpenSent, Message::Open(open)) => self.negotiate(open, now)?,
            (State::OpenConfirm(open), Message::Keepalive) => {
                self.state = State::Established(open);
                self.update();
            }
            (State::Established(_), Message::Keepalive | Message::Update) => {}
            (State::Established(_), Message::RouteRefresh) => {
                self.advertised.clear();
                self.update();
            }
            _ => return Err(self.close(Problem::UNEXPECTED)),
        }
        Ok(())
    }

    fn negotiate(&mut self, open: Open, now: Time) -> Result<(), Ended> {
        if open.asn != self.speaker.peer_asn {
            return Err(self.close(Problem::BAD_PEER_AS));
        }
        let hold = open.hold_seconds.min(self.speaker.hold_seconds);
        if (1..LEAST_HOLD).contains(&hold) {
            return Err(self.close(Problem::BAD_HOLD_TIME));
        }
        self.hold = (hold > 0).then(|| Duration::from_secs(hold.into()));
        self.state = State::OpenConfirm(open);
        self.send_updates(now);
        Ok(())
    }

    fn send_updates(&mut self, now: Time) {
        self.output.extend(message::keepalive());
        self.last_sent_at = now;
    }

    /// The keep-alive interval: a third of the hold time, by convention.
    fn pause(&self) -> Option<Duration> {
        self.hold.filter(|_| self.state != State::OpenSent).map(|hold| hold / 3)
    }

    /// When to call [`Session::handle_timeout`], unless input arrives first.
    pub fn deadline(&self) -> Option<Time> {
        let speak = self.pause().map(|pause| self.last_sent_at + pause);
        self.hold.map(|hold| self.last_received_at + hold).into_iter().chain(speak).min()
    }

    /// Runs the timers that are due.
    ///
    /// # Errors
    /// When the other side was silent for too long.
    pub fn handle_timeout(&mut self, now: Time) -> Result<(), Ended> {
        if self.hold.is_some_and(|hold| self.last_received_at + hold <= now) {
            return Err(self.close(Problem::HOLD_TIMER_EXPIRED));
        }
        if self.pause().is_some_and(|pause| self.last_sent_at + pause <= now) {
            self.send_updates(now);
        }
        Ok(())
    }

    /// Sends the difference between the announced and the wanted routes.
    fn update(&mut self) {
        let State::Established(open) = self.state else { return };
        let Some(mut wanted) = self.wanted.clone() else { return };

        let encoding = PathEncoding {
            speaker: &self.speaker,
            internal: open.asn == self.speaker.asn,
            four_octets: open.four_octets,
            is_last_resort: self.is_last_resort,
        };
        wanted.retain(|prefix, _| {
            let hops = &self.speaker.next_hops;
            message::takes(&open, prefix.family())
                && hops.iter().any(|hop| Family::of(*hop) == prefix.family())
        });

        for family in Family::ALL {
            let of_family = |prefix: &&Cidr| prefix.family() == family;
            let withdrawn = self.advertised.keys().filter(|prefix| !wanted.contains_key(prefix));
            let withdrawn: Vec<Cidr> = withdrawn.filter(of_family).copied().collect();
            self.output.extend(message::withdraw(&withdrawn).concat());

            let mut new = BTreeMap::<&BgpPath, Vec<Cidr>>::new();
            for (prefix, path) in wanted.iter().filter(|(prefix, _)| of_family(prefix)) {
                if self.advertised.get(prefix) != Some(path) {
                    new.entry(path).or_default().push(*prefix);
                }
            }
            for (path, prefixes) in new {
                self.output.extend(encoding.announce(&prefixes, path).concat());
            }
        }

        self.advertised = wanted;
        if !self.sent_initial_routes
            && self.speaker.restart_seconds.is_some()
            && open.has_graceful_restart
        {
            self.output.extend(message::end_of_routes(&open));
        }
        self.sent_initial_routes = true;
    }
}
