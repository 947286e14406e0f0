//! Golden scripts: requests in, responses out. `KNARR_BLESS=1` rewrites the responses, except those
//! in `upstream*.txt`, which were recorded from upstream's server.
//!
//! Blocks are separated by empty lines. A request block has `METHOD /path?query`, its settings
//! (`as: user group…`, `accept: …`, `type: …`, `agent: …`, `show: /pointer…`, `impersonate-user:
//! name` and the like) and its body, which is YAML unless it begins with `{` or `[`. The response
//! follows in lines that begin with `=> `, without managed fields unless `show` names them.
//!
//! Other blocks: `WATCH /path?query` opens a watch and shows its initial events, and `EVENTS` the
//! later ones. `WAIT seconds` advances the clock. `WEBHOOK url` sets a webhook's response, `AUDIT`
//! the audit policy, `AUTHORIZERS` the authorizers, `PLUGINS +NAME -NAME` the admission plugins,
//! `GATE NAME BOOL` a feature gate, and `EXTERNAL-IPS CIDR…` the allowed external IPs. `FEATURES`
//! starts a new cluster with all optional features, and `VERSION 1.37` restarts the cluster with
//! that Kubernetes version. `ENCRYPTED /key` makes a value unreadable. `BASE /path` names a
//! collection and an object, which `TRY path = json; path -` lines vary and create in a dry run;
//! after `LIVE /path` they update an object instead. Both take `as:`.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use knarr_apiserver_core::Method;
use knarr_json_core::{Value, json};
use knarr_test_runner::{golden, test_path};

use crate::cluster::{Cluster, ScriptRequest};

fn check(file: &str) {
    let path = test_path!("golden").join(file);
    let play = |script: &str| play(script, Cluster::new());
    match file.starts_with("upstream") {
        true => golden::check_recorded_script(&path, play),
        false => golden::check_script(&path, play),
    }
}

/// Runs a script, and returns it with the cluster's responses.
fn play(script: &str, cluster: Cluster) -> String {
    let mut player = Player { cluster, base: None };
    let mut out = String::new();
    for block in script.trim_end().split("\n\n") {
        player.play(block, &mut out);
        out.push('\n');
    }
    out.trim_end().to_owned() + "\n"
}

struct Player {
    cluster: Cluster,
    /// The base object of `TRY` lines.
    base: Option<ScriptRequest>,
}

impl Player {
    fn play(&mut self, block: &str, out: &mut String) {
        let mut request: Vec<&str> = Vec::new();
        for line in block.lines().filter(|line| !line.starts_with("=> ")) {
            let changes = line.strip_prefix("TRY ");
            if changes.is_some() {
                self.command(&core::mem::take(&mut request), out);
            }

            writeln!(out, "{line}").unwrap();
            match changes {
                Some(changes) => show(&self.vary(changes), out),
                None if line.starts_with('#') => {}
                None => request.push(line),
            }
        }

        self.command(&request, out);
    }

    fn command(&mut self, request: &[&str], out: &mut String) {
        if let [command, rest @ ..] = request {
            show(&self.answer(command, rest), out);
        }
    }

    fn answer(&mut self, command: &str, rest: &[&str]) -> String {
        let (verb, argument) = command.split_once(' ').unwrap_or((command, ""));
        match verb {
            "WAIT" => {
                self.cluster.wait(argument.parse().unwrap());
                String::new()
            }
            "EVENTS" => self.cluster.events(),
            "WEBHOOK" => {
                self.cluster.webhooks.push((argument.into(), yaml(&rest.join("\n"))));
                String::new()
            }
            "AUDIT" => {
                let tree = yaml(&rest.join("\n"));
                self.cluster.audit = Some(knarr_audit_core::Policy::read(&tree).unwrap().into());
                String::new()
            }
            "ENCRYPTED" => {
                self.cluster.encrypt(argument);
                String::new()
            }
            "AUTHORIZERS" => {
                let tree = yaml(&rest.join("\n"));
                self.cluster.ask(knarr_auth_core::Authorizer::read(&tree).unwrap());
                String::new()
            }
            "FEATURES" => {
                let version = knarr_api_core::KubernetesVersion::DEFAULT;
                self.cluster = Cluster::with_features(knarr_api_core::Features::ALL.at(version));
                String::new()
            }
            "VERSION" => {
                self.cluster.set_version(argument.parse().unwrap());
                String::new()
            }
            "GATE" => {
                let (name, value) = argument.split_once(' ').unwrap();
                self.cluster.set_gate(name, value.parse().unwrap());
                String::new()
            }
            "PLUGINS" => {
                self.cluster.admit_by(argument);
                String::new()
            }
            "EXTERNAL-IPS" => {
                self.cluster.allow_external_ips(argument);
                String::new()
            }
            "BASE" => {
                self.base = Some(read_request("POST", argument, rest));
                String::new()
            }
            "LIVE" => {
                let mut base = read_request("PUT", argument, rest);
                base.body = self.cluster.get(argument).to_string();
                self.base = Some(base);
                String::new()
            }
            verb => {
                let sent = read_request(verb, argument, rest);
                self.cluster.send(&sent)
            }
        }
    }

    /// Creates or updates the base with some changes, in a dry run.
    fn vary(&mut self, changes: &str) -> String {
        let mut sent = self.base.clone().expect("BASE or LIVE comes before TRY");
        let mut tree = yaml(&sent.body);
        for change in changes.split("; ") {
            match change.split_once(" = ") {
                Some((path, value)) => *value_at(&mut tree, path) = yaml(value),
                None => {
                    remove_at(&mut tree, change.strip_suffix(" -").expect("path = json, or path -"))
                }
            }
        }

        sent.target += "?dryRun=All";
        sent.body = tree.to_string();
        sent.show = Some(Vec::new());
        self.cluster.send(&sent)
    }
}

/// Removes `"managedFields":[…]` from JSON text.
fn without_managers(text: &str) -> String {
    let mut parts = text.split("\"managedFields\":");
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let mut values = serde_json::Deserializer::from_str(part).into_iter::<Value>();
        values.next();
        let rest = &part[values.byte_offset()..];
        match rest.strip_prefix(',') {
            Some(rest) => out += rest,
            None => out = out.trim_end_matches(',').to_owned() + rest,
        }
    }
    out
}

fn show(answer: &str, out: &mut String) {
    let answer = without_managers(answer);
    answer.lines().for_each(|line| writeln!(out, "=> {line}").unwrap());
}

fn read_request(verb: &str, target: &str, rest: &[&str]) -> ScriptRequest {
    let method = match verb {
        "GET" | "WATCH" => Method::Get,
        "POST" => Method::Post,
        "PUT" => Method::Put,
        "PATCH" => Method::Patch,
        "DELETE" => Method::Delete,
        "OPTIONS" => Method::Options,
        other => panic!("no command {other}"),
    };

    let mut sent = ScriptRequest::new(method, target);
    let mut body = Vec::new();
    for line in rest {
        let (key, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.trim();
        match key {
            "as" => sent.user = value.into(),
            "accept" => sent.accept = value.into(),
            "type" => sent.content_type = value.into(),
            "agent" => sent.user_agent = value.into(),
            header if header.starts_with("impersonate-") => {
                sent.impersonate.push((header.into(), value.into()));
            }
            "show" => sent.show = Some(value.split_whitespace().map(String::from).collect()),
            _ => body.push(*line),
        }
    }

    let body = body.join("\n");
    let is_json = body.starts_with(['{', '[']) || body.is_empty();
    sent.body = if is_json { body } else { yaml(&body).to_string() };
    sent
}

fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Splits a path such as `spec.containers[0].name`; a key with dots is quoted.
fn steps(path: &str) -> Vec<String> {
    let mut steps = vec![String::new()];
    let mut quoted = false;
    for letter in path.chars() {
        match letter {
            '"' => quoted = !quoted,
            '.' | '[' if !quoted => steps.push(String::new()),
            ']' if !quoted => {}
            letter => steps.last_mut().unwrap().push(letter),
        }
    }
    steps
}

fn value_at<'a>(tree: &'a mut Value, path: &str) -> &'a mut Value {
    steps(path).into_iter().fold(tree, |at, step| match step.parse::<usize>() {
        Ok(index) if at.is_array() || at.is_null() => {
            if at.is_null() {
                *at = Value::Array(Vec::new());
            }
            let items = at.as_array_mut().unwrap();
            items.resize(items.len().max(index + 1), Value::Null);
            &mut items[index]
        }
        _ => &mut at[step],
    })
}

fn remove_at(tree: &mut Value, path: &str) {
    let mut steps = steps(path);
    let last = steps.pop().unwrap();
    let parent = steps.into_iter().fold(tree, |at, step| match step.parse::<usize>() {
        Ok(index) if at.is_array() => &mut at[index],
        _ => &mut at[step],
    });
    match parent {
        Value::Array(items) => drop(items.remove(last.parse().unwrap())),
        parent => drop(parent.as_object_mut().unwrap().remove(&last)),
    }
}

/// One test per script: `file`, or `file => test_name`.
macro_rules! golden {
    (@test $file:ident) => {
        golden!(@test $file $file);
    };
    (@test $file:ident $name:ident) => {
        #[test]
        fn $name() {
            check(concat!(stringify!($file), ".txt"));
        }
    };
    ($($file:ident $(=> $name:ident)?)*) => {
        $(golden!(@test $file $($name)?);)*
    };
}

golden! {
    access => rbac_authorization_and_discovery
    aggregation
    apply
    audit
    authorizers
    batch
    allocation => cluster_ip_and_node_port_allocation
    autoscalers
    certificates
    cluster => cluster_scoped_kinds_and_component_statuses
    config => config_map_and_secret_validation
    conversion_webhooks
    custom => custom_resources
    custom_metrics
    definitions => crd_lifecycle
    depth => object_nesting_is_limited
    deletes
    device_taint_rules
    ephemeral_containers
    escalation
    feature_gates => switchable_gates_of_workloads
    impersonation
    jobs
    kubernetes_versions => behaviour_follows_the_kubernetes_version
    limit_ranges
    lists
    match_conditions
    metrics
    mutating_policies
    node_authorizer
    node_restriction
    not_kept => unsupported_fields_are_warned_about_or_dropped
    objects
    past => historical_reads
    persistent_volumes
    plugins => optional_admission_plugins
    external_ips
    traffic_warnings
    pod_certificates
    preinstalled_crds
    pod_resources
    pod_security
    pod_updates
    pods
    policies => validating_admission_policies
    printer_columns
    priority
    promoted_kinds => beta_and_v1_are_the_same_objects
    query_parameters
    ratcheting
    resize
    resource_quotas
    roles
    runtime_class
    services
    sets => stateful_sets_and_daemon_sets
    storage_version_migrations
    strategies
    streams
    subresources
    validation_rules
    versions => crd_versions_and_defaulting
    warnings
    watches
    webhooks
    unreadable => undecryptable_policy_blocks_writes
    unreadable_absence => undecryptable_object_is_never_reported_as_absent
    unsafe_delete => undecryptable_object_is_deleted_only_by_an_explicit_authorized_request
    devices
    upstream => validation_matches_upstream
    upstream_certificates
    upstream_devices
    upstream_device_updates
    upstream_fields
    upstream_status
    upstream_strategies
    upstream_updates
    workloads
}

#[test]
fn sleep_needs_all_servers_upgraded_and_the_gate_not_turned_off() {
    let metric = json!({"describedObject": {"apiVersion": "v1", "kind": "Service", "name": "web"},
        "metric": {"name": "requests-in-flight"},
        "target": {"type": "AverageValue", "averageValue": "5"}});
    let path = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers?dryRun=All";
    let mut create = ScriptRequest::new(Method::Post, path);
    create.body = json!({"metadata": {"name": "web"}, "spec": {"minReplicas": 0, "maxReplicas": 5,
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
        "metrics": [{"type": "Object", "object": metric}]}})
    .to_string();

    let mut cluster = Cluster::new();
    let announcement = "/registry/knarr:server:1";
    cluster.put(announcement, r#"{"host": "old", "is_serving": true}"#.into());
    assert!(cluster.send(&create).contains("0 needs all servers upgraded, and old is not"));

    cluster.put(announcement, r#"{"host": "old", "wakes_workloads": true}"#.into());
    assert_eq!(cluster.respond(&create).code, 201);
    cluster.set_gate("HPAScaleToZero", false);
    assert!(cluster.send(&create).contains("must be greater than or equal to 1"));
}

#[test]
fn job_stored_before_selector_validation_can_be_updated() {
    let mut cluster = Cluster::new();
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});
    cluster.create(&json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "j",
        "namespace": "default", "finalizers": ["a.b/c"]}, "spec": {"template": {"spec": pod}}}));

    let path = "/apis/batch/v1/namespaces/default/jobs/j";
    let stored = cluster.respond(&ScriptRequest::new(Method::Get, path)).bytes().unwrap();
    let stored = String::from_utf8(stored.to_vec()).unwrap();
    let (before, after) = stored.split_once("\"resourceVersion\":").unwrap();
    let stored = format!("{before}{}", after.split_once(',').unwrap().1);
    let old = stored.replace("\"matchLabels\":{", "\"matchLabels\":{\"app\":\"a\",");
    assert_ne!(old, stored);
    cluster.put("/registry/jobs/default/j", old.into());

    let patch = |body: &str| {
        format!("PATCH {path}\ntype: application/merge-patch+json\nshow: /metadata/name\n{body}")
    };
    let script = [patch("metadata: {finalizers: null}"), patch("spec: {parallelism: 2}")];
    let answers = play(&script.join("\n\n"), cluster);

    let codes = answers.lines().filter_map(|line| line.strip_prefix("=> ")?.get(..3));
    let codes: Vec<&str> = codes.filter(|code| code.starts_with(['2', '4'])).collect();
    assert_eq!(codes, ["200", "200"], "{answers}");
}

/// A CRD that mimics ConfigMaps.
const DECLARED: &str = "
metadata: {name: configmaps.example.com}
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
spec:
  group: example.com
  scope: Namespaced
  names: {plural: configmaps, kind: ConfigMap}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          properties:
            data: {type: object, additionalProperties: {type: string}}
            binaryData: {type: object, additionalProperties: {type: string}}
            immutable: {type: boolean}
";

/// Rewrites responses about the custom kind to look like the built-in one's. They differ only in
/// the generation and in the type of list items.
fn as_built_in(answers: &str) -> String {
    let text = answers
        .replace("\\\"", "\"")
        .replace("/apis/example.com/v1/", "/api/v1/")
        .replace("example.com/v1", "v1")
        .replace("configmaps.example.com", "configmaps")
        .replace("ConfigMap.example.com", "ConfigMap")
        .replace("\"group\":\"example.com\",", "")
        .replace("{\"kind\":\"ConfigMap\",\"apiVersion\":\"v1\",\"metadata\"", "{\"metadata\"");

    let mut parts = text.split("\"generation\":");
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        out += part.trim_start_matches(|c: char| c.is_ascii_digit() || c == ',');
    }
    out
}

/// The ConfigMap script passes unchanged on a custom resource.
#[test]
fn custom_resource_behaves_like_a_built_in_kind() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let is_comparable = |block: &&str| {
        // Skip other formats, paging (tokens hold storage keys), and type errors, which are found
        // later.
        let skipped = [
            "strategic-merge",
            "as=Table",
            "limit=",
            "/api/v1\n",
            "binaryData",
            "cannot unmarshal",
            // A custom kind reports these in another order.
            "unknown field",
        ];
        !skipped.iter().any(|word| block.contains(word))
    };

    for file in ["objects.txt", "lists.txt", "watches.txt", "deletes.txt"] {
        let script = fs::read_to_string(folder.join(file)).unwrap();
        let blocks: Vec<&str> = script.trim_end().split("\n\n").filter(is_comparable).collect();
        let script = blocks.join("\n\n");
        let declared: Vec<String> = blocks
            .iter()
            .map(|block| match block.contains("configmaps") {
                true => block
                    .replace("/api/v1/", "/apis/example.com/v1/")
                    .replace("apiVersion: v1\nkind: ConfigMap", "kind: ConfigMap"),
                false => (*block).to_owned(),
            })
            .collect();

        let cluster = || {
            let mut cluster = Cluster::new();
            cluster.create(&yaml(DECLARED));
            cluster
        };
        let built_in =
            play(&script.replace("apiVersion: v1\nkind: ConfigMap", "kind: ConfigMap"), cluster());
        let declared = play(&declared.join("\n\n"), cluster());

        let built_in = as_built_in(&built_in);
        let declared = as_built_in(&declared);
        for (built_in, declared) in built_in.lines().zip(declared.lines()) {
            assert_eq!(built_in, declared, "{file}");
        }
        assert_eq!(built_in.len(), declared.len(), "{file}");
    }
}

#[test]
fn every_golden_script_has_a_test() {
    let source = include_str!("golden.rs");
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    for entry in fs::read_dir(folder).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let name = name.strip_suffix(".txt").unwrap();
        assert!(
            source.lines().any(|line| line.trim().split(" => ").next() == Some(name)),
            "{name}"
        );
    }
}

fn service(name: &str, spec: &str) -> ScriptRequest {
    let mut sent = ScriptRequest::new(Method::Post, "/api/v1/namespaces/default/services");
    sent.body = format!(r#"{{"metadata":{{"name":"{name}"}},"spec":{spec}}}"#);
    sent
}

#[test]
fn concurrent_services_get_distinct_cluster_ips_and_node_ports() {
    let mut cluster = Cluster::new();
    let spec = r#"{"type":"NodePort","ports":[{"port":80}]}"#;
    let [a, b] = cluster.race(&service("a", spec), &service("b", spec));
    assert_eq!((a.0, b.0), (201, 201), "{a:?} {b:?}");
    for field in ["/spec/clusterIP", "/spec/ports/0/nodePort"] {
        assert!(a.1.pointer(field).is_some());
        assert_ne!(a.1.pointer(field), b.1.pointer(field), "{field}");
    }
}

#[test]
fn concurrent_requests_for_one_cluster_ip_or_node_port_conflict() {
    for (spec, why) in [
        (r#"{"clusterIP":"10.96.0.70","ports":[{"port":80}]}"#, "provided IP is already allocated"),
        (
            r#"{"type":"NodePort","ports":[{"port":80,"nodePort":30080}]}"#,
            "provided port is already allocated",
        ),
    ] {
        let mut cluster = Cluster::new();
        let [a, b] = cluster.race(&service("a", spec), &service("b", spec));
        assert_eq!((a.0, b.0), (422, 201), "{a:?} {b:?}");
        assert!(a.1["message"].as_str().unwrap().contains(why), "{a:?}");
    }
}

fn dual_stack() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.create(&knarr_json_core::json!({"apiVersion": "networking.k8s.io/v1",
        "kind": "ServiceCIDR", "metadata": {"name": "six"}, "spec": {"cidrs": ["fd00:96::/112"]}}));
    cluster
}

#[test]
fn concurrent_requests_for_one_secondary_cluster_ip_conflict() {
    let mut cluster = dual_stack();
    let [a, b] =
        cluster.race(&service("a", &both("10.96.0.80")), &service("b", &both("10.96.0.81")));
    assert_eq!((a.0, b.0), (422, 201), "{a:?} {b:?}");
}

fn both(first: &str) -> String {
    format!(
        r#"{{"ipFamilyPolicy":"RequireDualStack","clusterIP":"{first}",
        "clusterIPs":["{first}","fd00:96::80"],"ports":[{{"port":80}}]}}"#
    )
}

#[test]
fn secondary_cluster_ip_is_reallocated_after_a_conflict() {
    let mut cluster = dual_stack();
    let spec = r#"{"ipFamilyPolicy":"RequireDualStack","ports":[{"port":80}]}"#;
    let [a, b] = cluster.race(&service("a", spec), &service("b", spec));
    assert_eq!((a.0, b.0), (201, 201), "{a:?} {b:?}");
    for at in [0, 1] {
        let field = format!("/spec/clusterIPs/{at}");
        assert!(a.1.pointer(&field).is_some());
        assert_ne!(a.1.pointer(&field), b.1.pointer(&field), "{field}");
    }
}

/// A role's permissions are a product of lists, which the server must not expand.
#[test]
fn escalation_check_rejects_a_role_with_too_many_permissions() {
    let mut cluster = Cluster::new();
    let api = "rbac.authorization.k8s.io";
    let rule =
        knarr_json_core::json!({"verbs": ["create"], "apiGroups": [api], "resources": ["roles"]});
    cluster
        .create(&knarr_json_core::json!({"apiVersion": format!("{api}/v1"), "kind": "ClusterRole",
        "metadata": {"name": "writer"}, "rules": [rule]}));
    cluster.create(&knarr_json_core::json!({"apiVersion": format!("{api}/v1"),
        "kind": "ClusterRoleBinding", "metadata": {"name": "writers"},
        "roleRef": {"apiGroup": api, "kind": "ClusterRole", "name": "writer"},
        "subjects": [{"apiGroup": api, "kind": "User", "name": "eve"}]}));

    let many: Vec<String> = (0..1000).map(|index| format!("x{index}")).collect();
    let path = format!("/apis/{api}/v1/namespaces/default/roles");
    let mut sent = ScriptRequest::new(Method::Post, &path);
    sent.user = "eve".into();
    sent.body = knarr_json_core::json!({"metadata": {"name": "huge"},
        "rules": [{"verbs": many, "apiGroups": many, "resources": many}]})
    .to_string();

    let answer = cluster.send(&sent);
    assert!(answer.starts_with("403") && answer.contains("too many permissions"), "{answer}");
}

#[test]
fn request_body_is_read_only_after_authorization() {
    let mut cluster = Cluster::new();
    let mut sent = ScriptRequest::new(Method::Post, "/api/v1/namespaces/default/configmaps");
    sent.body = r#"{"metadata": {"name": "a"}}"#.into();
    for (user, bodies) in [("-", 0), ("eve", 0), ("admin system:masters", 1)] {
        let before = cluster.bodies;
        sent.user = user.into();
        cluster.send(&sent);
        assert_eq!(cluster.bodies - before, bodies, "{user}");
    }
}
