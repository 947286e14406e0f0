//! Name lookups. A confined proxy cannot read the resolver's files, and asks the controller.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::OnceLock;

use knarr_handover::Channel;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

/// Each takes a thread of the controller.
const MAX_CONCURRENT: usize = 64;
const MAX_NAME_BYTES: usize = 255;

type Question = (String, oneshot::Sender<Vec<IpAddr>>);

static CONTROLLER: OnceLock<mpsc::Sender<Question>> = OnceLock::new();

/// A host's addresses; none if the lookup fails.
pub(crate) async fn lookup(host: String) -> Vec<IpAddr> {
    if host.len() > MAX_NAME_BYTES {
        return Vec::new();
    }
    let Some(controller) = CONTROLLER.get() else {
        let found = tokio::net::lookup_host((host, 0)).await;
        return found.into_iter().flatten().map(|address| address.ip()).collect();
    };

    let (sender, answer) = oneshot::channel();
    controller.send((host, sender)).await.ok();
    answer.await.unwrap_or_default()
}

/// Makes this process send its lookups over a channel.
pub(super) fn delegate_to(channel: Channel) {
    let (sender, questions) = mpsc::channel(1);
    CONTROLLER.get_or_init(|| sender);
    tokio::spawn(forward_queries(channel, questions));
}

async fn forward_queries(
    mut channel: Channel,
    mut questions: mpsc::Receiver<Question>,
) -> io::Result<()> {
    let mut waiting = HashMap::new();
    let mut last_id = 0_u64;

    loop {
        tokio::select! {
            Some((host, answer)) = questions.recv(), if waiting.len() < MAX_CONCURRENT => {
                last_id += 1;
                waiting.insert(last_id, answer);
                channel.send(&(last_id, host)).await?;
            }
            frame = channel.receive::<(u64, Vec<IpAddr>)>() => {
                let (id, addresses) = frame?.message;
                if let Some(answer) = waiting.remove(&id) {
                    answer.send(addresses).ok();
                }
            }
        }
    }
}

/// Answers a proxy's lookups until it exits.
pub(super) async fn answer(mut channel: Channel) -> io::Result<()> {
    let mut lookups = JoinSet::new();
    loop {
        tokio::select! {
            frame = channel.receive::<(u64, String)>(), if lookups.len() < MAX_CONCURRENT => {
                let (id, host) = frame?.message;
                lookups.spawn(async move { (id, lookup(host).await) });
            }
            Some(answer) = lookups.join_next() => channel.send(&answer?).await?,
        }
    }
}
