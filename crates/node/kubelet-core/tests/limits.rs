//! References cannot multiply a small Pod into a large configuration.

use knarr_api_core::KubernetesVersion::V1_36;
use knarr_json_core::{Value, json};
use knarr_kubelet_core::config::{RunContainerOptions, container};
use knarr_kubelet_core::env::{DownwardContext, Sources, environment};
use knarr_kubelet_core::probes::{self, ProbeKind};
use knarr_kubelet_core::volumes::contents;
use knarr_typed_core::Pod;

use crate::volume_use::with_mounts;

const KIB: usize = 1024;

/// A ConfigMap `big` with 100 KiB under the key `k`.
fn sources() -> Sources {
    let big = json!({"data": {"k": "x".repeat(100 * KIB)}});
    Sources { config_maps: [("big".to_owned(), big)].into(), ..Sources::default() }
}

fn pod(spec: &Value) -> Pod {
    knarr_json_core::from_value(json!({"spec": with_mounts(spec.clone())})).unwrap()
}

/// The error for the first of `copies` equal containers.
fn error_of(mut spec: Value, copies: usize) -> Option<String> {
    spec["name"] = "c".into();
    let pod = pod(&json!({"containers": vec![spec; copies]}));
    let spec = &pod.spec.as_ref().unwrap().containers[0];

    let configure = |envs| {
        let volumes = [("v".to_owned(), "/v".to_owned())].into();
        container(&pod, spec, 0, &RunContainerOptions { envs, volumes, ..Default::default() })
            .map_err(|error| error.message)
    };
    environment(&pod, spec, &sources(), &DownwardContext::default())
        .map_err(|error| error.message)
        .and_then(configure)
        .err()
}

#[test]
fn doubling_variables_are_rejected_by_name_at_128_kib() {
    let doubled = |n| json!({"name": format!("V{n}"), "value": format!("$(V{})", n - 1).repeat(2)});
    let first = json!({"name": "V0", "value": "xx"});
    let env = |last: usize| [first.clone()].into_iter().chain((1..=last).map(doubled));
    assert_eq!(error_of(json!({"env": Vec::from_iter(env(16))}), 1), None);
    assert_eq!(
        error_of(json!({"env": Vec::from_iter(env(20))}), 1).unwrap(),
        "failed to expand environment variable V17: $(V16) makes it longer than 131072 bytes"
    );
}

#[test]
fn every_kind_of_reference_counts_towards_the_container_limit() {
    let import = json!({"configMapRef": {"name": "big"}});
    let key = json!({"configMapKeyRef": {"name": "big", "key": "k"}});

    for (field, item) in [
        ("envFrom", import.clone()),
        ("env", json!({"name": "E", "valueFrom": key})),
        ("env", json!({"name": "E", "value": "$(k)"})),
        ("command", json!("$(k)")),
        ("args", json!("$(k)")),
        ("volumeMounts", json!({"name": "v", "mountPath": "/v", "subPathExpr": "$(k)"})),
    ] {
        let error = |references: usize, containers| {
            let mut spec = json!({"envFrom": [import]});
            spec[field] = vec![item.clone(); references].into();
            error_of(spec, containers).unwrap_or_default()
        };

        assert_eq!(error(19, 4), "", "{item}");
        assert!(error(21, 1).ends_with("more than 2097152 bytes to the container"), "{item}");
        assert!(error(11, 8).ends_with("more than 1048576 bytes to the container"), "{item}");
    }
}

#[test]
fn probe_command_is_limited() {
    let pod = pod(&json!({"containers": [{"name": "c",
        "env": [{"name": "k", "value": "x".repeat(100 * KIB)}],
        "livenessProbe": {"exec": {"command": ["$(k)$(k)"]}}}]}));
    let error = probes::check(&pod, "c", ProbeKind::Liveness, &[], V1_36)
        .map_err(|error| error.message)
        .err();
    assert_eq!(error.unwrap(), "failed to expand command: $(k) makes it longer than 131072 bytes");
}

#[test]
fn files_of_all_volumes_share_one_limit() {
    let error = |count: usize| {
        let volume = |n| json!({"name": format!("v{n}"), "configMap": {"name": "big"}});
        let volumes = Vec::from_iter((0..count).map(volume));
        let pod = pod(&json!({"containers": [], "volumes": volumes}));
        contents(&pod, &sources(), &DownwardContext::default()).map_err(|error| error.message).err()
    };
    assert_eq!(error(650), None);
    assert!(error(660).unwrap().ends_with("volumes exceed 64 MiB"));
}

#[test]
fn empty_files_count_towards_the_volume_limit() {
    let keys = Value::from_iter((0..100).map(|n| (format!("k{n}"), "")));
    let config_maps = [("keys".to_owned(), json!({"data": keys}))].into();
    let sources = Sources { config_maps, ..Sources::default() };
    let error = |count: usize| {
        let volume = |n| json!({"name": format!("v{n}"), "configMap": {"name": "keys"}});
        let volumes = Vec::from_iter((0..count).map(volume));
        let pod = pod(&json!({"containers": [], "volumes": volumes}));
        contents(&pod, &sources, &DownwardContext::default()).map_err(|error| error.message).err()
    };
    assert_eq!(error(163), None);
    assert!(error(164).unwrap().ends_with("volumes exceed 64 MiB"));
}

#[test]
fn mount_points_count_towards_the_volume_limit() {
    let outer = json!({"name": "outer", "mountPath": "/a", "subPath": "x".repeat(100 * KIB)});
    let inner = (0..700).map(|n| json!({"name": "inner", "mountPath": format!("/a/{n}")}));
    let pod = pod(&json!({"volumes": [{"name": "outer", "configMap": {"name": "big"}}],
        "containers": [{"name": "c", "volumeMounts": Vec::from_iter(inner.chain([outer]))}]}));
    let error = contents(&pod, &sources(), &DownwardContext::default())
        .map_err(|error| error.message)
        .err();
    assert!(error.unwrap().ends_with("volumes exceed 64 MiB"));
}

#[test]
fn service_variables_are_limited_per_container() {
    let services = (0..11).map(|n| (format!("S{n}"), "x".repeat(100 * KIB))).collect();
    let downward = DownwardContext { services, ..DownwardContext::default() };
    let error = |containers: usize| {
        let pod = pod(&json!({"containers": vec![json!({"name": "c"}); containers]}));
        let spec = &pod.spec.as_ref().unwrap().containers[0];
        environment(&pod, spec, &sources(), &downward).map_err(|error| error.message).err()
    };

    assert_eq!(error(4), None);
    assert!(error(8).unwrap().ends_with("set enableServiceLinks to false"));
}
