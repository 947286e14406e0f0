//! Leader election between a lone server and other candidates.

use std::sync::Arc;
use std::time::Duration;

use knarr_api_core::{PatchType, Resource};
use knarr_client::Client;
use knarr_controller_manager::{Lease, LeaseTiming, Peers, lead};
use knarr_json_core::json;
use knarr_store::sim::SimDisk;
use knarr_store::{Store, StoreConfig};
use knarr_test_runner::wait::PATIENCE;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::{cluster, cluster_on};

const LEASES: Resource = Resource::new("coordination.k8s.io/v1", "leases");
const DURATION: Duration = Duration::from_secs(1);

/// Stops without releasing its lease when dropped, as in a crash.
struct Candidate {
    is_leading: watch::Receiver<bool>,
    _task: JoinSet<()>,
}

/// Clears the flag when the leader's work is dropped.
struct Leading(watch::Sender<bool>);

impl Drop for Leading {
    fn drop(&mut self) {
        self.0.send_replace(false);
    }
}

fn lease(holder: &str, peers: Peers) -> Lease {
    let retry_period = Duration::from_millis(20);
    let timing = LeaseTiming { duration: DURATION, renew_deadline: PATIENCE, retry_period };
    Lease { timing, peers, ..Lease::new("test", holder.to_owned()) }
}

impl Candidate {
    fn start(client: &Client, holder: &str, peers: Peers) -> Self {
        Self::with_lease(client.clone(), lease(holder, peers))
    }

    fn with_lease(client: Client, lease: Lease) -> Self {
        let (flag, is_leading) = watch::channel(false);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let (_running, drain) = watch::channel(false);
            let work = |_| async {
                let leading = Leading(flag.clone());
                leading.0.send_replace(true);
                std::future::pending().await
            };
            lead(client, Some(lease), drain, work).await;
        });
        Self { is_leading, _task: task }
    }

    async fn until(&mut self, is_leading: bool) {
        timeout(PATIENCE, self.is_leading.wait_for(|it| *it == is_leading)).await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn leader_that_is_no_longer_eligible_hands_over_at_once() {
    let client = cluster().await;
    let (eligible, is_eligible) = watch::channel(true);
    let mut long = lease("knarr_1", Peers::Group);
    long.timing.duration = 10 * PATIENCE;
    long.is_eligible = Arc::new(move || *is_eligible.borrow());
    let mut first = Candidate::with_lease(client.clone(), long);
    first.until(true).await;

    eligible.send_replace(false);
    first.until(false).await;
    let mut second = Candidate::start(&client, "knarr_2", Peers::Group);
    second.until(true).await;

    drop(second);
    eligible.send_replace(true);
    first.until(true).await;
}

#[tokio::test]
async fn lone_server_keeps_its_lease_without_writes_and_notices_a_takeover() {
    let client = cluster().await;
    let key = lease("", Peers::None).key;
    let mut lone = Candidate::start(&client, "knarr_1", Peers::None);
    lone.until(true).await;
    let before = client.get(LEASES, &key).await.unwrap();
    let separate = Candidate::start(&client, "separate", Peers::Unknown);
    sleep(2 * DURATION).await;
    assert_eq!(client.get(LEASES, &key).await.unwrap(), before);
    assert!(*lone.is_leading.borrow() && !*separate.is_leading.borrow());

    let takeover = json!({"spec": {"holderIdentity": "other"}});
    client.patch(LEASES, &key, "", PatchType::Merge, &takeover).await.unwrap();
    lone.until(false).await;
}

#[tokio::test]
async fn restored_server_takes_the_lease_of_the_lone_server_in_its_backup() {
    for peers in [Peers::None, Peers::Group] {
        let client = cluster().await;
        Candidate::start(&client, "knarr_1", Peers::None).until(true).await;
        Candidate::start(&client, "knarr_2", peers).until(true).await;
    }
}

#[tokio::test]
async fn lone_server_stops_leading_while_its_store_is_stalled() {
    let (store, mut pump) =
        Store::simulated(&SimDisk::default(), &Arc::default(), StoreConfig::default()).unwrap();
    // The store writes only while this is polled.
    let mut writer = std::pin::pin!(async {
        loop {
            while pump.step() || pump.work() {}
            sleep(Duration::from_millis(1)).await;
        }
    });

    let start = async {
        let client = cluster_on(store.clone()).await;
        let mut lease = lease("knarr_1", Peers::None);
        lease.timing.renew_deadline = DURATION;
        lease.blocked_at = Arc::new(move || store.blocked_at().map(|revision| revision.0));
        let mut lone = Candidate::with_lease(client.clone(), lease);
        lone.until(true).await;
        (client, lone)
    };
    let (client, mut lone) = tokio::select! { started = start => started, it = &mut writer => it };

    let heartbeat = json!({"metadata": {"name": "n1"}});
    tokio::select! {
        result = client.create(LEASES, "kube-node-lease", &heartbeat) => panic!("{result:?}"),
        () = lone.until(false) => {}
    }
    tokio::select! { () = lone.until(true) => {}, _ = writer => {} }
}
