//! Renders parts against a small fake API server.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::LabelSelector;
use knarr_api_core::json::text;
use knarr_diagnosis_core::DiagnosisError;
use knarr_diagnosis_core::{Answer, Change, Projection, Revision, Snapshot, TABLE};
use knarr_json_core::{Value, json};

use crate::Location;

/// The API version, plural and kind of each resource that is served.
const KINDS: [[&str; 3]; 10] = [
    ["v1", "pods", "Pod"],
    ["v1", "services", "Service"],
    ["v1", "secrets", "Secret"],
    ["v1", "configmaps", "ConfigMap"],
    ["v1", "events", "Event"],
    ["apps/v1", "deployments", "Deployment"],
    ["apps/v1", "replicasets", "ReplicaSet"],
    ["batch/v1", "cronjobs", "CronJob"],
    ["batch/v1", "jobs", "Job"],
    ["networking.k8s.io/v1", "ingresses", "Ingress"],
];

#[derive(Default)]
struct Server {
    objects: Vec<Value>,
    /// The answers to the paths that contain a word.
    overrides: Vec<(&'static str, Answer)>,
}

fn object(kind: &str, name: &str, mut rest: Value) -> Value {
    rest["apiVersion"] = KINDS.iter().find(|it| it[2] == kind).unwrap()[0].into();
    rest["kind"] = kind.into();
    for (field, value) in [("name", name), ("namespace", "a"), ("uid", &format!("{kind}-{name}"))] {
        rest["metadata"][field] = value.into();
    }
    rest
}

fn owned(mut object: Value, kind: &str, name: &str) -> Value {
    object["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": kind,
        "name": name, "uid": format!("{kind}-{name}"), "controller": true}]);
    object
}

fn pod(name: &str) -> Value {
    let status = json!({"name": "main", "ready": true, "state": {"running": {}}});
    let pod = json!({"metadata": {"labels": {"app": "web"}},
        "spec": {"containers": [{"name": "main"}]},
        "status": {"phase": "Running", "containerStatuses": [status],
            "conditions": [{"type": "Ready", "status": "True"}]}});
    owned(object("Pod", name, pod), "ReplicaSet", "web-1")
}

fn shop(pods: usize) -> Server {
    let workload = json!({"spec": {"selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}}}});
    let path = |path, name| json!({"path": path, "backend": {"service": {"name": name}}});
    let rules =
        json!([{"host": "shop", "http": {"paths": [path("/", "web"), path("/x", "gone")]}}]);

    let mut objects = Vec::from([
        object("Deployment", "web", workload.clone()),
        owned(object("ReplicaSet", "web-1", workload), "Deployment", "web"),
        object("Service", "web", json!({"spec": {"selector": {"app": "web"}}})),
        object("Ingress", "shop", json!({"spec": {"rules": rules}})),
    ]);
    objects.extend((0..pods).map(|n| pod(&format!("web-1-{n}"))));
    Server { objects, ..Server::default() }
}

fn location(url: &str) -> Location {
    let (path, query) = url.split_once('?').unwrap_or((url, ""));
    Location::parse(path, query)
}

impl Server {
    fn with(mut self, word: &'static str, answer: Answer) -> Self {
        self.overrides.push((word, answer));
        self
    }

    fn discovery(path: &str) -> Option<Value> {
        let group = |name| {
            let version = json!({"groupVersion": format!("{name}/v1")});
            json!({"name": name, "preferredVersion": version})
        };

        let version = path.strip_prefix("/api/").or(path.strip_prefix("/apis/"));
        let kinds = KINDS.iter().filter(|it| Some(it[0]) == version).map(|[_, plural, kind]| {
            json!({"name": plural, "kind": kind, "namespaced": true, "verbs": ["list"]})
        });
        let kinds = Vec::from_iter(kinds);
        match path {
            "/apis" => Some(json!({"groups": (["apps", "batch", "networking.k8s.io"].map(group))})),
            _ => (!kinds.is_empty()).then(|| json!({"resources": kinds})),
        }
    }

    fn get(&self, target: &str) -> Option<Value> {
        let url = Projection::of(target).1;
        let path = url.split('?').next()?;
        let at = location(url);

        let mut words = path.rsplit('/');
        let kind = |plural| KINDS.iter().find(|it| it[1] == plural).map(|it| it[2]);
        let last = words.next()?;
        let Some(kind) = kind(last).filter(|_| !path.contains("metrics")) else {
            let kind = words.next().and_then(kind);
            let is_named =
                |it: &&Value| it["kind"].as_str() == kind && it["metadata"]["name"] == last;
            return Self::discovery(path).or(self.objects.iter().find(is_named).cloned());
        };

        let selector = LabelSelector::parse(at.get("labelSelector")).unwrap_or_default();
        let objects = self.objects.iter().filter(|it| it["kind"] == kind);
        let objects =
            Vec::from_iter(objects.filter(|it| selector.matches(&it["metadata"]["labels"])));
        let rows =
            objects.iter().map(|it| json!({"object": it, "cells": [text(it, "/status/phase")]}));
        Some(match target.starts_with(TABLE) {
            true => {
                json!({"columnDefinitions": [{"name": "Status"}], "rows": Vec::from_iter(rows)})
            }
            false => json!({"items": objects}),
        })
    }

    fn ask<T>(&self, question: impl Fn(&Snapshot) -> T) -> T {
        let mut snapshot = Snapshot::new(Timestamp::UNIX_EPOCH);
        loop {
            let result = question(&snapshot);
            let missing = snapshot.take_missing();
            if missing.is_empty() {
                return result;
            }

            for path in missing {
                let overridden = self.overrides.iter().find(|it| path.contains(it.0));
                let served = || self.get(&path).map_or(Answer::Absent, Answer::Found);
                let answer = overridden.map_or_else(served, |it| it.1.clone());
                snapshot.insert(path, answer);
            }
        }
    }

    fn part(&self, name: &str, url: &str) -> String {
        self.ask(|known| crate::part(name, &location(url), known))
    }

    fn log_targets(&self, url: &str) -> Vec<String> {
        let streams = self.ask(|known| crate::log_streams(&location(url), known)).unwrap();
        streams.into_iter().map(|it| it.target).collect()
    }
}

#[track_caller]
fn assert_in_order(html: &str, parts: &[&str]) {
    parts.iter().fold(html, |rest, part| {
        rest.split_once(part).unwrap_or_else(|| panic!("no {part:?} in order in {html}")).1
    });
}

fn forbidden() -> Answer {
    Answer::Refused(DiagnosisError::Forbidden("it is forbidden".into()))
}

#[test]
fn server_without_a_group_is_not_reported_as_leaderless() {
    let refusal = Answer::Found(json!({"refused": "this store is not in a group"}));
    let html = Server::default().with("/sites", refusal).part("sites", "/sites");
    assert!(html.contains("no Raft group") && !html.contains("blocked"), "{html}");
}

#[test]
fn site_shows_its_claims_with_the_age_of_their_copies() {
    let report = json!({"leader": "a", "members": [{"site": "near", "name": "a"}],
        "sites": [{"site": "near", "loss": "None"}]});
    let node = |name, site| {
        json!({"metadata": {"name": name,
            "labels": {"kubernetes.io/hostname": name, "knarr.io/site": site}}})
    };
    let state =
        json!({"volume": "v", "standby": {"node": "b", "copiedAt": "1970-01-01T00:00:00Z"}});
    let host = json!({"matchExpressions": [{"values": ["a"]}]});
    let volume = json!({"status": {"phase": "Bound"},
        "metadata": {"name": "v",
            "annotations": {"local-path.knarr.io/ownership": format!("{state}")}},
        "spec": {"local": {"path": "/v"}, "claimRef": {"namespace": "shop", "name": "db"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [host]}}}});

    let server = Server::default()
        .with("/sites", Answer::Found(report))
        .with("/nodes", Answer::Found(json!({"items": [node("a", "near"), node("b", "far")]})))
        .with("/persistentvolumes", Answer::Found(json!({"items": [volume]})));
    assert_in_order(
        &server.part("sites", "/sites"),
        &["1 claim loses data", "shop/db", " ago); site far has a copy"],
    );
}

#[test]
fn warnings_count_objects_and_not_events() {
    let event = |n: usize| {
        let about = json!({"apiVersion": "v1", "kind": "Pod", "name": format!("db-{}", n % 3)});
        object("Event", &format!("e{n}"), json!({"reason": "Unhealthy", "involvedObject": about}))
    };
    let server = Server { objects: (0..86).map(event).collect(), ..Server::default() };
    assert_in_order(&server.part("warnings", "/"), &["pod/db-0", " and 2 more"]);
}

#[test]
fn description_links_names_at_the_same_moment_and_shows_controls() {
    let mut pod = pod("p");
    let from = json!({"secretKeyRef": {"name": "db", "key": "db-url"}});
    pod["spec"]["containers"][0]["env"] = json!([{"name": "db", "valueFrom": from}]);
    pod["metadata"]["annotations"] = json!({"note": "a\u{202e}<b>"});
    let server = Server { objects: [pod].into(), ..Server::default() };
    let secret = r#"'db-url' in secret '<a href="/objects/secrets/a/db?at=7">db</a>'"#;
    assert_in_order(
        &server.part("description", "/objects/pods/a/p?at=7"),
        &["a\\u202E&lt;b&gt;", "/objects/replicasets.apps/a/web-1?at=7", secret],
    );
}

#[test]
fn description_masks_tokens_and_annotations_but_keeps_sizes() {
    let secret = json!({"type": "kubernetes.io/service-account-token",
        "metadata": {"annotations": {"copy": "hunter2"}},
        "data": {"token": "aHVudGVyMg==", "other": "aHVudGVyMg=="}});
    let server = Server { objects: [object("Secret", "s", secret)].into(), ..Server::default() };
    let html = server.part("description", "/objects/secrets/a/s");
    assert!(!html.contains("hunter2") && html.contains("7 bytes"), "{html}");
}

#[test]
fn path_leads_from_ingress_to_pods_from_every_object_on_it() {
    let path = ["ingress/shop", "shop/", "service/web", "deployment/web", "7 of 7", "2 more Pods"];
    for page in ["services/a/web", "deployments.apps/a/web", "pods/a/web-1-6"] {
        assert_in_order(&shop(7).part("traffic", &format!("/objects/{page}")), &path);
    }
    let html = shop(7).part("traffic", "/objects/ingresses.networking.k8s.io/a/shop");
    assert_in_order(&html, &[&["shop/x", "service/gone does not exist"][..], &path].concat());
}

#[test]
fn path_tells_a_missing_stage_from_a_forbidden_one() {
    let traffic = |server: Server| server.part("traffic", "/objects/services/a/web");
    assert_in_order(&traffic(shop(0)), &["No Pod has app=web"]);
    let html = traffic(shop(1).with("/ingresses", forbidden()).with("/pods", forbidden()));
    assert_in_order(&html, &["forbidden", "service/web", "forbidden"]);
    assert!(!html.contains("No Ingress") && !html.contains("No Pod"), "{html}");
}

#[test]
fn sorted_list_spans_pages_and_has_usage() {
    let usage = json!({"usage": {"cpu": "125000000n", "memory": "1024Ki"}});
    let metrics = json!({"metadata": {"namespace": "a", "name": "web-1-7"},
        "containers": [usage, usage]});
    let server = shop(120).with("metrics", Answer::Found(json!({"items": [metrics]})));
    let table = |query: &str| server.part("table", &format!("/objects/pods?{query}"));
    assert_in_order(&table("sort=-Name"), &["-119<", "-20<", "1 to 100 of 120", "skip=100"]);
    assert_in_order(&table("sort=-Name&skip=100"), &["-19<", "-0<", "101 to 120 of 120"]);
    assert_in_order(&table("sort=-CPU"), &["-7<", "250m", "2Mi", "-0<"]);
    assert_in_order(&table("q=RUNNING+-11+!-110"), &["10 rows of 120 searched"]);
    let server = shop(1).with("metrics", forbidden());
    assert_in_order(&server.part("metered-table", "/objects/pods"), &["web-1-0", "forbidden"]);
}

#[test]
fn search_puts_exact_names_first_and_reports_forbidden_kinds() {
    let html = shop(1).with("/secrets", forbidden()).part("search", "/search?q=Web");
    let order = ["deployments.apps/a/web", "services/a/web", "pods/a/web-1-0", "1 forbidden kind"];
    assert_in_order(&html, &order);
    assert_in_order(&shop(0).part("search", "/search?q=deploy"), &["All deployments.apps"]);
}

#[test]
fn logs_of_a_workload_are_bounded() {
    let url = "/objects/deployments.apps/a/web";
    let targets = shop(25).log_targets(url);
    assert_eq!(targets.len(), 20);
    let query = "container=main&tailLines=200&timestamps=true&follow=true";
    assert_eq!(targets[0], format!("/api/v1/namespaces/a/pods/web-1-0/log?{query}"));
    assert_in_order(&shop(25).part("logs", url), &["The newest 20 of 25 containers"]);
}

#[test]
fn logs_of_a_cron_job_are_those_of_its_jobs() {
    let mut server = shop(2);
    server.objects[5]["metadata"]["labels"]["job-name"] = "backup-1".into();
    let job = owned(object("Job", "backup-1", json!({})), "CronJob", "backup");
    server.objects.extend([job, object("CronJob", "backup", json!({}))]);
    let targets = server.log_targets("/objects/cronjobs.batch/a/backup");
    assert!(matches!(&targets[..], [only] if only.contains("/web-1-1/")), "{targets:?}");
}

#[test]
fn previous_logs_are_read_only_of_restarted_containers() {
    let mut server = shop(2);
    server.objects[5]["status"]["containerStatuses"][0]["lastState"] = json!({"terminated": {}});
    let targets = server.log_targets("/objects/services/a/web?previous=true&download=true");
    let query = "container=main&limitBytes=67108864&previous=true";
    assert_eq!(targets, [format!("/api/v1/namespaces/a/pods/web-1-1/log?{query}")]);
}

#[test]
fn runs_of_status_updates_are_collapsed() {
    let version = |label: u8, phase: u8| {
        json!({"metadata": {"labels": {"a": label}, "resourceVersion": label + phase},
            "status": {"phase": phase}})
    };
    let versions = [version(1, 2), version(0, 2), version(0, 1), version(0, 0), Value::Null];
    let revisions = versions.windows(2).zip([4, 3, 2, 1]).map(|(pair, number)| Revision {
        number,
        time: None,
        changes: [Change::new("Pod", &pair[1], &pair[0])].into(),
    });

    let html = crate::revisions(&location("/"), &Vec::from_iter(revisions), None);
    let order =
        ["Revision 4", "<details", "2 status updates", "Revision 2", "</details", "created"];
    assert_in_order(&html, &order);
}

#[test]
fn timeline_links_to_a_deleted_object_and_shows_its_undo_command() {
    let entry = json!({"revision": 7, "user": "<jane>", "byController": false, "verb": "deleted",
        "changes": [], "object": {"apiVersion": "v1", "kind": "Service", "plural": "services",
            "namespace": "a", "name": "web"}});
    let page = Answer::Found(json!({"entries": [entry], "older": 6, "warnings": []}));

    let html = Server::default().with("/history/timeline", page).part("timeline", "/history");
    for part in [
        "&lt;jane&gt;",
        "/objects/services/a/web?at=6",
        "knarr undo service/web -n a --revision 7",
        "/history?page=6",
    ] {
        assert!(html.contains(part), "no {part} in {html}");
    }
}

#[test]
fn timeline_has_one_row_and_one_undo_command_for_a_change() {
    let entries = [(8, "db"), (7, "web")].map(|(revision, name)| {
        json!({"revision": revision, "user": "jane", "session": "1", "command": "<kubectl>",
            "byController": false, "verb": "deleted", "changes": [],
            "object": {"apiVersion": "v1", "kind": "Service", "plural": "services",
                "namespace": "a", "name": name}})
    });
    let page = Answer::Found(json!({"entries": entries, "warnings": []}));

    let html = Server::default().with("/history/timeline", page).part("timeline", "/history");
    let order =
        ["deleted 2 objects with", "&lt;kubectl&gt;", "a/web?at=6", "a/db?at=7", "--change 7"];
    assert_in_order(&html, &order);
    assert!(!html.contains("--revision"), "{html}");
}

/// A Deployment whose only Pod cannot pull its image.
fn broken_shop() -> Server {
    let mut server = shop(1);
    server.objects[0]["spec"]["replicas"] = 1.into();
    server.objects[4]["spec"]["nodeName"] = "n".into();
    server.objects[4]["status"] = json!({"phase": "Pending",
        "conditions": [{"type": "Ready", "status": "False",
            "lastTransitionTime": "1969-12-31T23:50:00Z"}],
        "containerStatuses": [{"name": "main", "state": {"waiting": {"reason": "ErrImagePull"}}}]});
    server.with("/v1/nodes/n", Answer::Found(json!({"metadata": {"name": "n"}})))
}

#[test]
fn overview_dates_a_cause_and_lists_name_it() {
    let cause = "An image cannot be pulled";
    let row = [cause, "container main: image", "began ", "10 min ago", "</summary>"];
    assert_in_order(&broken_shop().part("causes", "/"), &row);

    let list = broken_shop().part("metered-table", "/objects/deployments.apps");
    assert_in_order(&list, &["<th>Cause", ">web<", cause]);
}

#[test]
fn running_pod_is_green_only_if_it_is_ready() {
    for (ready, class) in [("1/1", "badge good"), ("0/1", "badge warning")] {
        let table = json!({"columnDefinitions": [{"name": "Status"}, {"name": "Ready"}],
            "rows": [{"object": pod("web"), "cells": ["Running", ready]}]});
        let html = shop(1).with(TABLE, Answer::Found(table)).part("table", "/objects/pods");
        assert_in_order(&html, &[class, "Running"]);
    }
}

#[test]
fn chart_is_scaled_to_the_limit() {
    let mut server = shop(1);
    server.objects[4]["spec"]["containers"][0]["resources"] = json!({"limits": {"memory": "64Mi"}});
    let server = server.with("metrics", Answer::Found(json!({"usage": {"memory": "8Mi"}})));

    let html = server.part("usage", "/objects/pods/a/web-1-0");
    assert_in_order(&html, &["limit 64Mi", r#"data-capacity="64.0" data-value="8.0""#]);
}

#[test]
fn why_links_the_objects_that_it_names() {
    let html = broken_shop().part("why", "/objects/deployments.apps/a/web");
    assert_in_order(&html, &[r#"<a href="/objects/pods/a/web-1-0">pod/web-1-0</a> is not Ready"#]);
}

#[test]
fn overview_lists_workloads_with_only_their_own_urls() {
    let html = shop(1).part("workloads", "/");
    assert_in_order(&html, &["deployment/web", "http://shop/<"]);
    assert!(!html.contains("shop/x"), "{html}");
}

#[test]
fn overview_lists_recent_changes() {
    let entry = json!({"revision": 7, "user": "jane", "byController": false, "verb": "deleted",
        "changes": [], "object": {"apiVersion": "v1", "kind": "Service", "plural": "services",
            "namespace": "a", "name": "db"}});
    let timeline = Answer::Found(json!({"entries": [entry], "warnings": []}));
    let html = Server::default().with("/history/timeline", timeline).part("changes", "/");
    assert_in_order(&html, &["jane", "deleted", "service/db", "All changes"]);
}

#[test]
fn cause_dates_from_the_first_back_off() {
    let event = json!({"reason": "BackOff", "firstTimestamp": "1969-12-31T23:30:00Z"});
    let server = broken_shop()
        .with("/events?fieldSelector=involvedObject.uid", Answer::Found(json!({"items": [event]})));
    assert_in_order(&server.part("causes", "/"), &["began ", "30 min ago"]);
}

#[test]
fn ready_workload_is_not_green_while_its_pod_has_a_cause() {
    let mut server = broken_shop();
    server.objects[0]["status"] = json!({"replicas": 1, "readyReplicas": 1});
    assert_in_order(&server.part("workloads", "/"), &["badge warning", "1 of 1 ready, see Causes"]);
}

#[test]
fn yaml_keys_are_marked_and_its_text_is_unchanged() {
    let html = crate::widgets::coloured_yaml("a:\n- <b>: c: d\n  - e\n").into_string();
    let key = |key| format!(r#"<span class="key">{key}</span>"#);
    assert_eq!(html, format!("{}:\n- {}: c: d\n  - e\n", key("a"), key("&lt;b&gt;")));
}
