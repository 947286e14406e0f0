//! A read that fails never stands for an empty or absent thing.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use knarr_cri_core::{PodSandboxAttributes, PodSandboxStats};

use super::*;

/// Makes reads of a file fail with EIO, as those of the first page of a process's memory do.
fn break_file(path: &Path) {
    let link = path.with_file_name(".broken");
    symlink("/proc/self/mem", &link).unwrap();
    fs::rename(link, path).unwrap();
}

fn restart_under_disk_pressure(fixture: &mut Fixture) {
    // More than any disk has. As a hard threshold it would leave nothing allocatable.
    let signal = || "imagefs.available".to_owned();
    let thresholds = ThresholdConfig {
        soft: [(signal(), "1000Ti".to_owned())].into(),
        soft_grace_period: [(signal(), SignedDuration::from_millis(1))].into(),
        ..ThresholdConfig::default()
    };
    fixture.config.eviction.thresholds = thresholds.thresholds().unwrap();
    fixture.replace_agent();
}

#[tokio::test]
async fn missing_resolv_conf_fails_the_sandbox_until_it_exists() {
    let fixture =
        Fixture::configured(|config| config.resolv_conf = config.pods_dir.join("mistyped")).await;
    fixture.create("p", "Never").await;
    fixture.wait_for_event("FailedCreatePodSandBox", "failed to read --resolv-conf").await;
    assert!(fixture.runtime.state().sandboxes.is_empty());

    fs::write(&fixture.config.resolv_conf, "nameserver 192.0.2.1\n").unwrap();
    fixture.wait_for_phase("p", "Running").await;
}

#[tokio::test]
async fn static_pod_keeps_running_while_its_manifest_and_the_cache_are_unreadable() {
    let fixture = Fixture::new().await;
    let manifests = fixture.dir.path().join("manifests");
    let write_manifest = |name: &str| {
        let container = json!({"name": name, "image": "r/i:1"});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
            "spec": {"containers": [container]}});
        fs::write(manifests.join(name), pod.to_string()).unwrap();
    };
    write_manifest("web");
    fixture.wait_for_phase("web-node", "Running").await;

    break_file(&fixture.config.state_dir.join("node/static-pods.json"));
    break_file(&manifests.join("web"));
    // Once this Pod runs, the directory has been read again.
    write_manifest("later");
    fixture.wait_for_phase("later-node", "Running").await;

    let calls = fixture.runtime.state().calls.clone();
    assert!(!calls.iter().any(|call| call.starts_with("stop")), "{calls:?}");
}

#[tokio::test]
async fn kubelet_does_not_start_without_the_allocations_of_running_pods() {
    let mut fixture = Fixture::new().await;
    fixture.create("p", "Never").await;
    fixture.wait_for_phase("p", "Running").await;
    fixture.agent = Agent(None);

    break_file(&fixture.config.state_dir.join("node/devices.json"));
    let runtime = fixture.runtime.clone();
    let cri = Cri { runtime: runtime.clone(), images: runtime.clone() };
    let informers = Informers::new(fixture.client.clone());
    let drained = watch::channel(true).1;
    let ended = knarr_kubelet::run(fixture.config.clone(), cri, runtime, informers, drained).await;

    let error = ended.unwrap_err().to_string();
    assert!(error.contains("devices.json: Input/output error"), "{error}");
}

#[tokio::test]
async fn failed_measurement_does_not_choose_the_pod_to_evict() {
    let mut fixture = Fixture::new().await;
    for name in ["small", "large"] {
        fixture.create_with(name, "Always", json!({"name": name})).await;
        fixture.wait_for_phase(name, "Running").await;
    }

    // An exited container has no statistics, which does not make its Pod unmeasurable.
    fixture.runtime.exit_unheard("small-0", 1);
    {
        let mut state = fixture.runtime.state();
        let stats = state.sandboxes.values().map(|sandbox| {
            let metadata = sandbox.metadata.clone();
            let attributes = PodSandboxAttributes { metadata, ..Default::default() };
            PodSandboxStats { attributes, ..Default::default() }
        });
        state.stats = stats.collect();
        // Evicting either would relieve any disk.
        state.layer_bytes = [("small-0", 1 << 48), ("large-0", 1 << 49)].into();
        state.unmeasurable_once = Some("large-0");
    }

    restart_under_disk_pressure(&mut fixture);

    fixture.wait_for_phase("large", "Failed").await;
    let calls = fixture.runtime.state().calls.clone();
    assert_eq!(calls.iter().find(|call| call.starts_with("stop")).unwrap(), "stop large-0");
}

#[tokio::test]
async fn unreadable_container_fs_evicts_and_rejects_no_pod() {
    let mut fixture = Fixture::new().await;
    fixture.create_with("first", "Always", json!({"name": "first"})).await;
    fixture.wait_for_phase("first", "Running").await;

    let missing = fixture.dir.path().join("missing");
    fixture.runtime.state().container_fs = Some(missing.display().to_string());
    restart_under_disk_pressure(&mut fixture);
    fixture.create_with("later", "Always", json!({"name": "later"})).await;
    fixture.wait_for_phase("later", "Running").await;

    let calls = fixture.runtime.state().calls.clone();
    assert!(!calls.iter().any(|call| call.starts_with("stop")), "{calls:?}");
}
