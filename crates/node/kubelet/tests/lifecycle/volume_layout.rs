//! The layout of Pod directories: upstream's for new Pods, and that of state format 3 for the Pods
//! that have it.

use std::fs;
use std::path::{Path, PathBuf};

use super::*;

const CONFIG_MAPS: Resource = Resource::new("v1", "configmaps");
const LOCAL: &str = "volumes/kubernetes.io~local-volume/pv";

fn read(file: impl AsRef<Path>) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

fn entries(dir: &Path) -> Vec<String> {
    let names = fs::read_dir(dir).unwrap().map(|it| it.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

impl Fixture {
    /// Creates the Pod `p` with four volumes while no agent runs. Returns its directory and that of
    /// its local volume, which has a file `note`.
    async fn create_unseen(&mut self, restart_policy: &str) -> (PathBuf, PathBuf) {
        self.agent = Agent(None);
        let local = self.create_folder().await;
        fs::create_dir(&local).unwrap();
        fs::write(local.join("note"), "kept").unwrap();

        let map = json!({"metadata": {"name": "map"}, "data": {"key": "one"}});
        self.client.create(CONFIG_MAPS, "default", &map).await.unwrap();

        let token = json!({"sources": [{"serviceAccountToken": {"path": "token"}}]});
        let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
            {"name": "map", "configMap": {"name": "map"}}, {"name": "scratch", "emptyDir": {}},
            {"name": "token", "projected": token}]);
        let mounts = ["data", "map", "scratch", "token"]
            .map(|name| json!({"name": name, "mountPath": format!("/{name}")}));
        let pod = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "node", "volumes": volumes,
            "automountServiceAccountToken": false, "restartPolicy": restart_policy,
            "containers": [{"name": "c", "image": "registry/i:1", "volumeMounts": mounts}]}});

        let pod = self.client.create(PODS, "default", &pod).await.unwrap();
        (self.config.pods_dir.join("pods").join(pod["metadata"]["uid"].as_str().unwrap()), local)
    }

    async fn start_agent_and_pod(&mut self) {
        self.replace_agent();
        self.wait_for_phase("p", "Running").await;
    }

    /// What the newest container has mounted at a path.
    fn host_path(&self, inside: &str) -> PathBuf {
        let mounts = self.runtime.state().last_mounts.clone();
        mounts.into_iter().find(|it| it.container_path == inside).unwrap().host_path.into()
    }
}

#[tokio::test]
async fn new_pod_has_upstream_layout_and_releases_its_local_volume_when_it_ends() {
    let mut fixture = Fixture::new().await;
    let (pod, local) = fixture.create_unseen("Never").await;
    fixture.start_agent_and_pod().await;

    for (inside, outside) in [
        ("/map", "volumes/kubernetes.io~configmap/map"),
        ("/scratch", "volumes/kubernetes.io~empty-dir/scratch"),
        ("/token", "volumes/kubernetes.io~projected/token"),
        ("/etc/hosts", "etc-hosts"),
    ] {
        assert_eq!(fixture.host_path(inside), pod.join(outside));
        assert!(pod.join(outside).exists(), "{outside}");
    }
    assert_eq!(read(pod.join(LOCAL).join("note")), "kept");

    fixture.runtime.exit_unheard("c-0", 0);
    eventually!("the local volume is removed", !pod.join(LOCAL).exists());
    assert_eq!(read(local.join("note")), "kept");
}

#[tokio::test]
async fn local_volume_is_bound_again_after_a_reboot_and_survives_orphan_cleanup() {
    let mut fixture = Fixture::new().await;
    let (pod, local) = fixture.create_unseen("Always").await;
    // A reboot leaves the mount point.
    fs::create_dir_all(pod.join(LOCAL)).unwrap();
    fixture.start_agent_and_pod().await;
    assert_eq!(read(pod.join(LOCAL).join("note")), "kept");

    fixture.agent = Agent(None);
    let at_once = json!({"gracePeriodSeconds": 0});
    fixture.client.delete(PODS, &ObjectKey::new("default", "p"), &at_once).await.unwrap();
    fixture.runtime = Arc::default();
    fixture.replace_agent();
    eventually!("the Pod's directory is removed", !pod.exists());
    assert_eq!(read(local.join("note")), "kept");
}

#[tokio::test]
async fn pod_of_state_format_3_keeps_its_layout_and_its_volumes_are_refreshed() {
    let mut fixture = Fixture::new().await;
    let (pod, local) = fixture.create_unseen("Always").await;
    let volumes = pod.join("volumes");
    for name in ["map", "scratch", "token"] {
        fs::create_dir_all(volumes.join(name)).unwrap();
    }
    fs::write(volumes.join("scratch/file"), "kept").unwrap();
    fs::write(pod.join("hosts"), "").unwrap();
    fixture.start_agent_and_pod().await;
    for name in ["map", "scratch", "token"] {
        assert_eq!(fixture.host_path(&format!("/{name}")), volumes.join(name));
    }
    assert_eq!(fixture.host_path("/etc/hosts"), pod.join("hosts"));
    assert_eq!(fixture.host_path("/data"), local);
    assert_eq!(read(volumes.join("scratch/file")), "kept");

    let key = ObjectKey::new("default", "map");
    let two = json!({"data": {"key": "two"}});
    fixture.client.patch(CONFIG_MAPS, &key, "", PatchType::Merge, &two).await.unwrap();
    eventually!("the ConfigMap volume is updated", read(volumes.join("map/key")) == "two");
    // A new agent requests a new token.
    let first = read(volumes.join("token/token"));
    fixture.replace_agent();
    eventually!(
        "the token is renewed",
        !["", &*first].contains(&&*read(volumes.join("token/token")))
    );
    assert_eq!(entries(&volumes), ["map", "scratch", "token"]);

    fixture.client.delete(PODS, &ObjectKey::new("default", "p"), &json!({})).await.unwrap();
    fixture.wait("p", |pod| pod.is_none()).await;
    assert!(!pod.exists());
    assert_eq!(read(local.join("note")), "kept");
}

#[tokio::test]
async fn unused_volume_is_set_up_only_when_an_ephemeral_container_mounts_it() {
    let fixture = Fixture::new().await;
    let volumes = json!([{"name": "map", "configMap": {"name": "map"}},
        {"name": "unused", "secret": {"secretName": "missing"}}]);
    let pod = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "node", "volumes": volumes,
        "automountServiceAccountToken": false,
        "containers": [{"name": "c", "image": "registry/i:1"}]}});
    let pod = fixture.client.create(PODS, "default", &pod).await.unwrap();
    let pod = fixture.config.pods_dir.join("pods").join(pod["metadata"]["uid"].as_str().unwrap());
    fixture.wait_for_phase("p", "Running").await;
    assert!(!pod.join("volumes").exists());

    let map = json!({"metadata": {"name": "map"}, "data": {"key": "one"}});
    fixture.client.create(CONFIG_MAPS, "default", &map).await.unwrap();
    let debug = json!({"spec": {"ephemeralContainers": [{"name": "debug", "image": "registry/i:1",
        "volumeMounts": [{"name": "map", "mountPath": "/map"}]}]}});
    let key = ObjectKey::new("default", "p");
    fixture
        .client
        .patch(PODS, &key, "ephemeralcontainers", PatchType::Merge, &debug)
        .await
        .unwrap();
    let is_mounted =
        || fixture.runtime.state().last_mounts.iter().any(|it| it.container_path == "/map");
    eventually!("the volume is mounted", is_mounted());
    assert_eq!(read(fixture.host_path("/map").join("key")), "one");

    // As if an earlier release had set up the other volume.
    fs::create_dir_all(pod.join("volumes/kubernetes.io~secret/unused")).unwrap();
    let at_once = json!({"gracePeriodSeconds": 0});
    fixture.client.delete(PODS, &key, &at_once).await.unwrap();
    eventually!("the Pod's directory is removed", !pod.exists());
}
