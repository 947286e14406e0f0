//! Relays the watches of the node's data plane from knarr's informers, so that a node costs the API
//! server one watch of each resource, and not two.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;

use bytes::Bytes;
use knarr_api_core::ObjectKey;
use knarr_handover::{Channel, Frame};
use knarr_informer::{Informers, Scope, Sender, Subset};
use knarr_network_api_core::bgp_peer::BGP_PEERS;
use knarr_network_api_core::ip_pool::IP_POOLS;
use knarr_reconcile_core::Change;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::protocol::unexpected;

/// Asks the supervisor to relay a resource over a socket.
pub(crate) type Link = mpsc::Sender<(String, OwnedFd)>;

/// A [`Change`] without its object, which is the payload.
#[derive(Serialize, Deserialize)]
enum Event {
    Restarted,
    Put(u64),
    Deleted(u64),
    Synced(u64),
}

/// The scopes that can be relayed. Each has another resource.
pub(crate) fn scopes() -> impl Iterator<Item = Scope> {
    knarr_dns::scopes().into_iter().chain([IP_POOLS, BGP_PEERS].map(Scope::all))
}

/// The supervisor's end.
pub(crate) struct Relay {
    informers: Informers,
    /// The informers that run even without a process, so that one can restart without a server.
    kept: BTreeSet<Scope>,
    tasks: JoinSet<()>,
}

impl Relay {
    pub(crate) fn new(informers: Informers) -> Self {
        Self { informers, kept: BTreeSet::new(), tasks: JoinSet::new() }
    }

    pub(crate) fn serve(&mut self, resource: &str, socket: OwnedFd) -> io::Result<()> {
        let scope = scopes().find(|it| it.resource.plural == resource).ok_or_else(unexpected)?;
        while self.tasks.try_join_next().is_some() {}

        // A subscription that matches no object keeps the informer's cache between connections.
        if self.kept.insert(scope.clone()) {
            let (sender, mut changes) = mpsc::channel(1);
            let nothing = Subset::Named(ObjectKey::new("", ""));
            self.tasks.spawn(self.informers.subscribe_to(scope.clone(), nothing, sender));
            self.tasks.spawn(async move { while changes.recv().await.is_some() {} });
        }

        let mut channel = Channel::new(socket)?;
        let (sender, mut changes) = mpsc::channel(1);
        self.tasks.spawn(self.informers.subscribe(scope, sender));
        self.tasks.spawn(async move {
            loop {
                let (event, object) = tokio::select! {
                    Some((_, change)) = changes.recv() => split(change),
                    () = channel.closed() => return,
                };
                if channel.send_with(&event, &object, None).await.is_err() {
                    return;
                }
            }
        });
        Ok(())
    }
}

fn split(change: Change) -> (Event, Bytes) {
    match change {
        Change::Restarted(_) => (Event::Restarted, Bytes::new()),
        Change::Put(object, revision) => (Event::Put(revision), object),
        Change::Deleted(object, revision) => (Event::Deleted(revision), object),
        Change::Synced(revision) => (Event::Synced(revision), Bytes::new()),
    }
}

/// The data plane's end: streams a list and its changes until either end goes away.
pub(crate) async fn watch(link: &Link, scope: &Scope, sender: &Sender) -> io::Result<()> {
    let (mut channel, socket) = Channel::pair()?;
    link.send((scope.resource.plural.to_owned(), socket)).await.map_err(io::Error::other)?;

    loop {
        let Frame { message, payload, .. } = channel.receive().await?;
        let change = match message {
            Event::Restarted => Change::Restarted(0),
            Event::Put(revision) => Change::Put(payload, revision),
            Event::Deleted(revision) => Change::Deleted(payload, revision),
            Event::Synced(revision) => Change::Synced(revision),
        };
        sender.send((scope.resource, change)).await.map_err(io::Error::other)?;
    }
}
