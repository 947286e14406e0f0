//! Tests a Pod's environment variables, volume contents and CRI configurations.

use jiff::Timestamp;
use knarr_api_core::KubernetesVersion::{V1_36, V1_37};
use knarr_cri_core as cri;
use knarr_json_core::{Value, json};
use knarr_kubelet_core::config::{Paths, RunContainerOptions, Seccomp, cgroup, container, sandbox};
use knarr_kubelet_core::env::{DownwardContext, Sources, environment};
use knarr_kubelet_core::eviction::is_critical;
use knarr_kubelet_core::node_shutdown::{GracePeriod, period_of};
use knarr_kubelet_core::static_pods::{Owner, is_static, mirror_pod, mirrored_uid, static_pod};
use knarr_kubelet_core::sysctls::Allowlist;
use knarr_kubelet_core::volumes::{
    Content, Need, contents, fs_group, image_volumes, needs, single_pod_volumes,
};
use knarr_typed_core::{Container, Pod};

use crate::volume_use::with_mounts;

fn pod(spec: Value, quality: &str) -> Pod {
    let spec = with_mounts(spec);
    let metadata = json!({"name": "p", "namespace": "d", "uid": "u",
        "labels": {"app": "a\"b", "tier": "x"}});
    let pod = json!({"metadata": metadata, "spec": spec, "status": {"qosClass": quality}});
    knarr_json_core::from_value(pod).unwrap()
}

fn sources() -> Sources {
    let mut sources = Sources::default();
    let map = json!({"data": {"a": "1", "b": "two"}, "binaryData": {"bin": "AAE="}});
    sources.config_maps.insert("map".to_owned(), map);
    sources.secrets.insert("secret".to_owned(), json!({"data": {"k": "c2VzYW1l"}}));
    sources.tokens.insert((String::new(), 3600), "TOKEN".to_owned());
    for need in [Need::Secret, Need::ConfigMap] {
        sources.unknown.insert(need("unreadable".to_owned()), "no key".to_owned());
    }
    sources
}

fn downward() -> DownwardContext {
    DownwardContext {
        addresses: vec!["10.0.0.1".to_owned(), "fd00::1".to_owned()],
        node_addresses: vec!["192.0.2.1".to_owned()],
        allocatable: (4000, 8 << 30),
        allocatable_storage: 100,
        services: Default::default(),
        ..DownwardContext::default()
    }
}

fn only(pod: &Pod) -> Container {
    pod.spec.clone().unwrap().containers.remove(0)
}

/// The environment as `NAME=VALUE` words, or the error.
fn env_of(container: Value) -> String {
    let mut container = container;
    container["name"] = json!("c");
    let pod = pod(json!({"nodeName": "n", "containers": [container]}), "BestEffort");
    match environment(&pod, &only(&pod), &sources(), &downward()) {
        Ok(envs) => envs.iter().map(|(k, v)| format!("{k}={v}")).collect::<Vec<_>>().join(" "),
        Err(why) => format!("error: {why}"),
    }
}

fn env_from(source: Value) -> String {
    env_of(json!({"env": [{"name": "E", "valueFrom": source}]}))
}

#[test]
fn env_from_adds_its_prefix_and_precedes_env() {
    let from = json!({"envFrom": [{"prefix": "P_", "configMapRef": {"name": "map"}},
        {"secretRef": {"name": "secret"}},
        {"secretRef": {"name": "none", "optional": true}}],
        "env": [{"name": "E", "value": "$(P_a)-$(k)-$(later)-$$(k)"}, {"name": "later"}]});
    assert_eq!(env_of(from), "P_a=1 P_b=two k=sesame E=1-sesame-$(later)-$(k) later=");
    for (kind, error) in [
        ("configMapRef", "error: configmap \"none\" not found"),
        ("secretRef", "error: secret \"none\" not found"),
    ] {
        assert_eq!(env_of(json!({"envFrom": [{kind: {"name": "none"}}]})), error);
    }
}

#[test]
fn env_key_refs_resolve_and_missing_keys_are_named() {
    for (kind, name, key, optional, expected) in [
        ("configMapKeyRef", "map", "a", false, "E=1"),
        ("secretKeyRef", "secret", "k", false, "E=sesame"),
        ("configMapKeyRef", "map", "z", true, ""),
        ("secretKeyRef", "none", "z", true, ""),
        ("configMapKeyRef", "map", "z", false, "error: couldn't find key z in ConfigMap d/map"),
        ("secretKeyRef", "secret", "z", false, "error: couldn't find key z in Secret d/secret"),
        ("secretKeyRef", "none", "z", false, "error: secret \"none\" not found"),
    ] {
        let source = json!({kind: {"name": name, "key": key, "optional": optional}});
        assert_eq!(env_from(source), expected, "{kind} {name} {key}");
    }
}

#[test]
fn unreadable_object_fails_the_environment_also_if_it_is_optional() {
    for optional in [false, true] {
        let reference = json!({"name": "unreadable", "key": "k", "optional": optional});
        for kind in ["configMapKeyRef", "secretKeyRef"] {
            assert_eq!(env_from(json!({kind: reference})), "error: no key", "{kind}");
        }
        for kind in ["configMapRef", "secretRef"] {
            assert_eq!(env_of(json!({"envFrom": [{kind: reference}]})), "error: no key", "{kind}");
        }
    }
}

#[test]
fn env_field_refs_resolve_to_pod_fields() {
    for (path, expected) in [
        ("metadata.name", "E=p"),
        ("metadata.uid", "E=u"),
        ("metadata.labels['tier']", "E=x"),
        ("metadata.labels['none']", "E="),
        ("metadata.labels", "E=app=\"a\\\"b\"\ntier=\"x\""),
        ("spec.nodeName", "E=n"),
        ("status.podIP", "E=10.0.0.1"),
        ("status.podIPs", "E=10.0.0.1,fd00::1"),
        ("status.hostIP", "E=192.0.2.1"),
        ("status.phase", "error: unsupported fieldPath: status.phase"),
    ] {
        assert_eq!(env_from(json!({"fieldRef": {"fieldPath": path}})), expected, "{path}");
    }
}

#[test]
fn resource_field_refs_are_scaled_by_the_divisor() {
    for (resource, divisor, expected) in [
        ("limits.cpu", "", "E=2"),
        ("limits.cpu", "1m", "E=1500"),
        ("requests.cpu", "1", "E=1"),
        ("limits.memory", "1Mi", "E=8192"),
        ("requests.memory", "", "E=100"),
        ("other.cpu", "", "error: unsupported container resource : other.cpu"),
    ] {
        let resources =
            json!({"limits": {"cpu": "1500m"}, "requests": {"cpu": "10m", "memory": "100"}});
        let mut reference = json!({"resource": resource});
        if !divisor.is_empty() {
            reference["divisor"] = json!(divisor);
        }

        let env = json!([{"name": "E", "valueFrom": {"resourceFieldRef": reference}}]);
        assert_eq!(env_of(json!({"env": env, "resources": resources})), expected, "{resource}");
    }
}

/// The only volume's files as `PATH MODE CONTENT` lines, or a description of its other content.
fn volume(volume: Value) -> String {
    let mut volume = volume;
    volume["name"] = json!("v");
    let pod = pod(json!({"containers": [], "volumes": [volume]}), "BestEffort");

    match contents(&pod, &sources(), &downward()).map_err(|error| error.message) {
        Ok(volumes) => match &volumes[0].1 {
            Content::Files(_, files, _) => {
                let line = |file: &knarr_kubelet_core::volumes::File| {
                    let text = String::from_utf8_lossy(&file.bytes).into_owned();
                    format!("{} {:o} {text}", file.path, file.mode)
                };
                files.iter().map(line).collect::<Vec<_>>().join("\n")
            }
            other => format!("{other:?}"),
        },
        Err(error) => {
            error.strip_prefix("MountVolume.SetUp failed for volume \"v\" : ").unwrap().into()
        }
    }
}

const MAP_FILES: &str = "a 644 1\nb 644 two\nbin 644 \0\x01";

#[test]
fn volume_sources_produce_their_files_and_modes() {
    let token = json!({"serviceAccountToken": {"path": "token"}});
    let map = json!({"configMap": {"name": "map", "items": [{"key": "a", "path": "d/a"}]}});
    let item = json!({"path": "labels", "mode": 0o600,
        "fieldRef": {"fieldPath": "metadata.labels['tier']"}});
    let downward = json!({"downwardAPI": {"items": [item]}});
    let projected = json!({"projected": {"defaultMode": 0o444, "sources": [token, map, downward]}});
    assert_eq!(volume(projected), "token 444 TOKEN\nd/a 444 1\nlabels 600 x");

    assert_eq!(volume(json!({"configMap": {"name": "map"}})), MAP_FILES);
    let secret = json!({"secretName": "secret", "items": [{"key": "k", "path": "x", "mode": 256}]});
    assert_eq!(volume(json!({"secret": secret})), "x 400 sesame");
    assert_eq!(volume(json!({"configMap": {"name": "none", "optional": true}})), "");

    let empty = json!({"emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}});
    assert_eq!(volume(empty), "Empty { memory: true, limit: 1048576 }");
    let host = json!({"hostPath": {"path": "/dev", "type": "Directory"}});
    assert_eq!(volume(host), "Host(\"/dev\", \"Directory\")");
}

#[test]
fn missing_volume_source_or_key_is_named_in_the_error() {
    let item = |kind: &str, name: &str, of: &str| {
        volume(json!({kind: {name: of, "items": [{"key": "z", "path": "z"}]}}))
    };
    assert_eq!(item("configMap", "name", "map"), "configmap references non-existent config key: z");
    assert_eq!(item("secret", "secretName", "secret"), "references non-existent secret key: z");
    assert_eq!(item("configMap", "name", "none"), "configmap \"none\" not found");
    let token = json!({"serviceAccountToken": {"path": "token", "audience": "other"}});
    let token = volume(json!({"projected": {"sources": [token]}}));
    assert_eq!(token, "the service account token is not available yet");
}

#[test]
fn memory_empty_dir_size_is_the_smallest_applicable_limit() {
    let empty = |medium: &str, limit: Option<&str>, memory: Option<&str>| {
        let volume = json!({"name": "v", "emptyDir": {"medium": medium, "sizeLimit": limit}});
        let limits = memory.map(|memory| json!({"memory": memory}));
        let container = json!({"name": "c", "resources": {"limits": limits}});
        let spec = json!({"containers": [container.clone(), container], "volumes": [volume]});
        match contents(&pod(spec, "Burstable"), &sources(), &downward())
            .map_err(|error| error.message)
        {
            Ok(volumes) => format!("{:?}", volumes[0].1),
            Err(why) => why,
        }
    };

    let memory = |limit: i64| format!("Empty {{ memory: true, limit: {limit} }}");
    assert_eq!(empty("Memory", None, None), memory(8 << 30));
    assert_eq!(empty("Memory", None, Some("1Mi")), memory(2 << 20));
    assert_eq!(empty("Memory", Some("5Mi"), Some("1Mi")), memory(2 << 20));
    assert_eq!(empty("Memory", Some("1Mi"), Some("1Mi")), memory(1 << 20));
    assert_eq!(empty("", Some("1Mi"), None), "Empty { memory: false, limit: 1048576 }");

    let failed = "MountVolume.SetUp failed for volume \"v\" : ";
    let huge = empty("HugePages-2Mi", None, None);
    let why = "medium HugePages-2Mi: hugePages storage requested, but there is no resource request \
               for huge pages";
    assert_eq!(huge, format!("{failed}{why}"));
    let odd = empty("Odd", None, None);
    assert_eq!(odd, format!("{failed}unknown storage medium \"Odd\""));
}

#[test]
fn downward_api_volume_projects_container_resources() {
    let item = |name: &str, resource: &str, divisor: &str| {
        let field = json!({"containerName": name, "resource": resource, "divisor": divisor});
        let volume = json!({"name": "v",
            "downwardAPI": {"items": [{"path": "x", "resourceFieldRef": field}]}});
        let container =
            json!({"name": "c", "resources": {"limits": {"memory": "3Mi", "cpu": "1500m"}}});
        let spec = json!({"containers": [container], "volumes": [volume]});
        match contents(&pod(spec, "BestEffort"), &sources(), &downward())
            .map_err(|error| error.message)
            .map(|mut volumes| volumes.remove(0).1)
        {
            Ok(Content::Files(_, files, _)) => String::from_utf8(files[0].bytes.clone()).unwrap(),
            other => format!("{other:?}"),
        }
    };

    assert_eq!(item("c", "limits.memory", "1Mi"), "3");
    assert_eq!(item("c", "limits.memory", "0"), "3145728");
    assert_eq!(item("c", "limits.cpu", "1"), "2");
    assert_eq!(item("c", "limits.cpu", "1m"), "1500");
    assert!(item("none", "limits.cpu", "1").contains("container none not found"));
}

#[test]
fn token_file_mode_and_owner_follow_run_as_user_and_fs_group() {
    let owned = |security: Value, context: [Value; 2]| {
        let volume = json!({"name": "v", "projected": {"sources": [
            {"serviceAccountToken": {"path": "token"}}]}});
        let [first, second] =
            context.map(|context| json!({"name": "c", "securityContext": context}));
        let spec = json!({"securityContext": security, "volumes": [volume],
            "initContainers": [first], "containers": [second]});
        let pod = pod(spec, "BestEffort");
        match contents(&pod, &sources(), &downward()).unwrap().remove(0).1 {
            Content::Files(_, files, _) => (files[0].mode, files[0].owner, fs_group(&pod)),
            other => panic!("{other:?}"),
        }
    };
    let user = |user: i64| json!({"runAsUser": user});
    let none = || json!({});

    assert_eq!(owned(none(), [none(), none()]), (0o644, None, None));
    assert_eq!(owned(user(5), [none(), none()]), (0o600, Some(5), None));
    assert_eq!(owned(none(), [user(6), user(6)]), (0o600, Some(6), None));
    assert_eq!(owned(user(5), [user(5), user(6)]), (0o644, None, None));
    assert_eq!(owned(none(), [user(6), none()]), (0o644, None, None));
    assert_eq!(owned(json!({"fsGroup": 7}), [none(), none()]), (0o600, None, Some(7)));
}

#[test]
fn unsynced_optional_config_map_is_not_treated_as_missing() {
    let mut unseen = Sources::default();
    let why = "failed to sync configmap cache: timed out waiting for the condition";
    unseen.unknown.insert(Need::ConfigMap("map".to_owned()), why.to_owned());
    let volume = json!({"name": "v", "configMap": {"name": "map", "optional": true}});
    let pod = pod(json!({"containers": [], "volumes": [volume]}), "BestEffort");
    let refused = contents(&pod, &unseen, &downward()).map_err(|error| error.message).unwrap_err();
    assert_eq!(refused, format!("MountVolume.SetUp failed for volume \"v\" : {why}"));
}

#[test]
fn unsupported_volume_type_or_missing_claim_is_an_error() {
    let refused = |source: Value| {
        let mut volume = source;
        volume["name"] = json!("data");
        let pod = pod(json!({"containers": [], "volumes": [volume]}), "BestEffort");
        contents(&pod, &sources(), &downward()).map_err(|error| error.message).unwrap_err()
    };

    assert_eq!(
        refused(json!({"iscsi": {"targetPortal": "s", "iqn": "i", "lun": 0}})),
        "Unable to attach or mount volumes: unmounted volumes=[data], unattached volumes=[], \
         failed to process volumes=[data]: iscsi volumes are not supported"
    );
    let claim = json!({"persistentVolumeClaim": {"claimName": "c"}});
    assert!(refused(claim).ends_with("persistentvolumeclaim \"c\" not found"));
}

#[test]
fn only_non_csi_read_write_once_pod_volumes_are_exclusive() {
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}});
    let pod = pod(json!({"containers": [], "volumes": [volume.clone(), volume]}), "BestEffort");
    let found = |modes: Value, source: &str| {
        let mut spec = json!({"accessModes": modes});
        spec[source] = json!({});
        let volume = json!({"metadata": {"name": "pv"}, "spec": spec});
        let sources = Sources { volumes: [("c".to_owned(), volume)].into(), ..Sources::default() };
        single_pod_volumes(&pod, &sources).len()
    };

    for source in ["hostPath", "local", "nfs"] {
        assert_eq!(found(json!(["ReadWriteOncePod"]), source), 1, "{source}");
    }
    assert_eq!(found(json!(["ReadWriteOncePod"]), "csi"), 0, "its driver's records tell of it");
    assert_eq!(found(json!(["ReadWriteOnce"]), "local"), 0);
    // As upstream: with several modes, the intended one is unknown.
    assert_eq!(found(json!(["ReadWriteOncePod", "ReadWriteOnce"]), "local"), 0);
}

#[test]
fn mount_points_are_created_for_nested_volume_mounts() {
    let volume = json!({"name": "v", "configMap": {"name": "map"}});
    let mounts = json!([{"name": "v", "mountPath": "/etc/app"},
        {"name": "w", "mountPath": "/etc/app/cache/deep"}, {"name": "w", "mountPath": "/etc/apple"},
        {"name": "v", "mountPath": "/part", "subPath": "s"},
        {"name": "w", "mountPath": "/part/x"}]);
    let spec = json!({"containers": [{"name": "c", "volumeMounts": mounts}], "volumes": [volume]});

    let volumes = contents(&pod(spec, "BestEffort"), &sources(), &downward()).unwrap();
    let Content::Files(_, _, places) = &volumes[0].1 else { panic!("{volumes:?}") };
    assert_eq!(places, &["cache/deep", "s/x"]);
}

#[test]
fn item_paths_cannot_escape_the_volume() {
    for path in ["../a", "a/../../b", "/etc/passwd", "..data", "a//b", ".", ""] {
        let items = json!([{"key": "a", "path": path}]);
        let refused = volume(json!({"configMap": {"name": "map", "items": items}}));
        assert_eq!(refused, format!("the path {path:?} leaves the volume"));
    }
}

#[test]
fn all_referenced_config_maps_secrets_and_tokens_are_needed() {
    let spec = json!({
        "initContainers": [{"name": "i", "envFrom": [{"secretRef": {"name": "s1"}}]}],
        "containers": [{"name": "c", "env": [
            {"name": "E", "valueFrom": {"configMapKeyRef": {"name": "m1", "key": "k"}}}]}],
        "volumes": [{"name": "v", "secret": {"secretName": "s2"}},
            {"name": "w", "projected": {"sources": [{"configMap": {"name": "m2"}},
               {"serviceAccountToken": {"path":"t", "audience": "x", "expirationSeconds": 600}}]}}]
    });

    let needs: Vec<Need> = needs(&pod(spec, "BestEffort")).into_iter().collect();
    let map = |name: &str| Need::ConfigMap(name.to_owned());
    let secret = |name: &str| Need::Secret(name.to_owned());
    let token = Need::Token("x".to_owned(), 600);
    assert_eq!(needs, [map("m1"), map("m2"), secret("s1"), secret("s2"), token]);
}

fn paths() -> Paths {
    let [pod, logs, cgroup] = ["/pods/u", "/logs/d_p_u", "/knarr"].map(str::to_owned);
    Paths { pod, logs, cgroup }
}

/// The configuration of the only container, and of its sandbox.
fn configured(spec: Value, quality: &str) -> (cri::ContainerConfig, cri::PodSandboxConfig) {
    let pod = pod(spec, quality);
    let envs = vec![("A".to_owned(), "x".to_owned())];
    let volumes = [("v".to_owned(), "/pods/u/v".to_owned())].into();
    let options = RunContainerOptions {
        envs,
        volumes,
        node_memory: 1 << 30,
        memory_nodes: [0, 2].into(),
        ..RunContainerOptions::default()
    };

    let config = container(&pod, &only(&pod), 3, &options).unwrap();
    (config, sandbox(&pod, &paths(), 2))
}

#[test]
fn qos_class_sets_cgroup_cpu_shares_and_oom_score() {
    let asks = json!({"limits": {"cpu": "250m", "memory": "256Mi"}, "requests": {"cpu": "100m",
        "memory": "256Mi"}});
    for (quality, group, share, score) in [
        ("Guaranteed", "/knarr/podu", 102, -997),
        ("Burstable", "/knarr/burstable/podu", 102, 750),
        ("BestEffort", "/knarr/besteffort/podu", 2, 1000),
    ] {
        let spec = json!({"containers": [{"name": "c", "resources": asks}]});
        assert_eq!(cgroup(&pod(spec.clone(), quality), &paths()), group);

        let (config, sandbox_config) = configured(spec, quality);
        let resources = config.linux.resources;
        assert_eq!(sandbox_config.linux.cgroup_parent, group);
        let pod_level = sandbox_config.linux.resources.unwrap();
        assert_eq!(
            (pod_level.cpu_shares, pod_level.memory_limit_in_bytes),
            (share, 0),
            "{quality}"
        );
        assert_eq!(resources.oom_score_adj, score, "{quality}");
        assert_eq!(resources.cpuset_mems, "0,2", "{quality}");
        assert_eq!((resources.cpu_shares, resources.cpu_quota), (102, 25_000));
        assert_eq!((resources.cpu_period, resources.memory_limit_in_bytes), (100_000, 256 << 20));
    }
}

#[test]
fn cpu_shares_quota_and_oom_score_are_clamped() {
    let resources = |asks: Value| {
        let spec = json!({"containers": [{"name": "c", "resources": asks}]});
        let actual = configured(spec, "Burstable").0.linux.resources;
        (actual.cpu_shares, actual.cpu_quota, actual.cpu_period, actual.oom_score_adj)
    };

    assert_eq!(resources(json!({})), (2, 0, 0, 999));
    assert_eq!(resources(json!({"limits": {"cpu": "0"}})), (2, 0, 0, 999));
    assert_eq!(resources(json!({"limits": {"cpu": "1m"}})), (2, 1000, 100_000, 999));
    assert_eq!(resources(json!({"limits": {"cpu": "2"}})), (2048, 200_000, 100_000, 999));
    assert_eq!(resources(json!({"requests": {"memory": "1Gi"}})), (2, 0, 0, 3));
}

#[test]
fn container_without_limits_inherits_pod_level_limits() {
    let cpu = "500m";
    let memory = "256Mi";
    let limited = json!({"cpu": "200m", "memory": "64Mi"});
    let containers = json!([{"name": "a"}, {"name": "b", "resources": {"limits": limited,
        "requests": limited}}]);
    let pod_level = json!({"requests": {"cpu": "300m", "memory": "128Mi"}, "limits": {"cpu": cpu,
        "memory": memory}});

    let (config, sandbox_config) =
        configured(json!({"resources": pod_level, "containers": containers}), "Burstable");
    let limits = config.linux.resources;
    assert_eq!((limits.cpu_shares, limits.cpu_quota), (512, 50_000));
    assert_eq!(limits.memory_limit_in_bytes, 256 << 20);
    // It gets half of the 64 MiB that no container requests, on a node with 1 GiB.
    assert_eq!(limits.oom_score_adj, 1000 - 31);
    let group = sandbox_config.linux.resources.unwrap();
    assert_eq!((group.cpu_shares, group.cpu_quota), (307, 50_000));
    assert_eq!(group.memory_limit_in_bytes, 256 << 20);

    // Pod-level requests without limits set only a weight.
    let pod_level = json!({"requests": {"cpu": "1"}});
    let (config, sandbox_config) =
        configured(json!({"resources": pod_level, "containers": [{"name": "a"}]}), "Burstable");
    let group = sandbox_config.linux.resources.unwrap();
    assert_eq!((group.cpu_shares, group.cpu_quota, group.memory_limit_in_bytes), (1024, 0, 0));
    assert_eq!(config.linux.resources.memory_limit_in_bytes, 0);

    let (_, sandbox_config) = configured(json!({"containers": [{"name": "a"}]}), "BestEffort");
    let group = sandbox_config.linux.resources.unwrap();
    assert_eq!((group.cpu_shares, group.memory_limit_in_bytes), (2, 0));
}

#[test]
fn container_config_has_expanded_command_mounts_and_log_path() {
    let mount = json!({"name": "v", "mountPath": "/data", "readOnly": true,
        "mountPropagation": "HostToContainer"});
    let spec = json!({"containers": [{"name": "c", "image": "x", "workingDir": "/w",
        "command": ["$(A)", "$(B)"], "args": ["$$(A)"], "volumeMounts": [mount]}]});
    let config = configured(spec, "BestEffort").0;

    assert_eq!((config.metadata.attempt, config.log_path.as_str()), (3, "c/3.log"));
    assert_eq!((config.command.join(" "), config.args.join(" ")), ("x $(B)".into(), "$(A)".into()));
    let mount = &config.mounts[0];
    assert_eq!((mount.container_path.as_str(), mount.host_path.as_str()), ("/data", "/pods/u/v"));
    assert!(mount.readonly);
    assert_eq!(mount.propagation, cri::MountPropagation::HostToContainer);
}

#[test]
fn unknown_volume_or_escaping_sub_path_is_rejected() {
    for (mount, error) in [
        (json!({"name": "none"}), "cannot find volume \"none\" to mount into container \"c\""),
        (
            json!({"name": "v", "subPath": "../x"}),
            "unable to provision SubPath `../x`: must not contain '..'",
        ),
        (json!({"name": "v", "subPath": "/x"}), "error SubPath `/x` must not be an absolute path"),
    ] {
        let mut mount = mount;
        mount["mountPath"] = json!("/data");
        let spec = json!({"containers": [{"name": "c", "volumeMounts": [mount]}]});
        let pod = pod(spec, "BestEffort");
        let volumes = [("v".to_owned(), "/v".to_owned())].into();
        let options = RunContainerOptions { volumes, ..RunContainerOptions::default() };

        assert_eq!(
            container(&pod, &only(&pod), 0, &options).map_err(|error| error.message).unwrap_err(),
            error
        );
    }
}

/// A container's only mount, or the error.
fn mounted(volume: Value, mount: Value) -> Result<cri::Mount, String> {
    let mut volume = volume;
    let mut mount = mount;
    (volume["name"], mount["name"], mount["mountPath"]) = (json!("v"), json!("v"), json!("/data"));
    let spec = json!({"containers": [{"name": "c", "volumeMounts": [mount]}], "volumes": [volume]});
    let pod = pod(spec, "BestEffort");

    let envs = [("A", "x"), ("EMPTY", "")].map(|(key, value)| (key.to_owned(), value.to_owned()));
    let volumes = [("v".to_owned(), "/v".to_owned())].into();
    let options =
        RunContainerOptions { volumes, envs: envs.to_vec(), ..RunContainerOptions::default() };
    container(&pod, &only(&pod), 0, &options)
        .map_err(|error| error.message)
        .map(|mut config| config.mounts.remove(0))
}

#[test]
fn sub_path_expr_is_expanded_from_the_environment() {
    let part = |mount: Value| mounted(json!({"emptyDir": {}}), mount).map(|mount| mount.sub_path);
    assert_eq!(part(json!({"subPath": "a/b"})), Ok("a/b".into()));
    assert_eq!(part(json!({"subPath": "$(A)"})), Ok("$(A)".into()));
    assert_eq!(part(json!({"subPathExpr": "a/$(A)"})), Ok("a/x".into()));
    let missing = part(json!({"subPathExpr": "$(Z)/$(EMPTY)/$(A)"}));
    assert_eq!(missing, Err("missing value for EMPTY, Z".into()));
    assert_eq!(
        part(json!({"subPathExpr": "/$(A)"})),
        Err("error SubPath `/x` must not be an absolute path".into())
    );
}

#[test]
fn projected_and_image_volumes_are_mounted_read_only() {
    for (volume, expected) in [
        (json!({"emptyDir": {}}), false),
        (json!({"hostPath": {"path": "/x"}}), false),
        (json!({"configMap": {"name": "m"}}), true),
        (json!({"secret": {"secretName": "m"}}), true),
        (json!({"projected": {"sources": []}}), true),
        (json!({"downwardAPI": {"items": []}}), true),
        (json!({"image": {"reference": "x"}}), true),
    ] {
        assert_eq!(mounted(volume.clone(), json!({})).unwrap().readonly, expected, "{volume}");
    }
}

#[test]
fn image_volume_is_mounted_by_the_runtime() {
    let mount = json!({"name": "v", "mountPath": "/data", "subPath": "a"});
    let spec = json!({"containers": [{"name": "c", "volumeMounts": [mount]}],
        "volumes": [{"name": "v", "image": {"reference": "models:1"}}]});
    let pod = pod(spec, "BestEffort");
    assert_eq!(image_volumes(&pod).collect::<Vec<_>>(), [("v", "models:1")]);
    assert_eq!(contents(&pod, &sources(), &downward()), Ok(Vec::new()));
    let image_volumes = [("v".to_owned(), "sha256:1".into())].into();
    let options = RunContainerOptions { image_volumes, ..RunContainerOptions::default() };
    let mount = container(&pod, &only(&pod), 0, &options).unwrap().mounts.remove(0);
    assert_eq!((mount.image, mount.sub_path.as_str()), (Some("sha256:1".into()), "a"));
    assert_eq!((mount.host_path.as_str(), mount.readonly), ("", true));
}

#[test]
fn ephemeral_container_joins_the_pid_namespace_of_its_target() {
    let sees = |shared: bool| {
        let spec = json!({"shareProcessNamespace": shared, "containers": [{"name": "c"}]});
        let pod = pod(spec, "BestEffort");
        let options = RunContainerOptions { target_id: "id".into(), ..Default::default() };
        let config = container(&pod, &only(&pod), 0, &options).unwrap();
        let namespaces = config.linux.security_context.namespace_options;
        (namespaces.pid, namespaces.target_id)
    };

    assert_eq!(sees(false), (cri::NamespaceMode::Target, "id".into()));
    assert_eq!(sees(true), (cri::NamespaceMode::Pod, String::new()));
}

#[test]
fn recursive_read_only_mode_is_resolved_and_validated() {
    let recursive = |mount: Value| {
        mounted(json!({"emptyDir": {}}), mount).map(|mount| mount.recursive_read_only)
    };
    let ask = |mode: &str| json!({"recursiveReadOnly": mode, "readOnly": true});
    assert_eq!(recursive(ask("Disabled")), Ok(false));
    assert_eq!(recursive(ask("Enabled")), Ok(true));
    assert_eq!(recursive(ask("IfPossible")), Ok(true));

    let failed = "failed to resolve recursive read-only mode: ";
    assert_eq!(
        recursive(ask("Odd")),
        Err(format!("{failed}unknown recursive read-only mode \"Odd\""))
    );

    let mut both = ask("Enabled");
    both["mountPropagation"] = json!("Bidirectional");
    let refused = recursive(both).unwrap_err();
    assert!(refused.ends_with("not compatible with propagation \"Bidirectional\""), "{refused}");
    let refused = recursive(json!({"recursiveReadOnly": "Enabled"})).unwrap_err();
    assert!(refused.ends_with("but it is not read-only"), "{refused}");
}

#[test]
fn container_security_context_overrides_the_pod_context() {
    let spec = json!({
        "securityContext": {"runAsUser": 1, "runAsGroup": 2, "fsGroup": 4,
            "supplementalGroups": [3], "seccompProfile": {"type": "Unconfined"}},
        "shareProcessNamespace": true,
        "containers": [{"name": "c", "securityContext": {"runAsUser": 10,
            "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true,
            "capabilities": {"add": ["NET_ADMIN"], "drop": ["ALL"]}}}]});

    let (config, sandbox_config) = configured(spec, "BestEffort");
    let context = config.linux.security_context;
    assert_eq!((context.run_as_user, context.run_as_group), (Some(10), Some(2)));
    assert_eq!(context.supplemental_groups, [3, 4]);
    assert!(context.no_new_privs && context.readonly_rootfs && !context.privileged);
    assert_eq!(context.capabilities.add_capabilities, ["NET_ADMIN"]);
    assert_eq!(context.capabilities.drop_capabilities, ["ALL"]);
    assert_eq!(context.seccomp, cri::SecurityProfile::Unconfined);

    assert!(!context.masked_paths.is_empty() && !context.readonly_paths.is_empty());
    assert_eq!(context.namespace_options.pid, cri::NamespaceMode::Pod);
    assert!(!sandbox_config.linux.security_context.privileged);
    assert_eq!((sandbox_config.hostname.as_str(), sandbox_config.metadata.attempt), ("p", 2));
}

#[test]
fn sysctls_must_be_safe_or_allowlisted() {
    let rejected = |allowed: &[&str], name: &str, host: Value| {
        let mut spec = json!({"containers": [], "securityContext":
            {"sysctls": [{"name": name, "value": "1"}]}});
        spec.as_object_mut().unwrap().extend(host.as_object().unwrap().clone());
        let allowed: Vec<String> = allowed.iter().map(ToString::to_string).collect();
        let rejected =
            Allowlist::with(&allowed).unwrap().reject(&pod(spec, "BestEffort"), Default::default());
        rejected.map_or(String::new(), |why| format!("{}: {}", why.reason, why.message))
    };

    let none = json!({});
    let unsafe_one = "net.ipv4.ip_default_ttl";
    let why = "SysctlForbidden: forbidden sysctl: \"net.ipv4.ip_default_ttl\" not allowlisted";
    assert_eq!(rejected(&[], "net.ipv4.tcp_syncookies", none.clone()), "");
    assert_eq!(rejected(&[], "net/ipv4/tcp_syncookies", none.clone()), "");
    assert_eq!(rejected(&[], "net/ipv4/ip_default_ttl", none.clone()), why);
    assert_eq!(rejected(&["net.ipv4.ip_forward"], unsafe_one, none.clone()), why);
    assert_eq!(rejected(&[unsafe_one], unsafe_one, none.clone()), "");
    assert_eq!(rejected(&["net.ipv4.*"], unsafe_one, none), "");

    let shared = rejected(&["net.*"], unsafe_one, json!({"hostNetwork": true}));
    assert!(shared.ends_with("not allowed with host Net enabled"), "{shared}");
    let shared = rejected(&[], "kernel.shm_rmid_forced", json!({"hostIPC": true}));
    assert!(shared.ends_with("not allowed with host IPC enabled"), "{shared}");

    for bad in ["kernel.panic", "*", "fs.*", "/etc/x", "net.*.x", ""] {
        assert!(Allowlist::with(&[bad.to_owned()]).is_err(), "{bad}");
    }
}

#[test]
fn seccomp_profile_comes_from_the_spec_or_the_node_default() {
    let filter = |asked: Value, default: cri::SecurityProfile| {
        let spec = json!({"containers": [{"name": "c", "image": "i", "securityContext": asked}]});
        let pod = pod(spec, "BestEffort");
        let seccomp = Seccomp { profiles: "/seccomp".into(), default };
        let options = RunContainerOptions { seccomp, ..RunContainerOptions::default() };
        let config = container(&pod, &only(&pod), 0, &options).unwrap();
        config.linux.security_context.seccomp
    };

    use cri::SecurityProfile::{Localhost, RuntimeDefault, Unconfined};
    let of = |kind: &str| json!({"seccompProfile": {"type": kind, "localhostProfile": "a/b"}});
    assert_eq!(filter(json!({}), Unconfined), Unconfined);
    assert_eq!(filter(json!({}), RuntimeDefault), RuntimeDefault);
    assert_eq!(filter(of("Unconfined"), RuntimeDefault), Unconfined);
    assert_eq!(filter(of("RuntimeDefault"), Unconfined), RuntimeDefault);
    assert_eq!(filter(of("Localhost"), Unconfined), Localhost("/seccomp/a/b".into()));
}

#[test]
fn privileged_container_is_unmasked_and_uses_host_namespaces() {
    let spec = json!({"hostNetwork": true, "hostPID": true,
        "initContainers": [{"name": "i", "securityContext": {"privileged": true}}],
        "containers": [{"name": "c", "securityContext": {"privileged": true}}]});
    let (config, sandbox_config) = configured(spec.clone(), "BestEffort");
    let context = config.linux.security_context;
    assert!(
        context.privileged && context.masked_paths.is_empty() && context.readonly_paths.is_empty()
    );
    assert_eq!(context.seccomp, cri::SecurityProfile::Unconfined);
    assert_eq!(context.namespace_options.network, cri::NamespaceMode::Node);
    assert_eq!(context.namespace_options.pid, cri::NamespaceMode::Node);
    assert_eq!(sandbox_config.hostname, "", "the node keeps its name");

    let mut spec = spec;
    spec["containers"][0]["securityContext"] = json!({});
    let (config, sandbox_config) = configured(spec, "BestEffort");
    assert!(!config.linux.security_context.privileged);
    assert!(sandbox_config.linux.security_context.privileged, "an init container counts, too");
}

#[test]
fn run_as_non_root_rejects_root_and_non_numeric_users() {
    let spec = |non_root: bool, user: Option<i64>| {
        let mut context = json!({"runAsNonRoot": non_root});
        if let Some(user) = user {
            context["runAsUser"] = user.into();
        }
        pod(
            json!({"securityContext": context, "containers": [{"name": "c", "image": "i"}]}),
            "BestEffort",
        )
    };

    let refused = |pod: &Pod, uid: Option<i64>, name: &str| {
        let options = RunContainerOptions {
            image: cri::Image { uid, username: name.into(), ..cri::Image::default() },
            ..RunContainerOptions::default()
        };
        container(pod, &only(pod), 0, &options).is_err()
    };

    assert!(!refused(&spec(false, None), Some(0), ""));
    assert!(refused(&spec(true, None), Some(0), ""));
    assert!(refused(&spec(true, None), None, ""), "an image without a user runs as root");
    assert!(refused(&spec(true, None), None, "nginx"), "a name proves nothing");
    assert!(!refused(&spec(true, None), Some(7), ""));
    assert!(!refused(&spec(true, None), Some(2_147_483_647), ""));
    for invalid in [-1, 2_147_483_648, 4_294_967_295, 4_294_967_296] {
        assert!(refused(&spec(true, None), Some(invalid), ""), "{invalid}");
    }
    assert!(!refused(&spec(true, Some(7)), Some(0), ""));
    assert!(refused(&spec(true, Some(0)), Some(7), ""));
}

#[test]
fn probes_and_hooks_resolve_named_ports_and_defaults() {
    use knarr_kubelet_core::handlers::{Check, Hook, HttpGet, Scheme, hook};
    use knarr_kubelet_core::probes::{ProbeKind, check};

    let of = |container: Value| {
        let mut container = container;
        container["name"] = json!("c");
        container["ports"] = json!([{"name": "web", "containerPort": 8080}]);
        container["env"] = json!([{"name": "A", "value": "b"}]);
        pod(json!({"containers": [container]}), "BestEffort")
    };
    let addresses = ["10.0.0.1".to_owned()];
    let probe = |probe: Value| {
        check(&of(json!({"livenessProbe": probe})), "c", ProbeKind::Liveness, &addresses, V1_36)
    };

    let words = |words: &[&str]| words.iter().map(ToString::to_string).collect::<Vec<_>>();
    assert_eq!(
        probe(json!({"exec": {"command": ["x", "$(A)$(B)"]}, "timeoutSeconds": 7})),
        Ok((Check::Exec(words(&["x", "b$(B)"])), 7))
    );

    let header = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    let get = HttpGet {
        scheme: Scheme::Http,
        host: "10.0.0.1".to_owned(),
        port: 8080,
        path: "/".to_owned(),
        headers: vec![
            header("User-Agent", "kube-probe/1.36"),
            header("Accept", "*/*"),
            header("Connection", "close"),
        ],
    };
    assert_eq!(probe(json!({"httpGet": {"port": "web"}})), Ok((Check::Http(get.clone()), 1)));

    let none = json!([{"name": "accept", "value": ""}, {"name": "User-Agent", "value": "u"}]);
    let custom =
        json!({"port": 1, "host": "h", "scheme": "HTTPS", "path": "/p", "httpHeaders": none});
    let scheme = Scheme::Https;
    let headers = vec![header("User-Agent", "u"), header("Connection", "close")];
    let wanted = HttpGet { scheme, host: "h".to_owned(), port: 1, path: "/p".to_owned(), headers };
    assert_eq!(probe(json!({"httpGet": custom})), Ok((Check::Http(wanted), 1)));

    let tcp = Check::Tcp { host: "10.0.0.1".to_owned(), port: 9 };
    assert_eq!(probe(json!({"tcpSocket": {"port": 9}})), Ok((tcp, 1)));
    let grpc = Check::Grpc { host: "10.0.0.1".to_owned(), port: 9, service: "s".to_owned() };
    assert_eq!(probe(json!({"grpc": {"port": 9, "service": "s"}})), Ok((grpc, 1)));
    let missing = probe(json!({"tcpSocket": {"port": "none"}})).unwrap_err();
    assert_eq!(missing.message, "couldn't find port: \"none\"");

    let hooked = of(json!({"lifecycle": {"postStart": {"sleep": {"seconds": 3}},
        "preStop": {"httpGet": {"port": "web"}}}}));
    let start = hook(&hooked, "c", Hook::PostStart, &addresses, V1_36);
    assert_eq!(start, Some(Ok(Check::Sleep(3))));
    let headers = vec![
        header("User-Agent", "kube-lifecycle/1.36"),
        header("Accept", "*/*"),
        header("Accept-Encoding", "gzip"),
    ];
    let stop = hook(&hooked, "c", Hook::PreStop, &addresses, V1_36);
    assert_eq!(stop, Some(Ok(Check::Http(HttpGet { headers, ..get }))));
    assert_eq!(hook(&of(json!({})), "c", Hook::PreStop, &addresses, V1_36), None);
}

#[test]
fn container_env_overrides_service_env() {
    let mut downward = downward();
    downward.services = [("S", "1"), ("T", "2")].map(|(k, v)| (k.to_owned(), v.to_owned())).into();
    let container = json!({"name": "c", "args": ["$(S)$(T)"], "env": [
        {"name": "U", "value": "$(S)$(T)"}, {"name": "T", "value": "own"},
        {"name": "V", "value": "$(T)"}]});
    let pod = pod(json!({"containers": [container]}), "BestEffort");
    let envs = environment(&pod, &only(&pod), &sources(), &downward).unwrap();
    let envs: Vec<String> = envs.iter().map(|(k, v)| format!("{k}={v}")).collect();
    assert_eq!(envs.join(" "), "S=1 U=12 T=own V=own");
}

#[test]
fn static_pod_gets_a_node_suffixed_name_and_a_stable_uid() {
    let owner = Owner { name: "Node-1", uid: "n" };
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"},
        "spec": {"containers": [{"name": "c", "image": "x"}]}});
    let read =
        |pod: &Value, path: &str| mirror_pod(pod.clone(), path, owner, Timestamp::UNIX_EPOCH);

    let (uid, mirror) = read(&pod, "/a").unwrap();
    let metadata = &mirror["metadata"];
    assert_eq!(
        (&metadata["name"], &metadata["namespace"]),
        (&json!("web-node-1"), &json!("default"))
    );
    assert_eq!((metadata["uid"].is_null(), &mirror["spec"]["nodeName"]), (true, &json!("Node-1")));
    assert_eq!(metadata["annotations"]["kubernetes.io/config.hash"], uid.as_str());

    // Another uid would restart the Pod, so no release or Kubernetes version may change it.
    assert_eq!(uid, "45a7e463b517c905ad7a33c696f74fa8");
    assert_ne!(read(&pod, "/b").unwrap().0, uid);
    let mut other = pod.clone();
    other["spec"]["containers"][0]["image"] = "y".into();
    assert_ne!(read(&other, "/a").unwrap().0, uid, "another Pod takes its place");

    let shown: Pod = knarr_json_core::from_value(mirror).unwrap();
    assert_eq!(mirrored_uid(&shown), Some(uid.as_str()));
    let local = static_pod(shown);
    assert_eq!((local.metadata.uid.as_ref(), mirrored_uid(&local)), (Some(&uid), None));
    assert!(is_static(&local) && is_critical(&local), "no node does without its own Pods");

    let texts = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": "s"});
    for wrong in [json!({}), json!([]), json!({"apiVersion": "v1", "kind": "Pod"}), texts] {
        assert!(read(&wrong, "/a").is_err(), "{wrong}");
    }
}

/// The example of upstream's documentation (`shutdownGracePeriodByPodPriority`).
#[test]
fn shutdown_grace_period_is_selected_by_pod_priority() {
    let periods = [(0, 60), (1_000, 120), (10_000, 180), (100_000, 10)];
    let periods = periods.map(|(priority, seconds)| GracePeriod { priority, seconds });
    for (priority, seconds) in
        [(-5, 60), (0, 60), (999, 60), (1_000, 120), (99_999, 180), (100_000, 10), (i32::MAX, 10)]
    {
        let pod = pod(json!({"containers": [], "priority": priority}), "Burstable");
        assert_eq!(periods[period_of(&pod, &periods)].seconds, seconds, "{priority}");
    }
}

#[test]
fn unset_or_zero_limit_defaults_to_the_allocatable_of_its_resource() {
    for (resource, expected) in
        [("ephemeral-storage", "E=100"), ("hugepages-2Mi", "E=0"), ("cpu", "E=4")]
    {
        let source = json!({"resourceFieldRef": {"resource": format!("limits.{resource}")}});
        let container = json!({"env": [{"name": "E", "valueFrom": source}],
            "resources": {"limits": {"cpu": "0"}}});
        assert_eq!(env_of(container), expected);
    }
}

#[test]
fn mount_path_is_made_absolute_and_clean() {
    let mounts = ["data", "/v/a/../b/", "../etc/./hosts"]
        .map(|path| json!({"name": "v", "mountPath": path}));
    let pod = pod(json!({"containers": [{"name": "c", "volumeMounts": mounts}]}), "BestEffort");
    let options = RunContainerOptions {
        volumes: [("v".to_owned(), "/v".to_owned())].into(),
        files: vec![("/etc/hosts".to_owned(), "/hosts".to_owned())],
        ..RunContainerOptions::default()
    };
    let mounts = container(&pod, &only(&pod), 0, &options).unwrap().mounts;
    let paths: Vec<_> = mounts.iter().map(|mount| &*mount.container_path).collect();
    assert_eq!(paths, ["/data", "/v/b", "/etc/hosts"]);
}

#[test]
fn user_agents_of_probes_and_hooks_have_the_version_of_the_cluster() {
    use knarr_kubelet_core::handlers::{Check, Hook, hook};
    use knarr_kubelet_core::probes::{ProbeKind, check};

    let get = json!({"httpGet": {"port": 80}});
    let container = json!({"name": "c", "livenessProbe": get, "lifecycle": {"preStop": get}});
    let pod = pod(json!({"containers": [container]}), "BestEffort");

    let probe = check(&pod, "c", ProbeKind::Liveness, &[], V1_37).unwrap().0;
    let stop = hook(&pod, "c", Hook::PreStop, &[], V1_37).unwrap().unwrap();
    let agents = [probe, stop].map(|check| {
        let Check::Http(mut get) = check else { panic!("{check:?}") };
        get.headers.remove(0).1
    });
    assert_eq!(agents, ["kube-probe/1.37", "kube-lifecycle/1.37"]);
}

#[test]
fn probe_closes_its_connection_and_hook_accepts_gzip() {
    use knarr_kubelet_core::handlers::{Check, Hook, hook};
    use knarr_kubelet_core::probes::{ProbeKind, check};

    let last_headers = |headers: Value| {
        let get = json!({"httpGet": {"port": 80, "httpHeaders": headers}});
        let container = json!({"name": "c", "livenessProbe": get, "lifecycle": {"preStop": get}});
        let pod = pod(json!({"containers": [container]}), "BestEffort");
        let addresses = ["10.0.0.1".to_owned()];
        let probe = check(&pod, "c", ProbeKind::Liveness, &addresses, V1_36).unwrap().0;
        [probe, hook(&pod, "c", Hook::PreStop, &addresses, V1_36).unwrap().unwrap()].map(|check| {
            let Check::Http(mut get) = check else { panic!("{check:?}") };
            get.headers.pop().map(|(name, value)| format!("{name}: {value}")).unwrap()
        })
    };

    assert_eq!(last_headers(json!([])), ["Connection: close", "Accept-Encoding: gzip"]);
    let custom = json!([{"name": "connection", "value": "Close"},
        {"name": "Accept-Encoding", "value": "br"}]);
    assert_eq!(last_headers(custom), ["Accept: */*"; 2]);
}

#[test]
fn host_ports_of_a_private_node_are_bound_to_its_addresses() {
    use knarr_cri_core::{PodSandboxConfig, PortMapping};

    let on = |ip: &str| PortMapping { host_port: 80, host_ip: ip.into(), ..Default::default() };
    let port_mappings = vec![on(""), on("127.0.0.1")];
    let mut sandbox = PodSandboxConfig { port_mappings, ..Default::default() };

    let addresses = ["10.44.0.1", "fd44::1"].map(String::from);
    knarr_kubelet_core::config::bind_host_ports(&mut sandbox, &addresses);
    assert_eq!(sandbox.port_mappings, ["10.44.0.1", "fd44::1", "127.0.0.1"].map(on));
}
