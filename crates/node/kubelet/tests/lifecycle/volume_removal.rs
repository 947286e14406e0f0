//! Which directories of local volumes the node removes when it is asked to.

use std::fs;

use knarr_pod_api_core::kept_volumes::FINALIZER;
use knarr_pod_api_core::storage::{LOCAL_PATH_PROVISIONER, LOCAL_VOLUMES_RELEASED, PROVISIONED_BY};

use super::*;

impl Fixture {
    async fn create_provisioned(&self, name: &str, phase: &str, change: impl FnOnce(&mut Value)) {
        let mut volume = json!({
            "metadata": {"name": name, "annotations": {PROVISIONED_BY: LOCAL_PATH_PROVISIONER}},
            "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"],
                "hostPath": {"path": "/unused"}, "persistentVolumeReclaimPolicy": "Delete",
                "claimRef": {"namespace": "default", "name": "data", "uid": "1"}}});
        change(&mut volume);
        self.client.create(VOLUMES, "", &volume).await.unwrap();

        let status = json!({"status": {"phase": phase}});
        let key = ObjectKey::new("", name);
        self.client.patch(VOLUMES, &key, "status", PatchType::Merge, &status).await.unwrap();
    }
}

#[tokio::test]
async fn only_released_and_absent_volumes_are_removed() {
    let fixture = Fixture::new().await;
    fixture.create_provisioned("pvc-released", "Released", |_| {}).await;
    fixture.create_provisioned("pvc-bound", "Bound", |_| {}).await;
    let retain = |it: &mut Value| it["spec"]["persistentVolumeReclaimPolicy"] = "Retain".into();
    fixture.create_provisioned("pvc-retained", "Released", retain).await;
    let keep = |it: &mut Value| it["metadata"]["finalizers"] = json!([FINALIZER]);
    fixture.create_provisioned("pvc-kept", "Released", keep).await;
    let offer = |it: &mut Value| it["spec"]["claimRef"]["uid"] = Value::Null;
    fixture.create_provisioned("pvc-offered", "Released", offer).await;

    let wanted = ["pvc-bound", "pvc-retained", "pvc-kept", "pvc-offered"];
    let unwanted = ["pvc-released", "pvc-absent"];
    let invalid = ["../outside"];
    let names = [&wanted[..], &unwanted, &invalid].concat();
    let volumes = fixture.config.state_dir.join("volumes");
    for name in &names {
        fs::create_dir_all(volumes.join(name)).unwrap();
        fs::write(volumes.join(name).join("data"), "rows").unwrap();
    }
    // Its disk is not mounted, so its removal fails.
    std::os::unix::fs::symlink("/missing/pvc-unmounted", volumes.join("pvc-unmounted")).unwrap();

    let node = ObjectKey::new("", "node");
    fixture.node_says(|status| status["conditions"].as_array().map(drop)).await;
    let requests = format!("{},pvc-unmounted", names.join(","));
    let patch = json!({"metadata": {"annotations": {LOCAL_VOLUMES_RELEASED: requests.as_str()}}});
    fixture.client.patch(NODES, &node, "", PatchType::Merge, &patch).await.unwrap();

    let remaining = async || {
        let node = fixture.client.get(NODES, &node).await.unwrap();
        node["metadata"]["annotations"][LOCAL_VOLUMES_RELEASED].clone()
    };
    eventually!("the node has answered", remaining().await != requests.as_str());
    assert_eq!(remaining().await, format!("{},pvc-unmounted", wanted.join(",")).as_str());
    for name in names {
        assert_eq!(volumes.join(name).join("data").exists(), !unwanted.contains(&name), "{name}");
    }
}

#[tokio::test]
async fn volume_that_cannot_be_read_is_not_removed() {
    let mut fixture = Fixture::new().await;
    fixture.node_says(|status| status["conditions"].as_array().map(drop)).await;
    let role = json!({"metadata": {"name": "guest"}, "rules": [
        {"apiGroups": ["*"], "resources": ["*"],
            "verbs": ["list", "watch", "create", "patch", "update"]},
        {"apiGroups": ["*"], "resources": ["nodes", "leases"], "verbs": ["get"]}]});
    let binding = json!({"metadata": {"name": "guest"},
        "roleRef": {"kind": "ClusterRole", "name": "guest"},
        "subjects": [{"kind": "User", "name": "guest"}]});
    for (plural, object) in [("clusterroles", role), ("clusterrolebindings", binding)] {
        let resource = Resource::new("rbac.authorization.k8s.io/v1", plural);
        fixture.client.create(resource, "", &object).await.unwrap();
    }
    fixture.agent =
        Agent::start(fixture.config.clone(), fixture.runtime.clone(), fixture.guest.clone());

    let volume = fixture.config.state_dir.join("volumes/pvc-a");
    fs::create_dir_all(&volume).unwrap();
    // The node drops the invalid name, which shows that it has read the list.
    let requests = "pvc-a,../invalid";
    let node = ObjectKey::new("", "node");
    let patch = json!({"metadata": {"annotations": {LOCAL_VOLUMES_RELEASED: requests}}});
    fixture.client.patch(NODES, &node, "", PatchType::Merge, &patch).await.unwrap();

    let remaining = async || {
        let node = fixture.client.get(NODES, &node).await.unwrap();
        node["metadata"]["annotations"][LOCAL_VOLUMES_RELEASED].clone()
    };
    eventually!("the node has answered", remaining().await != requests);
    assert_eq!(remaining().await, "pvc-a");
    assert!(volume.exists());
}
