//! Pods that leave the API while they run: their grace period, and their successors.

use knarr_kubelet_core::cpu_manager::{CpuManagerPolicy, parse_cpus};
use knarr_store::mvcc::{KeyRange, LeaseId, Op, Txn};

use super::*;

/// The grace period of a forced deletion.
const SHORT: Duration = Duration::from_secs(2);
const STORAGE_KEY: &str = "/registry/pods/default/p";

/// The Pod `p`, with a grace period of an hour.
fn slow_pod() -> Value {
    json!({"metadata": {"name": "p"}, "spec": {
        "nodeName": "node", "automountServiceAccountToken": false,
        "terminationGracePeriodSeconds": 3600,
        "containers": [{"name": "c", "image": "registry/i:1"}]}})
}

/// The same, as an in-place restore marks it before the removal.
fn marked_pod() -> Value {
    let mut pod = slow_pod();
    pod["metadata"]["annotations"] = json!({"knarr.io/removed-by-restore": "true"});
    pod
}

impl Fixture {
    async fn run_pod(&self, pod: &Value) -> Value {
        self.client.create(PODS, "default", pod).await.unwrap();
        self.wait_for_phase("p", "Running").await
    }

    async fn write_store(&self, operation: Op) {
        self.store.txn(Txn { success: vec![operation], ..Txn::default() }).await.unwrap();
    }

    async fn remove_pod(&self) {
        self.write_store(Op::Delete { range: KeyRange::single(STORAGE_KEY) }).await;
    }

    /// Stores the Pod without validation and with its UID, as a restore does.
    async fn put_pod(&self, mut pod: Value) {
        pod["metadata"].as_object_mut().unwrap().remove("resourceVersion");
        let value = format!(
            r#"{{"kind":"Pod","apiVersion":"v1","metadata":{},"spec":{},"status":{}}}"#,
            pod["metadata"], pod["spec"], pod["status"]
        );

        let put = Op::Put { key: STORAGE_KEY.into(), value: value.into(), lease: LeaseId(0) };
        self.write_store(put).await;
    }

    /// Waits until the container is being stopped, and returns its grace period.
    async fn grace_period(&self) -> Duration {
        eventually!("the container is stopped", self.has_called("stop c-0"));
        self.runtime.state().last_grace
    }

    fn has_called(&self, call: &str) -> bool {
        self.runtime.state().calls.iter().any(|recorded| recorded == call)
    }

    /// Returns once the kubelet has handled all earlier changes.
    async fn run_later_pod(&self) {
        self.create_with("later", "Always", json!({"name": "later"})).await;
        self.wait_for_phase("later", "Running").await;
    }
}

#[tokio::test]
async fn removed_pod_gets_its_own_grace_period_unless_it_was_force_deleted() {
    for (pod, is_forced) in [(slow_pod(), true), (marked_pod(), false)] {
        let fixture = Fixture::new().await;
        fixture.run_pod(&pod).await;
        fixture.remove_pod().await;

        assert_eq!(fixture.grace_period().await == SHORT, is_forced);
    }
}

#[tokio::test]
async fn pod_that_is_missing_from_a_relist_gets_its_own_grace_period() {
    let fixture = Fixture::new().await;
    fixture.run_pod(&slow_pod()).await;

    let pause = fixture.agent.pause();
    fixture.remove_pod().await;
    let later = Op::Put { key: "later".into(), value: "".into(), lease: LeaseId(0) };
    fixture.write_store(later).await;
    fixture.store.compact(fixture.store.durable()).await.unwrap();
    drop(pause);

    assert!(fixture.grace_period().await > Duration::from_mins(59));
}

#[tokio::test]
async fn orphan_ends_before_its_successor_starts() {
    for does_first_search_fail in [false, true] {
        let mut fixture = Fixture::new().await;
        fixture.run_pod(&slow_pod()).await;

        fixture.agent = Agent(None);
        fixture.runtime.state().calls.clear();
        fixture.runtime.state().refuses_next_full_list = does_first_search_fail;
        fixture.remove_pod().await;
        fixture.client.create(PODS, "default", &slow_pod()).await.unwrap();
        fixture.replace_agent();
        fixture.wait_for_phase("p", "Running").await;

        let expected = ["stop c-0", "stop sandbox p-0", "remove c-0", "remove sandbox p-0"];
        let calls = fixture.runtime.state().calls.clone();
        assert!(calls.iter().take(4).eq(expected), "{calls:?}");
    }
}

#[tokio::test]
async fn pod_that_waits_for_its_predecessor_can_be_deleted() {
    let fixture = Fixture::new().await;
    fixture.run_pod(&marked_pod()).await;
    fixture.runtime.holds_stops.send_replace(true);
    fixture.remove_pod().await;

    fixture.create_with("p", "Always", json!({"name": "successor"})).await;
    fixture.run_later_pod().await;
    fixture.client.delete(PODS, &ObjectKey::new("default", "p"), &json!({})).await.unwrap();

    fixture.wait("p", |pod| pod.is_none()).await;
    assert!(!fixture.has_called("start successor-0"));
}

#[tokio::test]
async fn undecodable_pod_keeps_running_until_it_is_deleted() {
    let mut fixture = Fixture::new().await;
    let mut pod = fixture.run_pod(&slow_pod()).await;

    fixture.agent = Agent(None);
    pod["spec"]["hostPID"] = "of another type".into();
    fixture.put_pod(pod).await;
    fixture.replace_agent();
    fixture.run_later_pod().await;
    assert!(!fixture.has_called("stop c-0"));

    fixture.remove_pod().await;
    eventually!("the Pod is removed", fixture.has_called("remove sandbox p-0"));
}

#[tokio::test]
async fn pod_that_a_restore_brings_back_counts_for_admission() {
    let fixture = Fixture::configured(|config| config.max_pods = 1).await;
    let pod = fixture.run_pod(&marked_pod()).await;

    fixture.runtime.holds_stops.send_replace(true);
    fixture.remove_pod().await;
    fixture.grace_period().await;
    fixture.put_pod(pod).await;

    fixture.create_with("later", "Always", json!({"name": "later"})).await;
    assert_eq!(fixture.wait_for_phase("later", "Failed").await["status"]["reason"], "OutOfpods");

    fixture.runtime.holds_stops.send_replace(false);
    eventually!("the Pod runs again", fixture.has_called("start c-1"));
}

#[tokio::test]
async fn vanished_pod_frees_its_exclusive_cpus_promptly() {
    let fixture = Fixture::configured(|config| {
        config.cpu_manager.policy = CpuManagerPolicy::Static;
        config.cpu_manager.reserved = parse_cpus("0").unwrap();
    })
    .await;
    let mut pod = marked_pod();
    pod["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "1", "memory": "8Mi"}});

    fixture.run_pod(&pod).await;
    fixture.remove_pod().await;

    assert_eq!(fixture.grace_period().await, SHORT);
}
