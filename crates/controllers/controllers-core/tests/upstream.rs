//! Events, labels and other details whose expected values come from upstream's `pkg/controller`.

use knarr_api_core::{ClientError, Feature, Features, Reason, Status};
use knarr_controllers_core as controllers;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{Controller, Execution, Step, Write};

use crate::sim::{self, Sim};

const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";

fn cluster<const N: usize>(controllers: [Controller; N], objects: &[Value]) -> Sim {
    let mut sim = Sim::new(controllers.into());
    for object in objects {
        sim.put(object.clone());
    }
    sim.settle();
    sim
}

fn object(api_version: &str, kind: &str, name: &str, spec: Value) -> Value {
    let mut metadata = json!({"name": name, "labels": {"app": "a"}});
    if !["Node", "Namespace", "PersistentVolume"].contains(&kind) {
        metadata["namespace"] = "ns".into();
    }
    json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec})
}

fn workload(kind: &str, replicas: i64) -> Value {
    let spec = json!({"replicas": replicas, "selector": {"matchLabels": {"app": "a"}},
        "progressDeadlineSeconds": 600, "revisionHistoryLimit": 1,
        "strategy": {"type": "RollingUpdate",
            "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
        "template": {"metadata": {"labels": {"app": "a"}},
            "spec": {"containers": [{"name": "c", "image": "v1"}]}}});
    object("apps/v1", kind, "a", spec)
}

fn edit(sim: &mut Sim, plural: &str, change: impl FnOnce(&mut Value)) {
    let mut object = sim.all(plural).remove(0);
    change(&mut object);
    sim.put(object);
    sim.settle();
}

fn with_image(image: &str) -> impl FnOnce(&mut Value) {
    move |it| it["spec"]["template"]["spec"]["containers"][0]["image"] = image.into()
}

/// Takes the planned Events out of the log.
fn events(sim: &mut Sim) -> Vec<String> {
    let log = std::mem::take(&mut sim.log);
    log.lines().filter_map(|line| line.strip_prefix("  event: ")).map(String::from).collect()
}

#[test]
fn refused_plan_reports_its_created_pods_and_the_generate_name() {
    let mut sim = Sim::new(vec![controllers::replica_set::controller()]);
    sim.put(workload("ReplicaSet", 3));
    let mut execution = Execution::new(sim.engine.poll(sim.now, 1).unwrap());
    let mut created = Vec::new();

    while let Some(Step::Write(writes)) = execution.next() {
        let answers = writes.iter().map(|write| {
            let Write::Create { object, .. } = write else { return Ok(Value::Null) };
            let name = &object["metadata"]["name"];
            if created.len() == 2 {
                let message = format!("pods {name} is forbidden");
                return Err(ClientError::Refused(Status::new(Reason::Forbidden, message)));
            }
            created.push(format!("Created pod: {}", name.as_str().unwrap()));
            Ok(Value::Null)
        });
        let answers = answers.collect();
        execution.handle(answers);
    }

    let messages: Vec<_> = execution.finish().events.into_iter().map(|it| it.message).collect();
    assert_eq!(messages[..2], created);
    assert_eq!(messages[2..], ["Error creating: pods \"a-\" is forbidden"]);
}

#[test]
fn event_sources_are_upstreams() {
    let controllers = controllers::enabled_controllers(&Default::default());
    let mut renamed: Vec<_> =
        controllers.iter().filter(|it| it.event_source() != it.name).collect();
    renamed.sort_by_key(|it| it.event_source());
    renamed.dedup_by_key(|it| it.event_source());
    let sources: Vec<_> = renamed.iter().map(|it| it.event_source()).collect();

    let expected = "attachdetach-controller cidrAllocator controllermanager \
                    endpoint-slice-controller endpoint-slice-mirroring-controller \
                    ephemeral_volume node-controller persistentvolume-controller resource_claim \
                    volume_expand";
    assert_eq!(sources.join(" "), expected);
}

fn budget(name: &str, selector: Value) -> Value {
    let spec = json!({"maxUnavailable": 1, "selector": selector});
    object("policy/v1", "PodDisruptionBudget", name, spec)
}

#[test]
fn budgets_report_missing_unmanaged_and_shared_pods() {
    let by_label = budget("x", json!({"matchLabels": {"app": "a"}}));
    let budgets = [by_label, budget("y", json!({})), budget("z", Value::Null)];
    let mut sim = cluster([controllers::disruption::controller()], &budgets);
    assert_eq!(events(&mut sim), ["Normal NoPods: No matching pods found"; 3]);

    sim.put(object("v1", "Pod", "p", json!({})));
    sim.settle();
    let mut events = events(&mut sim);
    events.sort();
    assert_eq!(events.len(), 3, "{events:?}");
    assert_eq!(
        events[0],
        "Warning MultiplePodDisruptionBudgets: Pod \"ns\"/\"p\" matches multiple \
         PodDisruptionBudgets.  Chose \"x\" arbitrarily."
    );
    assert!(events[1..].iter().all(|event| event.starts_with("Warning UnmanagedPods: ")));
}

#[test]
fn budget_expects_the_deployments_replicas_during_a_surge() {
    use controllers::{deployment, disruption, replica_set};
    let running = [deployment::controller(), replica_set::controller(), disruption::controller()];
    let mut sim = cluster(running, &[workload("Deployment", 3), budget("x", json!({}))]);
    sim.nodes_work(3);
    sim.settle();
    edit(&mut sim, "deployments", |it| {
        it["spec"]["template"]["spec"]["containers"][0]["image"] = "v2".into();
    });
    assert_eq!(sim.all("pods").len(), 4);
    assert_eq!(sim.all("poddisruptionbudgets")[0]["status"]["expectedPods"], 3);
}

#[test]
fn budget_fails_when_a_controller_has_no_scale() {
    for (api_version, kind, message) in [
        ("batch/v1", "Job", "jobs.batch does not implement the scale subresource"),
        ("apps/v1", "ReplicaSet", "found no controllers for pod \"p\""),
        ("x.io/v1", "X", "no matches for kind \"X\" in version \"x.io/v1\""),
    ] {
        let mut pod = object("v1", "Pod", "p", json!({}));
        pod["metadata"]["ownerReferences"] = json!([{"apiVersion": api_version, "kind": kind,
            "name": "o", "uid": "o", "controller": true}]);
        let sim = cluster([controllers::disruption::controller()], &[pod, budget("x", json!({}))]);

        let status = &sim.all("poddisruptionbudgets")[0]["status"];
        assert_eq!(status["conditions"][0]["message"], message);
        assert_eq!(status["conditions"][0].get("observedGeneration"), None);
    }
}

#[test]
fn owner_in_another_namespace_is_reported() {
    let resources: Vec<_> = sim::kinds().iter().map(|kind| kind.resource).collect();
    let mut owner = object("v1", "ConfigMap", "o", Value::Null);
    owner["metadata"]["uid"] = "u".into();
    let objects = [object("v1", "Namespace", "ns", json!({})), owner];

    for (kind, namespace) in [("PersistentVolume", ""), ("Secret", "other")] {
        let mut sim = cluster([controllers::garbage_collector::controller(&resources)], &objects);
        sim.put(json!({"apiVersion": "v1", "kind": kind,
            "metadata": {"name": "d", "namespace": namespace, "ownerReferences": [
                {"apiVersion": "v1", "kind": "ConfigMap", "name": "o", "uid": "u"}]}}));
        sim.settle();

        let expected = format!(
            "Warning OwnerRefInvalidNamespace: ownerRef [v1/ConfigMap, namespace: {namespace}, \
             name: o, uid: u] does not exist in namespace {namespace:?}"
        );
        assert_eq!(events(&mut sim), [expected]);
    }
}

#[test]
fn existing_node_gets_a_removing_node_event_but_no_registered_node_event() {
    let mut old = object("v1", "Node", "old", json!({}));
    old["metadata"]["creationTimestamp"] = "2025-01-01T00:00:00Z".into();
    let nodes = [old, object("v1", "Node", "new", json!({"unschedulable": true}))];
    let mut sim = cluster([controllers::node_lifecycle::controller()], &nodes);
    edit(&mut sim, "nodes", |node| node["spec"]["unschedulable"] = false.into());
    let registered = "Normal RegisteredNode: Node new event: Registered Node new in Controller";
    assert_eq!(events(&mut sim), [registered]);
    sim.remove(sim::resource_of(&nodes[0]), &sim::key_of(&nodes[0]));
    sim.settle();
    let removed = "Normal RemovingNode: Node old event: Removing Node old from Controller";
    assert_eq!(events(&mut sim), [removed]);
}

#[test]
fn beta_os_and_arch_labels_follow_the_stable_ones() {
    let mut node = object("v1", "Node", "n", json!({}));
    node["metadata"]["labels"] = json!({"kubernetes.io/os": "linux", "kubernetes.io/arch": "arm64",
        "beta.kubernetes.io/arch": "amd64"});
    let sim = cluster([controllers::node_lifecycle::controller()], &[node]);
    let labels = &sim.all("nodes")[0]["metadata"]["labels"];
    assert_eq!(labels["beta.kubernetes.io/os"], "linux");
    assert_eq!(labels["beta.kubernetes.io/arch"], "arm64");
}

#[test]
fn job_that_a_cron_job_did_not_create_is_reported() {
    let spec = json!({"schedule": "0 1 * * *", "timeZone": "UTC", "jobTemplate": {"spec": {}}});
    let mut job = object("batch/v1", "Job", "manual", json!({}));
    job["metadata"]["ownerReferences"] = json!([{"apiVersion": "batch/v1", "kind": "CronJob",
        "name": "c", "uid": "uid-1", "controller": true}]);
    let objects = [object("batch/v1", "CronJob", "c", spec), job];
    let mut sim = cluster([controllers::cron_job::controller()], &objects);
    let expected =
        "Warning UnexpectedJob: Saw a job that the controller did not create or forgot: manual";
    // As upstream, each sync records the Event.
    let mut events = events(&mut sim);
    events.dedup();
    assert_eq!(events, [expected]);
}

#[test]
fn stateful_set_has_upstream_metadata_and_accepts_that_of_earlier_releases() {
    let mut sim = cluster([controllers::stateful_set::controller()], &[workload("StatefulSet", 1)]);
    sim.nodes_work(1);
    sim.settle();
    let mut revision = sim.all("controllerrevisions").remove(0);
    let mut pod = sim.all("pods").remove(0);
    assert_eq!(pod["metadata"].as_object_mut().unwrap().remove("generateName").unwrap(), "a-");
    let labels = revision["metadata"]["labels"].as_object_mut().unwrap();
    let hash = labels.remove("controller.kubernetes.io/hash").unwrap();
    assert_eq!(labels.insert("controller-revision-hash", hash), None);
    let set = sim.all("statefulsets").remove(0);
    let upgraded = cluster([controllers::stateful_set::controller()], &[set, revision, pod]);
    assert_eq!(upgraded.log, "");
}

#[test]
fn first_pod_of_a_rollout_or_rollback_is_progress() {
    let both = [controllers::deployment::controller(), controllers::replica_set::controller()];
    let mut sim = cluster(both, &[workload("Deployment", 1)]);
    for image in ["v2", "v1"] {
        for _ in 0..3 {
            sim.nodes_work(usize::MAX);
            sim.settle();
        }

        // The ReplicaSet controller is faster than the Deployment's next reconcile.
        let mut deployment = sim.all("deployments").remove(0);
        with_image(image)(&mut deployment);
        sim.put(deployment);
        while sim.all("replicasets").iter().filter(|it| it["spec"]["replicas"] == 1).count() < 2 {
            sim.step().unwrap();
        }

        for mut set in sim.all("replicasets") {
            set["status"]["replicas"] = 1.into();
            sim.put(set);
        }
        sim.settle();

        let conditions = sim.all("deployments")[0]["status"]["conditions"].clone();
        let mut conditions = conditions.as_array().unwrap().iter();
        let progressing = conditions.find(|it| it["type"] == "Progressing").unwrap();
        assert_eq!(progressing["reason"], "ReplicaSetUpdated", "{image}");
    }
}

#[test]
fn daemon_set_revisions_in_use_count_towards_the_history_limit() {
    let mut set = workload("DaemonSet", 0);
    set["spec"]["updateStrategy"] = json!({"type": "OnDelete"});
    let objects = [object("v1", "Node", "n", json!({})), set];
    let mut sim = cluster([controllers::daemon_set::controller()], &objects);
    edit(&mut sim, "daemonsets", with_image("broken"));
    edit(&mut sim, "daemonsets", with_image("v3"));
    let revisions = sim.all("controllerrevisions");
    let mut numbers: Vec<_> = revisions.iter().map(|it| it["revision"].as_i64().unwrap()).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, [1, 3]);
}

/// A Parallel StatefulSet of five available Pods, with the gate `MaxUnavailableStatefulSet`.
fn parallel_stateful_set(update_strategy: Value) -> Sim {
    let mut set = workload("StatefulSet", 5);
    set["spec"]["podManagementPolicy"] = "Parallel".into();
    set["spec"]["updateStrategy"] = update_strategy;

    let features = Features::default().with(Feature::MaxUnavailableStatefulSet, true);
    let mut sim = Sim::with_features(vec![controllers::stateful_set::controller()], features);
    sim.put(set);
    sim.settle();
    sim.nodes_work(5);
    sim.settle();
    sim
}

fn make_unready(sim: &mut Sim, ordinal: usize) {
    let mut pod = sim.all("pods").remove(ordinal);
    pod["status"]["conditions"][0]["status"] = "False".into();
    sim.put(pod);
}

/// Updates the image, and lets deleted Pods end. Returns the Pods' images; no new Pod gets ready.
fn roll_out(sim: &mut Sim, image: &str) -> Vec<String> {
    edit(sim, "statefulsets", with_image(image));
    sim.nodes_work(0);
    sim.settle();

    let pods = sim.all("pods");
    let images = pods.iter().map(|pod| pod["spec"]["containers"][0]["image"].as_str().unwrap());
    images.map(String::from).collect()
}

#[test]
fn parallel_stateful_set_recovers_from_a_bad_image() {
    let mut sim = parallel_stateful_set(json!({"rollingUpdate": {"partition": 0}}));
    assert_eq!(roll_out(&mut sim, "bad"), ["v1", "v1", "v1", "v1", "bad"]);
    assert_eq!(roll_out(&mut sim, "v2"), ["v1", "v1", "v1", "v1", "v2"]);
}

#[test]
fn unavailable_pods_from_the_partition_on_are_replaced_and_all_count_against_max_unavailable() {
    let rolling_update = json!({"partition": 1, "maxUnavailable": 3});
    let mut sim = parallel_stateful_set(json!({"rollingUpdate": rolling_update}));
    make_unready(&mut sim, 0);
    make_unready(&mut sim, 1);
    assert_eq!(roll_out(&mut sim, "v2"), ["v1", "v2", "v1", "v1", "v2"]);
}

#[test]
fn unavailable_pod_of_a_stateful_set_without_a_partition_is_replaced_only_once() {
    let mut sim = parallel_stateful_set(json!({"type": "RollingUpdate"}));
    make_unready(&mut sim, 0);
    assert_eq!(roll_out(&mut sim, "v2"), ["v2", "v1", "v1", "v1", "v1"]);
}

fn service(ports: Value) -> Value {
    let spec = json!({"selector": {"app": "a"}, "ipFamilies": ["IPv4"], "ports": ports});
    object("v1", "Service", "s", spec)
}

fn backend(number: u32, named_port: i64) -> Value {
    let ports = json!([{"name": "web", "containerPort": named_port, "protocol": "TCP"}]);
    let spec = json!({"nodeName": "n", "containers": [{"name": "c", "ports": ports}]});
    let mut pod = object("v1", "Pod", &format!("p{number}"), spec);
    let ip = std::net::Ipv4Addr::from((10 << 24) + number).to_string();
    pod["status"] = json!({"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}], "conditions": [
        {"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:07Z"}]});
    pod
}

#[test]
fn endpoints_are_grouped_by_port_and_truncated_in_proportion() {
    let ports = json!([{"name": "a", "port": 80}, {"name": "b", "port": 81, "targetPort": "web"}]);
    for (pods, each) in [(2, 1), (1000, 250)] {
        let mut objects: Vec<_> = (0..pods).map(|n| backend(n, 1 + i64::from(n % 2))).collect();
        objects.push(service(ports.clone()));
        let sim = cluster([controllers::endpoints::controller()], &objects);

        let endpoints = sim.all("endpoints").remove(0);
        let subsets = endpoints["subsets"].as_array().unwrap().iter().map(|subset| {
            assert_eq!(subset["ports"].as_array().unwrap().len(), 1);
            let addresses = subset["addresses"].as_array().unwrap();
            (subset["ports"][0]["port"].as_i64().unwrap(), addresses.len())
        });
        let mut subsets: Vec<_> = subsets.collect();
        subsets.sort_unstable();
        assert_eq!(subsets, [(1, each), (2, each), (80, 2 * each)]);
    }
}

#[test]
fn trigger_time_is_the_service_creation_or_a_pod_transition() {
    let both = || [controllers::endpoints::controller(), controllers::endpoint_slice::controller()];
    let objects = [object("v1", "Node", "n", json!({})), service(json!([{"port": 80}]))];
    let mut sim = cluster(both(), &objects);
    let check = |sim: &Sim, expected: Value| {
        for plural in ["endpoints", "endpointslices"] {
            let annotations = &sim.all(plural)[0]["metadata"]["annotations"];
            assert_eq!(annotations[TRIGGER_TIME], expected, "{plural}");
        }
    };

    check(&sim, "2026-01-01T00:00:00Z".into());
    let empty = sim.all("endpointslices").remove(0);
    assert_eq!([&empty["endpoints"], &empty["ports"]], [&Value::Null; 2]);

    sim.put(backend(1, 1));
    sim.settle();
    check(&sim, "2026-01-01T00:00:07Z".into());

    edit(&mut sim, "services", |service| service["spec"]["ports"][0]["port"] = 81.into());
    check(&sim, Value::Null);
}

#[test]
fn endpoints_and_slices_of_earlier_releases_are_not_rewritten() {
    let both = || [controllers::endpoints::controller(), controllers::endpoint_slice::controller()];
    let ports = json!([{"name": "z", "port": 80}, {"name": "a", "port": 70}]);
    for pods in [vec![], vec![backend(1, 1), backend(2, 1)]] {
        let objects = [vec![object("v1", "Node", "n", json!({})), service(ports.clone())], pods];
        let mut objects = objects.concat();
        let sim = cluster(both(), &objects);

        let mut endpoints = sim.all("endpoints").remove(0);
        endpoints["metadata"].as_object_mut().unwrap().remove("annotations");
        let mut slice = sim.all("endpointslices").remove(0);
        slice["metadata"]["annotations"][TRIGGER_TIME] = "2025-01-01T00:00:00.123Z".into();
        if slice["endpoints"].is_null() {
            (slice["endpoints"], slice["ports"]) = (json!([]), json!([]));
        } else {
            assert_eq!(endpoints["subsets"][0]["ports"][0]["name"], "z", "the Service's order");
        }

        objects.extend([endpoints, slice]);
        assert_eq!(cluster(both(), &objects).log, "");
    }
}

#[test]
fn quota_has_no_usage_for_a_resource_until_it_is_defined() {
    let kinds = sim::kinds().into_iter().filter(|kind| kind.namespaced);
    let resources: Vec<_> = kinds.map(|kind| kind.resource).collect();
    let hard = json!({"hard": {"count/pods": "1", "count/widgets.example.com": "1"}});
    let quota = object("v1", "ResourceQuota", "q", hard);
    let mut sim = cluster([controllers::resource_quota::controller(&resources)], &[quota]);
    assert_eq!(sim.all("resourcequotas")[0]["status"]["used"], json!({"count/pods": "0"}));

    let names = json!({"kind": "Widget", "plural": "widgets"});
    sim.put(json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "widgets.example.com"},
        "spec": {"group": "example.com", "scope": "Namespaced", "names": names,
            "versions": [{"name": "v1", "served": true, "storage": true}]},
        "status": {"acceptedNames": names,
            "conditions": [{"type": "Established", "status": "True"}]}}));
    sim.settle();
    assert_eq!(sim.all("resourcequotas")[0]["status"]["used"]["count/widgets.example.com"], "0");
}

#[test]
fn addresses_that_are_not_mirrored_are_reported() {
    let address =
        |number: u32| json!({"ip": std::net::Ipv4Addr::from(10 << 24 | number).to_string()});
    let mut endpoints = object("v1", "Endpoints", "s", json!({}));
    endpoints["subsets"] = json!([{"addresses": Value::from_iter((0..1002).map(address))}]);

    let mut sim = Sim::new(vec![controllers::endpoint_slice_mirroring::controller()]);
    sim.put(endpoints);
    sim.put(object("v1", "Service", "s", json!({})));

    let event = sim.engine.poll(sim.now, 0).unwrap().plan.events.remove(0);
    assert_eq!(event.reason, "TooManyAddressesToMirror");
    assert!(event.message.ends_with(" 2 addresses were skipped"), "{}", event.message);
}
