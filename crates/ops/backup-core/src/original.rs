//! Decides whether a restored cluster holds back, because its original still answers.
//!
//! A copy has its original's keys, addresses and backup destination. The servers of the original
//! may later join the copy, so neither an address nor a certificate tells the two apart. A revision
//! does: a restore advances it beyond any that the original has.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};
use core::time::Duration;

use serde::{Deserialize, Serialize};

/// The key of an [`Original`] among a store's settings, which an in-place restore leaves alone.
pub const SETTING: &str = "restore/original";
/// How long an original may be silent before its copy takes over. It covers a restart.
const GRACE: Duration = Duration::from_secs(30);
/// How long an original is asked for after it has fallen silent.
const MEMORY: Duration = Duration::from_hours(24);

/// What a restored cluster knows of the one whose backup it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Original {
    /// Its API servers, and its virtual IP.
    pub servers: BTreeSet<SocketAddr>,
    /// The names of its IPPools.
    pub pools: Vec<String>,
    /// The names of its BGPPeers.
    pub routers: Vec<String>,
    /// The first revision of the copy.
    pub revision: u64,
    /// The outcome of the probes.
    pub state: State,
}

/// Whether an original answers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum State {
    /// The copy has not asked yet, and so holds back.
    #[default]
    Unchecked,
    /// It does, at this address.
    Answering(SocketAddr),
    /// It does not.
    Silent,
}

/// The outcome of a probe of one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// An API server with this cluster's CA is at this revision.
    Revision(u64),
    /// A machine has the address, and serves no API that the copy can use.
    Unidentified,
    /// Nothing.
    None,
}

impl Original {
    /// Whether the copy leaves the load balancer addresses and the backup destination alone.
    pub fn is_held(&self) -> bool {
        self.state != State::Silent
    }

    /// Whether it leaves its virtual IP alone. A copy that was given another may use that.
    pub fn withholds(&self, virtual_ip: IpAddr) -> bool {
        match self.state {
            State::Unchecked => true,
            State::Answering(at) => {
                self.servers.iter().chain([&at]).any(|it| it.ip() == virtual_ip)
            }
            State::Silent => false,
        }
    }

    /// The first address whose reply shows that the original lives.
    ///
    /// A withheld virtual IP needs no identified reply: the original's gateway holds it while its
    /// API is down, and its CA may have been rotated since the backup.
    pub fn answering(
        &self,
        replies: &[(SocketAddr, Reply)],
        virtual_ip: Option<IpAddr>,
    ) -> Option<SocketAddr> {
        let withheld = virtual_ip.filter(|ip| self.withholds(*ip));
        let answer = replies.iter().find(|(address, reply)| match reply {
            Reply::Revision(revision) => *revision < self.revision,
            Reply::Unidentified => withheld == Some(address.ip()),
            Reply::None => false,
        });
        answer.map(|(address, _)| *address)
    }

    /// The state after the original has not answered for `silence`; `None` once it is forgotten.
    pub fn after_silence(&self, silence: Duration) -> Option<State> {
        match self.state {
            State::Answering(_) if silence < GRACE => Some(self.state),
            State::Silent if silence >= MEMORY => None,
            _ => Some(State::Silent),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: u8) -> SocketAddr {
        ([192, 0, 2, host], 6443).into()
    }

    /// One with the server 1 and the virtual IP 100, whose copy begins at revision 1000.
    fn original(state: State) -> Original {
        Original {
            servers: [1, 100].map(address).into(),
            revision: 1000,
            state,
            ..Original::default()
        }
    }

    #[test]
    fn former_server_that_has_joined_the_copy_is_not_the_original() {
        let answering = |reply| original(State::Silent).answering(&[(address(1), reply)], None);

        assert_eq!(answering(Reply::Revision(999)), Some(address(1)));
        assert_eq!(answering(Reply::Revision(1000)), None);
    }

    #[test]
    fn unidentified_machine_counts_only_at_a_virtual_ip_that_the_copy_has_not_taken() {
        let counts = |state, host| {
            let replies = [(address(host), Reply::Unidentified)];
            original(state).answering(&replies, Some(address(100).ip())).is_some()
        };

        assert!(counts(State::Unchecked, 100) && counts(State::Answering(address(1)), 100));
        assert!(!counts(State::Unchecked, 1));
        assert!(!counts(State::Silent, 100));
    }

    #[test]
    fn copy_with_another_virtual_ip_uses_it() {
        let held = original(State::Answering(address(1)));
        assert!(held.is_held() && held.withholds(address(100).ip()));
        assert!(!held.withholds(address(101).ip()));
    }

    #[test]
    fn recovery_does_not_wait_and_a_restart_of_the_original_releases_nothing() {
        let after = |state, seconds| original(state).after_silence(Duration::from_secs(seconds));
        let answering = State::Answering(address(1));

        assert_eq!(after(State::Unchecked, 0), Some(State::Silent));
        assert_eq!(after(answering, 29), Some(answering));
        assert_eq!(after(answering, 30), Some(State::Silent));
        assert_eq!(after(State::Silent, 86_399), Some(State::Silent));
        assert_eq!(after(State::Silent, 86_400), None);
    }
}
