//! A witness: a vote in a third room, and nothing else.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use knarr_peers::{Address, LocalMember, MemberId, Newcomer, Peers};
use knarr_store::group::{Owner, WitnessStore, owner};
use knarr_store::{Clock as _, OpenError, RealDisk, SystemClock};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::warn;

use super::joining::NotTaken;
use super::tls::PeerTls;
use super::{EtcdGroupFlags, Known, Superseded, addresses, superseded};
use crate::process::{Fatal, ShutdownSignal, say};
use crate::{notify, paths};

/// How often a witness asks who the members are, unless somebody calls whom it does not know.
const REFRESH: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_secs(1);

impl EtcdGroupFlags {
    /// Runs a witness until it is told to go down. With `made`, a folder that all members have,
    /// certificates are made of its authority. One whose group goes on elsewhere joins that, as
    /// somebody who has promised nothing.
    pub(crate) async fn run_witness(
        &self,
        name: &str,
        data: &Path,
        made: Option<&Path>,
        superseded: Option<Superseded>,
        mut drain: ShutdownSignal,
    ) -> Result<(), Fatal> {
        self.check(name)?;
        let unusable =
            |error: OpenError| Fatal(format!("cannot use --data-dir {}: {error}", data.display()));
        let disk = Arc::new(RealDisk::open(paths::store(data)).map_err(unusable)?);
        let tls = Arc::new(self.tls(made)?);
        let names = self.names()?;
        // What the group begins to say once it has taken this member in waits here.
        let listeners = self.listen(&tls).await?;
        let named: Vec<Vec<String>> = names.into_values().collect();
        let (identity, others) = match owner(&*disk).map_err(unusable)? {
            Owner::Witness(identity) => (identity, read(data)),
            Owner::Nobody => {
                let newcomer = self.newcomer(name, self.member());
                let members = superseded.as_ref().map_or(&named, |newer| &newer.members);
                let Known { identity, others, .. } = self.joined(newcomer, members, &tls).await?;
                let others = others.into_iter().map(|(id, member)| (id, member.peer_urls));
                let others: Others = others.collect();
                keep(data, &others)?;
                (identity, others)
            }
            Owner::Store | Owner::Member(_) => {
                return Err(Fatal(format!(
                    "--witness: {} has objects; a witness begins with an empty --data-dir",
                    data.display()
                )));
            }
        };
        let clock = Arc::new(SystemClock::default());
        let store = WitnessStore::open(disk, identity, self.election_timeout, clock.now());
        let own = LocalMember { cluster: identity.cluster, member: identity.member };
        let peers = Peers::new(own, self.caller(), tls.clone());
        peers.set(reachable(&others), []);
        let (inbox, failed) = store.map_err(unusable)?.run(clock, peers.clone())?;
        superseded.map_or(Ok(()), |superseded| superseded.forget())?;
        let mut served = JoinSet::new();
        for (listener, is_secure) in listeners {
            served.spawn(knarr_peers::serve(peers.clone(), inbox.clone(), listener, is_secure));
        }
        let newcomer = Newcomer { own, ..self.newcomer(name, self.member()) };
        let (flags, data) = (self.clone(), data.to_owned());
        served.spawn(async move {
            flags.keep_knowing(&newcomer, &named, others, &peers, &tls, &data).await;
        });
        say(format_args!("Ready: a witness, member {:x}", own.member));
        notify::ready("a witness votes");
        tokio::spawn(notify::watchdog_of_process());
        tokio::select! {
            _ = drain.wait_for(|drain| *drain) => Ok(()),
            error = failed => Err(Fatal(match error {
                Ok(error) => format!("the disk failed, and with it the vote: {error}"),
                Err(_) => "the witness has stopped".to_owned(),
            })),
        }
    }

    /// Keeps up with who the members are, until the group goes on elsewhere.
    async fn keep_knowing(
        &self,
        newcomer: &Newcomer,
        named: &[Vec<String>],
        mut known: Others,
        peers: &Arc<Peers>,
        tls: &PeerTls,
        data: &Path,
    ) {
        loop {
            if let Err(newer) = self.know_members(newcomer, named, &mut known, peers, tls).await {
                let newer = [vec![newer.to_string()]].into_iter();
                return superseded::end(data, newer.chain(known.into_values()).collect());
            }
            peers.set(reachable(&known), []);
            if let Err(error) = keep(data, &known) {
                warn!(%error, "where the members are is not kept");
            }
            tokio::select! {
                () = sleep(REFRESH) => {}
                () = peers.stranger() => sleep(PAUSE).await,
            }
        }
    }

    /// Asks who the members are and where, until somebody answers.
    ///
    /// # Errors
    /// Where a member is of a newer group, if nobody answers who belongs to this one.
    async fn know_members(
        &self,
        newcomer: &Newcomer,
        named: &[Vec<String>],
        known: &mut Others,
        peers: &Peers,
        tls: &PeerTls,
    ) -> Result<(), Address> {
        let mut told = String::new();
        loop {
            // All that it knew may have been replaced while it was away: by who calls it now.
            let asked = known.values().chain(named).cloned().chain([peers.last_stranger()]);
            let asked: Vec<_> = asked.collect();
            match self.ask_all(newcomer, &asked, tls).await {
                Ok(others) => {
                    *known = others;
                    return Ok(());
                }
                Err(NotTaken { superseded_by: Some(newer), .. }) => return Err(newer),
                Err(NotTaken { why, .. }) if why != told => {
                    warn!("no member says who the others are: {why}");
                    told = why;
                }
                Err(_) => {}
            }
            sleep(PAUSE).await;
        }
    }

    /// Asks members, given by their URLs, until one answers who hears of a leader. Those who do not
    /// may have been removed, or wait for this very vote: what they know counts together.
    async fn ask_all(
        &self,
        newcomer: &Newcomer,
        asked: &[Vec<String>],
        tls: &PeerTls,
    ) -> Result<Others, NotTaken> {
        let (mut all, mut why, mut newer) = (Others::new(), Vec::new(), None);
        for urls in asked {
            match self.join(newcomer, std::slice::from_ref(urls), tls).await {
                Ok(told) if told.admitted.is_led => return Ok(told.others),
                Ok(told) => told.others.into_iter().for_each(|(id, urls)| {
                    all.entry(id).or_insert(urls);
                }),
                Err(refused) => {
                    why.extend(Some(refused.why).filter(|why| !why.is_empty()));
                    newer = refused.superseded_by.or(newer);
                }
            }
        }
        match all.is_empty() {
            true => Err(NotTaken { why: why.join("; "), superseded_by: newer }),
            false => Ok(all),
        }
    }
}

/// What a witness remembers of the others, as it has no objects to read that from: their URLs.
type Others = BTreeMap<MemberId, Vec<String>>;

/// What was kept; nothing if that cannot be read, as others are asked, too.
fn read(data: &Path) -> Others {
    let text = fs::read(paths::members(data)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

fn keep(data: &Path, others: &Others) -> Result<(), Fatal> {
    match read(data) == *others {
        true => Ok(()),
        false => {
            let text = serde_json::to_vec(others)?;
            Ok(knarr_pki::write_private(&paths::members(data), &text)?)
        }
    }
}

fn reachable(others: &Others) -> BTreeMap<MemberId, Vec<Address>> {
    others.iter().filter_map(|(id, urls)| Some((*id, addresses(urls).ok()?))).collect()
}
