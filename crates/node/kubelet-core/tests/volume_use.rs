//! Which of a Pod's volumes are set up, and what is reported about them.

use knarr_json_core::{Value, json};
use knarr_kubelet_core::env::{DownwardContext, Sources, environment};
use knarr_kubelet_core::pulls::{already_present, present};
use knarr_kubelet_core::volume_plugins::local_devices;
use knarr_kubelet_core::volumes::{Need, contents, csi_volumes, needs};
use knarr_kubelet_core::{Pull, PullOutcome, containers, used_volumes};
use knarr_typed_core::Pod;

fn pod(spec: Value) -> Pod {
    knarr_json_core::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap()
}

/// Mounts all volumes in the first container, unless it has mounts.
pub fn with_mounts(mut spec: Value) -> Value {
    let volumes = spec["volumes"].as_array().into_iter().flatten().map(|volume| &volume["name"]);
    let mounts: Vec<_> = volumes.map(|name| json!({"name": name, "mountPath": name})).collect();
    if !mounts.is_empty() && spec["containers"][0]["volumeMounts"].is_null() {
        if spec["containers"][0].is_null() {
            spec["containers"] = json!([{"name": "c"}]);
        }
        spec["containers"][0]["volumeMounts"] = mounts.into();
    }
    spec
}

fn mounting(volume: &str) -> Value {
    json!([{"name": volume, "volumeMounts": [{"name": volume, "mountPath": "/v"}]}])
}

#[test]
fn mounts_and_devices_of_all_kinds_of_containers_use_a_volume() {
    let volumes = ["a", "b", "c", "d"].map(|it| json!({"name": it, "secret": {"secretName": it}}));
    let device = json!([{"name": "c", "volumeDevices": [{"name": "b", "devicePath": "/b"}]}]);
    let pod =
        pod(json!({"volumes": volumes, "initContainers": mounting("a"), "containers": device,
        "ephemeralContainers": mounting("c")}));
    assert!(used_volumes(&pod).map(|it| &it.name).eq(["a", "b", "c"]));
    assert_eq!(needs(&pod), ["a", "b", "c"].map(|it| Need::Secret(it.into())).into());
}

#[test]
fn unused_volumes_are_not_set_up_even_for_a_file_key_ref() {
    let key = json!({"volumeName": "env", "path": "f", "key": "K", "optional": true});
    let pod = pod(json!({"volumes": [{"name": "env", "emptyDir": {}}, {"name": "s", "secret": {}},
            {"name": "d", "csi": {"driver": "d"}}],
        "containers": [{"name": "c", "env": [{"name": "K", "valueFrom": {"fileKeyRef": key}}]}]}));
    let sources = Sources::default();
    let downward = DownwardContext::default();
    assert_eq!(contents(&pod, &sources, &downward), Ok(Vec::new()));
    assert!(csi_volumes(&pod, &sources).is_empty());
    let error = environment(&pod, &containers(&pod).next().unwrap(), &sources, &downward)
        .map_err(|error| error.message);
    assert_eq!(error.unwrap_err(), "cannot find the volume \"env\" referenced by FileKeyRef");
}

#[test]
fn present_image_volume_gets_a_pulled_event_about_the_pod() {
    let mut list = mounting("v");
    list[0]["image"] = "app".into();
    let pod = pod(json!({"volumes": [{"name": "v", "image": {"reference": "data"}}],
        "containers": list}));
    let container = containers(&pod).next().unwrap();

    let events = |pulled: &str| {
        let pull = Pull {
            name: "v".into(),
            attempt: 0,
            outcome: PullOutcome::Done,
            failures: 0,
            error: String::new(),
        };
        already_present(&pod, &container, 0, &[(pulled.into(), pull)].into())
    };

    assert_eq!(events("app"), [present("data")]);
    assert_eq!(events("data"), [present("app").about("v")]);
}

#[test]
fn device_symlink_is_created_only_for_a_local_block_volume() {
    let pod = pod(json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}],
        "containers": []}));
    let devices = |kind: &str, mode: &str| {
        let spec = json!({kind: {"path": "/dev/sdb"}, "volumeMode": mode});
        let volumes = [("c".into(), json!({"metadata": {"name": "pv"}, "spec": spec}))].into();
        local_devices(&pod, &Sources { volumes, ..Sources::default() })
    };
    assert_eq!(devices("local", "Block"), [("pv".into(), "/dev/sdb".into())].into());
    assert!(devices("local", "Filesystem").is_empty() && devices("hostPath", "Block").is_empty());
}
