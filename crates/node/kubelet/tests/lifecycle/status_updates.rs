//! Status updates beside other writers of a Pod's status.

use knarr_kubelet_core::status_patch;

use super::*;

impl Fixture {
    async fn patch_status(&self, status: Value) -> Value {
        let key = ObjectKey::new("default", "p");
        let patch = json!({"status": status});
        let pod = self.client.patch(PODS, &key, "status", PatchType::Strategic, &patch).await;
        pod.unwrap()["status"].take()
    }
}

#[tokio::test]
async fn conditions_that_are_set_while_a_pod_starts_are_kept() {
    let fixture = Fixture::new().await;
    fixture.create("p", "Never").await;
    for gate in 0..100 {
        let condition = json!({"type": format!("example.com/{gate}"), "status": "True"});
        fixture.patch_status(json!({"conditions": [condition]})).await;
    }
    let pod = fixture.wait_for_phase("p", "Running").await;
    assert_eq!(pod["status"]["conditions"].to_string().matches("example.com/").count(), 100);
}

#[tokio::test]
async fn overwritten_ready_condition_is_restored_each_time() {
    let fixture = Fixture::new().await;
    fixture.create("p", "Never").await;
    fixture.wait_for_phase("p", "Running").await;
    for _ in 0..5 {
        fixture.patch_status(json!({"conditions": [{"type": "Ready", "status": "False"}]})).await;
        fixture.wait("p", |pod| !pod.unwrap()["status"].to_string().contains("False")).await;
    }
}

#[tokio::test]
async fn status_patch_replaces_addresses_and_only_the_kubelets_conditions() {
    let fixture = Fixture::configured(|config| config.name = "other".to_owned()).await;
    fixture.create("p", "Never").await;
    let condition = |kind: &str, status: &str| {
        json!({"type": kind, "status": status,
            "lastProbeTime": null, "lastTransitionTime": null})
    };
    let status = |ip: &str, conditions: Value| {
        json!({"phase": "Pending", "qosClass": "BestEffort", "conditions": conditions,
            "podIP": ip, "podIPs": [{"ip": ip}], "hostIP": ip, "hostIPs": [{"ip": ip}]})
    };
    let unready = json!({"type": "Ready", "status": "False", "reason": "ContainersNotReady"});
    let first = status("10.0.0.1", json!([unready, condition("PodResizePending", "True")]));
    fixture.patch_status(status_patch(&first)).await;
    let ready = condition("Ready", "True");
    let target = condition("DisruptionTarget", "True");
    fixture.patch_status(json!({"conditions": [target]})).await;

    let stale = status("10.0.0.2", json!([ready, condition("DisruptionTarget", "False")]));
    let stored = fixture.patch_status(status_patch(&stale)).await;
    assert_eq!(stored, status("10.0.0.2", json!([ready, target])));
}
