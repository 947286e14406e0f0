//! What node agents and scripts rely on: the kubelet's files, endpoints and Events.

use std::fs;
use std::os::unix::fs::symlink;

use super::*;

async fn eventually(mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(PATIENCE, waiting).await.unwrap();
}

#[tokio::test]
async fn container_log_link_lives_as_long_as_its_container() {
    let mut world = World::new().await;
    world.create("p", "Never").await;
    let pod = world.wait_for_phase("p", "Running").await;
    let links = world.config.system_logs_dir.join("containers");
    let link = links.join("p_default_c-c-0.log");
    let uid = pod["metadata"]["uid"].as_str().unwrap();
    let log = world.config.logs_dir.join(format!("default_p_{uid}/c/0.log"));
    assert_eq!(fs::read_link(&link).unwrap(), log);

    // As after an upgrade from a release without links.
    fs::remove_file(&link).unwrap();
    let (dead, foreign) = (links.join("dead.log"), links.join("foreign.log"));
    symlink(world.config.logs_dir.join("gone/0.log"), &dead).unwrap();
    symlink(world.dir.path().join("other/0.log"), &foreign).unwrap();
    world.replace_agent();
    eventually(async || link.exists() && !dead.is_symlink()).await;

    world.client.delete(PODS, &ObjectKey::new("default", "p"), &json!({})).await.unwrap();
    world.wait("p", |pod| pod.is_none()).await;
    assert!(!link.is_symlink() && foreign.is_symlink());
}

impl World {
    /// Creates the Pod `p` with these fields in its spec and in its container.
    async fn create_spec(&self, mut spec: Value, mut container: Value) {
        (container["name"], container["image"]) = ("c".into(), "registry/i:1".into());
        (spec["nodeName"], spec["containers"]) = ("node".into(), json!([container]));
        spec["automountServiceAccountToken"] = false.into();
        let pod = json!({"metadata": {"name": "p"}, "spec": spec});
        self.client.create(PODS, "default", &pod).await.unwrap();
    }
}

#[tokio::test]
async fn recursive_read_only_mount_depends_on_the_runtime_handler() {
    let refusal = "failed to resolve recursive read-only mode: volume \"v\" requested recursive \
                   read-only mode, but it is not supported by the runtime";
    for (mode, pointer, expected) in [
        ("IfPossible", "/containerID", "fake://c-0"),
        ("Enabled", "/state/waiting/message", refusal),
    ] {
        let world = World::new().await;
        let mount = json!({"name": "v", "mountPath": "/v", "readOnly": true,
            "recursiveReadOnly": mode});
        let spec = json!({"volumes": [{"name": "v", "emptyDir": {}}]});
        world.create_spec(spec, json!({"volumeMounts": [mount]})).await;
        let status = world.wait_for_container(pointer, expected).await;
        let mount = &status["containerStatuses"][0]["volumeMounts"][0];
        assert_eq!(mount["recursiveReadOnly"], "Disabled");
    }
}
