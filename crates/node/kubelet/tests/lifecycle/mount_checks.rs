//! What the kubelet checks of a PersistentVolume before a Pod mounts it. The expected messages are
//! upstream's.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::*;

const ELSEWHERE: &str =
    r#"MountVolume.NodeAffinity check failed for volume "pv" : no matching NodeSelectorTerms"#;

/// A `local` PersistentVolume on the nodes that have the label `disk`.
fn local_volume(path: &Path) -> Value {
    let term = json!({"matchExpressions": [{"key": "disk", "operator": "Exists"}]});
    json!({"metadata": {"name": "pv"}, "spec": {"local": {"path": path},
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"],
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}})
}

fn pod_with_claim() -> Value {
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    json!({"metadata": {"name": "p"}, "spec": {"nodeName": "node", "volumes": volumes,
        "automountServiceAccountToken": false,
        "containers": [{"name": "c", "image": "registry/i:1", "volumeMounts": mounts(&volumes)}]}})
}

impl Fixture {
    fn disk(&self) -> PathBuf {
        let path = self.dir.path().join("disk");
        fs::create_dir_all(&path).unwrap();
        path
    }

    async fn set_disk_label(&self, value: Value) {
        self.node_says(|status| status["conditions"].as_array().map(drop)).await;
        let patch = json!({"metadata": {"labels": {"disk": value}}});
        let key = ObjectKey::new("", "node");
        self.client.patch(NODES, &key, "", PatchType::Merge, &patch).await.unwrap();
    }

    async fn start_with(&self, volume: Value, pod: &Value) {
        self.bind(volume).await;
        self.client.create(PODS, "default", pod).await.unwrap();
    }

    async fn wait_for_message(&self, part: &str) {
        let has_message = async || {
            let events = self.client.list(EVENTS, "default", "").await.unwrap();
            let mut events = events["items"].as_array().unwrap().iter();
            events.any(|event| event["message"].as_str().is_some_and(|it| it.contains(part)))
        };
        eventually!(part, has_message().await);
    }

    fn container_count(&self) -> usize {
        self.runtime.state().containers.len()
    }
}

#[tokio::test]
async fn pod_waits_until_the_node_matches_its_volumes_affinity() {
    let fixture = Fixture::new().await;
    fixture.start_with(local_volume(&fixture.disk()), &pod_with_claim()).await;
    fixture.wait_for_message(ELSEWHERE).await;
    assert_eq!(fixture.container_count(), 0);

    fixture.set_disk_label("here".into()).await;
    fixture.wait_for_phase("p", "Running").await;
}

#[tokio::test]
async fn host_path_of_another_node_is_not_created() {
    let fixture = Fixture::new().await;
    let path = fixture.disk().join("data");
    let mut volume = local_volume(&path);
    volume["spec"]["local"] = Value::Null;
    volume["spec"]["hostPath"] = json!({"path": path, "type": "DirectoryOrCreate"});

    fixture.start_with(volume, &pod_with_claim()).await;
    fixture.wait_for_message(ELSEWHERE).await;
    assert!(!path.exists());
}

#[tokio::test]
async fn ephemeral_container_does_not_get_the_volume_of_another_node() {
    let fixture = Fixture::new().await;
    let mut pod = pod_with_claim();
    let mounts = std::mem::take(&mut pod["spec"]["containers"][0]["volumeMounts"]);
    fixture.start_with(local_volume(&fixture.disk()), &pod).await;
    fixture.wait_for_phase("p", "Running").await;

    let shell = json!({"name": "shell", "image": "registry/i:1", "volumeMounts": mounts});
    let patch = json!({"spec": {"ephemeralContainers": [shell]}});
    let key = ObjectKey::new("default", "p");
    let subresource = "ephemeralcontainers";
    fixture.client.patch(PODS, &key, subresource, PatchType::Strategic, &patch).await.unwrap();

    fixture.wait_for_message(ELSEWHERE).await;
    assert_eq!(fixture.container_count(), 1);
}

#[tokio::test]
async fn running_pod_restarts_its_container_without_the_label_and_with_a_terminating_claim() {
    let mut fixture = Fixture::new().await;
    fixture.set_disk_label("here".into()).await;
    fixture.start_with(local_volume(&fixture.disk()), &pod_with_claim()).await;
    fixture.wait_for_phase("p", "Running").await;

    fixture.set_disk_label(Value::Null).await;
    fixture.client.delete(CLAIMS, &ObjectKey::new("default", "data"), &json!({})).await.unwrap();
    fixture.agent = Agent(None);
    fixture.runtime.exit_unheard("c-0", 1);
    fixture.replace_agent();

    let has_restarted = |pod: &Value| pod["status"]["containerStatuses"][0]["restartCount"] == 1;
    fixture.wait("p", |pod| pod.is_some_and(has_restarted)).await;
}

#[tokio::test]
async fn host_path_volume_with_mount_options_is_refused() {
    let fixture = Fixture::new().await;
    let volume = json!({"metadata": {"name": "pv"}, "spec": {"hostPath": {"path": fixture.disk()},
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "mountOptions": ["ro"]}});

    fixture.start_with(volume, &pod_with_claim()).await;
    fixture
        .wait_for_message(r#"MountOptionSupport check failed for volume "pv" : mount opt"#)
        .await;
    assert_eq!(fixture.container_count(), 0);
}

#[tokio::test]
async fn local_volume_that_is_a_file_is_refused() {
    let fixture = Fixture::new().await;
    fixture.set_disk_label("here".into()).await;
    let file = fixture.disk().join("file");
    fs::write(&file, "").unwrap();

    fixture.start_with(local_volume(&file), &pod_with_claim()).await;
    fixture.wait_for_message("is not a directory").await;
    assert_eq!(fixture.container_count(), 0);
}

#[tokio::test]
async fn read_only_volume_keeps_its_group_and_gives_its_gid_to_the_container() {
    for is_read_only_by_claim in [true, false] {
        let fixture = Fixture::new().await;
        fixture.set_disk_label("here".into()).await;
        let mut volume = local_volume(&fixture.disk());
        volume["metadata"]["annotations"] = json!({"pv.beta.kubernetes.io/gid": "4321"});
        let mut pod = pod_with_claim();
        pod["spec"]["securityContext"] = json!({"fsGroup": 1234});
        if is_read_only_by_claim {
            pod["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = true.into();
            volume["spec"]["mountOptions"] = json!(["noexec"]);
        } else {
            volume["spec"]["mountOptions"] = json!(["ro", "noexec"]);
        }

        fixture.start_with(volume, &pod).await;
        fixture.wait_for_phase("p", "Running").await;
        fixture.wait_for_message("has the mount options noexec, but").await;

        assert_ne!(fs::metadata(fixture.disk()).unwrap().gid(), 1234);
        let state = fixture.runtime.state();
        assert!(state.last_mounts.iter().any(|it| it.container_path == "/data" && it.readonly));
        assert_eq!(state.last_groups, [1234, 4321]);
    }
}
