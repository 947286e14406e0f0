//! One object that cannot be decrypted fails the list of its resource. The controllers of all kinds
//! then go on with the other resources, and take none of its objects for absent.

use jiff::SignedDuration;
use knarr_api_core::Resource;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{Change, Config, Engine};

use crate::sim::{self, Sim};

const PODS: Resource = Resource::new("v1", "pods");
const SECRETS: Resource = Resource::new("v1", "secrets");

/// One controller with `objects`, after it has waited in vain for the list of a resource.
fn without(unlisted: Resource, controller: &str, objects: &[Value]) -> Sim {
    let config = Config { kinds: sim::kinds(), ..Config::default() };
    let mut controllers = knarr_controllers_core::enabled_controllers(&config);
    // The timeout begins when the first controller runs.
    let other =
        if unlisted == PODS { "serviceaccount-controller" } else { "replicaset-controller" };
    controllers.retain(|it| [controller, other].contains(&it.name));

    let mut sim = Sim::new(Vec::new());
    for object in objects {
        sim.put(object.clone());
    }

    sim.engine = Engine::new(controllers, config);
    for ((resource, _), (object, revision)) in &sim.objects {
        sim.engine.handle(*resource, &Change::Put(object.to_string().into(), *revision));
    }
    for resource in sim.engine.resources().into_iter().filter(|it| *it != unlisted) {
        sim.engine.handle(resource, &Change::Synced(sim.revision));
    }

    sim.settle();
    assert_eq!(sim.log, "", "it waits for the list at first");
    assert_eq!(sim.engine.deadline(), Some(sim.now + SignedDuration::from_secs(30)));
    sim.wait(30);
    sim
}

#[test]
fn garbage_is_collected_but_orphaning_waits() {
    let config_map =
        |metadata: Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "gone"});
    let objects = [
        config_map(json!({"namespace": "a", "name": "garbage", "ownerReferences": [owner]})),
        config_map(json!({"namespace": "a", "name": "orphaning", "finalizers": ["orphan"],
            "deletionTimestamp": "2026-01-01T00:00:00Z"})),
    ];

    let mut sim = without(SECRETS, "garbage-collector-controller", &objects);
    sim.settle();
    let left = sim.all("configmaps");
    assert_eq!(left.len(), 1, "{}", sim.log);
    assert_eq!(left[0]["metadata"]["finalizers"], json!(["orphan"]));

    sim.engine.handle(SECRETS, &Change::Synced(sim.revision));
    sim.wait(1);
    sim.settle();
    assert!(sim.all("configmaps").is_empty(), "{}", sim.log);
}

#[test]
fn foreground_deletion_waits_for_unlisted_dependents() {
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {
        "namespace": "a", "name": "owner", "finalizers": ["foregroundDeletion"],
        "deletionTimestamp": "2026-01-01T00:00:00Z"}});

    let mut sim = without(SECRETS, "garbage-collector-controller", &[owner]);
    sim.settle();
    assert_eq!(sim.all("configmaps").len(), 1, "{}", sim.log);
}

#[test]
fn namespace_keeps_its_content_while_its_pods_are_unlisted() {
    let objects = [
        json!({"apiVersion": "v1", "kind": "Namespace", "spec": {"finalizers": ["kubernetes"]},
            "metadata": {"name": "a", "deletionTimestamp": "2026-01-01T00:00:00Z"},
            "status": {"phase": "Terminating"}}),
        json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"namespace": "a", "name": "c"}}),
    ];

    let mut sim = without(PODS, "namespace-controller", &objects);
    sim.wait(10);
    sim.settle();
    assert_eq!(sim.all("configmaps").len(), 1, "{}", sim.log);

    sim.engine.handle(PODS, &Change::Synced(sim.revision));
    sim.wait(60);
    sim.settle();
    assert!(sim.all("configmaps").is_empty(), "{}", sim.log);
}

#[test]
fn quota_keeps_the_usage_of_an_unlisted_resource() {
    let hard = json!({"secrets": "5", "count/secrets": "5", "configmaps": "5"});
    let used = json!({"secrets": "2", "count/secrets": "2", "configmaps": "2"});
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota",
        "metadata": {"namespace": "a", "name": "q"},
        "spec": {"hard": hard}, "status": {"hard": hard, "used": used}});

    let mut sim = without(SECRETS, "resourcequota-controller", &[quota]);
    sim.step();

    let expected = json!({"secrets": "2", "count/secrets": "2", "configmaps": "0"});
    assert_eq!(sim.all("resourcequotas")[0]["status"]["used"], expected, "{}", sim.log);
}
