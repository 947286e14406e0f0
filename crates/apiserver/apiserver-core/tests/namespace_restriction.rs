//! The NamespaceRestriction admission plugin, and the migration that precedes it.

use knarr_apiserver_core::namespace_restriction::{RESOURCES, record_host_access};
use knarr_apiserver_core::{Config, Method, PodSecurity};
use knarr_json_core::{Value, json};

use crate::cluster::{Cluster, ScriptRequest};

const ADMIN: &str = "root";
/// Has the role `edit` in the namespace `default`, as [`OPERATOR`] has in all.
const TENANT: &str = "ann";
const OPERATOR: &str = "operator";
/// Has every permission in the namespace `default`.
const OWNER: &str = "owner";

const NAMESPACE: &str = "/api/v1/namespaces/default";
const PODS: &str = "/api/v1/namespaces/default/pods";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
const ENFORCE: &str = "pod-security.kubernetes.io/enforce";
const HOST_PATH: &str = "hostPath volumes (volume \"host\")";

fn bind(cluster: &mut Cluster, kind: &str, user: &str, role: &str) {
    let namespace = (kind == "RoleBinding").then_some("default");
    cluster.create(&json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": kind,
        "metadata": {"name": user, "namespace": namespace},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "User", "name": user}]}));
}

fn migrated_cluster() -> Cluster {
    let mut cluster = Cluster::new();
    bind(&mut cluster, "ClusterRoleBinding", ADMIN, "cluster-admin");
    bind(&mut cluster, "ClusterRoleBinding", OPERATOR, "edit");
    bind(&mut cluster, "RoleBinding", TENANT, "edit");
    bind(&mut cluster, "RoleBinding", OWNER, "cluster-admin");
    record_migrations(&mut cluster, "other,record-host-access");
    cluster
}

fn record_migrations(cluster: &mut Cluster, names: &str) {
    let names = annotation("knarr.io/migrations", names);
    assert_allowed(patch(cluster, ADMIN, "/api/v1/namespaces/kube-system", &names));
}

/// The message of a refusal.
type Outcome = Result<(), String>;

fn send(cluster: &mut Cluster, user: &str, mut sent: ScriptRequest, body: &Value) -> Outcome {
    sent.user = user.into();
    sent.body = body.to_string();
    let response = cluster.respond(&sent);
    if response.code < 400 {
        return Ok(());
    }

    let status: Value = serde_json::from_slice(&response.bytes().unwrap()).unwrap();
    Err(status["message"].as_str().unwrap().into())
}

fn create(cluster: &mut Cluster, user: &str, path: &str, object: &Value) -> Outcome {
    send(cluster, user, ScriptRequest::new(Method::Post, path), object)
}

fn try_create(cluster: &mut Cluster, user: &str, path: &str, object: &Value) -> Outcome {
    create(cluster, user, &format!("{path}?dryRun=All"), object)
}

fn patch(cluster: &mut Cluster, user: &str, path: &str, patch: &Value) -> Outcome {
    let mut sent = ScriptRequest::new(Method::Patch, path);
    sent.content_type = "application/strategic-merge-patch+json".into();
    send(cluster, user, sent, patch)
}

#[track_caller]
fn assert_allowed(outcome: Outcome) {
    assert_eq!(outcome, Ok(()));
}

#[track_caller]
fn assert_refused(outcome: Outcome, detail: &str) {
    let message = outcome.unwrap_err();
    assert!(message.contains(&format!("violates NamespaceRestriction: {detail}: ")), "{message}");
}

fn label(key: &str, value: Option<&str>) -> Value {
    json!({"metadata": {"labels": {(key): value}}})
}

fn annotation(key: &str, value: &str) -> Value {
    json!({"metadata": {"annotations": {(key): value}}})
}

fn plain_pod() -> Value {
    json!({"metadata": {"name": "p", "labels": {"app": "p"}},
        "spec": {"containers": [{"name": "c", "image": "i"}]}})
}

fn host_path_pod() -> Value {
    let mut pod = plain_pod();
    pod["spec"]["volumes"] = json!([{"name": "host", "hostPath": {"path": "/srv"}}]);
    pod
}

fn critical_pod() -> Value {
    let mut pod = plain_pod();
    pod["spec"]["priorityClassName"] = "system-node-critical".into();
    pod
}

fn workload(template: Value) -> Value {
    json!({"metadata": {"name": "w"},
        "spec": {"selector": {"matchLabels": {"app": "p"}}, "template": template}})
}

fn service(ips: &[&str]) -> Value {
    json!({"metadata": {"name": "s"}, "spec": {"externalIPs": ips, "ports": [{"port": 80}]}})
}

fn ingress(host: &str) -> Value {
    json!({"metadata": {"name": "i"},
        "spec": {"tls": [{"hosts": ["*.certificate.test"]}], "rules": [{"host": host}]}})
}

#[test]
fn host_access_needs_an_author_who_may_write_in_kube_system() {
    let mut cluster = migrated_cluster();
    let pod = host_path_pod();
    assert_eq!(
        try_create(&mut cluster, TENANT, PODS, &pod).unwrap_err(),
        "pods \"p\" is forbidden: violates NamespaceRestriction: hostPath volumes (volume \
         \"host\"): this reaches beyond the namespace, and user \"ann\" may not do the same in \
         kube-system; an administrator can allow it with: kubectl label --overwrite namespace \
         default pod-security.kubernetes.io/enforce=privileged"
    );
    assert_refused(try_create(&mut cluster, OWNER, PODS, &pod), HOST_PATH);
    assert_allowed(try_create(&mut cluster, TENANT, PODS, &plain_pod()));

    for user in [ADMIN, OPERATOR, "system:serviceaccount:kube-system:replicaset-controller"] {
        assert_allowed(try_create(&mut cluster, user, PODS, &pod));
    }

    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n"}});
    cluster.create(&node);
    let uid = cluster.get("/api/v1/nodes/n")["metadata"]["uid"].clone();
    let mut mirror = pod.clone();
    mirror["spec"]["nodeName"] = "n".into();
    mirror["metadata"] = json!({"name": "p", "annotations": {"kubernetes.io/config.mirror": "1"},
        "ownerReferences": [
            {"apiVersion": "v1", "kind": "Node", "name": "n", "uid": uid, "controller": true}]});
    assert_allowed(try_create(&mut cluster, "system:node:n system:nodes", PODS, &mirror));

    assert_allowed(patch(&mut cluster, ADMIN, NAMESPACE, &label(ENFORCE, Some("privileged"))));
    assert_allowed(try_create(&mut cluster, TENANT, PODS, &pod));
}

#[test]
fn restriction_waits_for_the_migration_and_can_be_disabled() {
    let mut cluster = migrated_cluster();
    record_migrations(&mut cluster, "other");
    assert_allowed(try_create(&mut cluster, TENANT, PODS, &host_path_pod()));

    let mut cluster = migrated_cluster();
    cluster.admit_by("-NamespaceRestriction");
    assert_allowed(try_create(&mut cluster, TENANT, PODS, &host_path_pod()));
}

#[test]
fn templates_of_all_kinds_are_checked() {
    let mut cluster = migrated_cluster();
    let template = host_path_pod();
    let mut of_job = template.clone();
    of_job["spec"]["restartPolicy"] = "Never".into();
    let name = json!({"name": "w"});

    for (group, resource, object) in [
        ("apis/apps", "daemonsets", workload(template.clone())),
        ("apis/apps", "deployments", workload(template.clone())),
        ("apis/apps", "replicasets", workload(template.clone())),
        ("apis/apps", "statefulsets", workload(template.clone())),
        (
            "apis/apps",
            "controllerrevisions",
            json!({"metadata": name, "revision": 1, "data": {"spec": {"template": template}}}),
        ),
        ("apis/batch", "jobs", json!({"metadata": name, "spec": {"template": of_job}})),
        (
            "apis/batch",
            "cronjobs",
            json!({"metadata": name,
                "spec": {"schedule": "@daily", "jobTemplate": {"spec": {"template": of_job}}}}),
        ),
        ("api", "podtemplates", json!({"metadata": name, "template": template})),
        (
            "api",
            "replicationcontrollers",
            json!({"metadata": name, "spec": {"template": template}}),
        ),
    ] {
        let path = format!("/{group}/v1/namespaces/default/{resource}");
        assert_refused(try_create(&mut cluster, OWNER, &path, &object), HOST_PATH);
        assert_allowed(try_create(&mut cluster, ADMIN, &path, &object));
    }
}

#[test]
fn tenant_may_scale_and_restart_a_privileged_workload_but_not_change_it() {
    let mut cluster = migrated_cluster();
    assert_allowed(create(&mut cluster, ADMIN, DEPLOYMENTS, &workload(host_path_pod())));
    let path = format!("{DEPLOYMENTS}/w");
    let mut change = |spec: Value| patch(&mut cluster, TENANT, &path, &json!({"spec": spec}));

    assert_allowed(change(json!({"replicas": 2})));
    let restart = annotation("kubectl.kubernetes.io/restartedAt", "2026-01-01T00:00:00Z");
    assert_allowed(change(json!({"template": restart})));

    let image = json!({"spec": {"containers": [{"name": "c", "image": "other"}]}});
    assert_refused(change(json!({"template": image})), HOST_PATH);
    assert_refused(change(json!({"template": annotation("inject", "true")})), HOST_PATH);
    assert_allowed(change(json!({"template": {"spec": {"volumes": null}}})));
}

#[test]
fn tenant_cannot_run_a_program_in_a_privileged_pod() {
    let mut cluster = migrated_cluster();
    assert_allowed(create(&mut cluster, ADMIN, PODS, &host_path_pod()));
    let path = format!("{PODS}/p");

    assert_allowed(patch(&mut cluster, TENANT, &path, &label("a", Some("b"))));
    let image = json!({"spec": {"containers": [{"name": "c", "image": "other"}]}});
    assert_refused(patch(&mut cluster, TENANT, &path, &image), HOST_PATH);
    let debug = json!({"spec": {"ephemeralContainers": [{"name": "debug", "image": "i"}]}});
    let ephemeral = format!("{path}/ephemeralcontainers");
    assert_refused(patch(&mut cluster, OWNER, &ephemeral, &debug), HOST_PATH);

    for session in ["exec?command=sh&stdout=true", "attach?stdout=true"] {
        for method in [Method::Get, Method::Post] {
            let mut connect = |user| {
                let sent = ScriptRequest::new(method, &format!("{path}/{session}"));
                send(&mut cluster, user, sent, &Value::Null)
            };
            assert_refused(connect(TENANT), HOST_PATH);
            // The request has passed admission.
            assert!(connect(OPERATOR).unwrap_err().contains("does not have a host assigned"));
        }
    }
}

#[test]
fn system_priority_class_needs_a_grant() {
    let mut cluster = migrated_cluster();
    let detail = "priority class (system-node-critical)";
    let deployment = workload(critical_pod());
    assert_refused(try_create(&mut cluster, TENANT, PODS, &critical_pod()), detail);
    assert_refused(try_create(&mut cluster, TENANT, DEPLOYMENTS, &deployment), detail);
    assert_allowed(try_create(&mut cluster, OPERATOR, DEPLOYMENTS, &deployment));

    let grant = annotation("scheduling.knarr.io/allowed-priority-classes", "system-node-critical");
    assert_allowed(patch(&mut cluster, ADMIN, NAMESPACE, &grant));
    assert_allowed(try_create(&mut cluster, TENANT, DEPLOYMENTS, &deployment));
}

#[test]
fn added_external_ip_needs_a_grant_or_an_allowed_range() {
    let mut cluster = migrated_cluster();
    let grant = annotation("network.knarr.io/allowed-external-ips", "192.0.2.0/28, '$(x)'");
    assert_allowed(patch(&mut cluster, ADMIN, NAMESPACE, &grant));

    let message =
        try_create(&mut cluster, TENANT, SERVICES, &service(&["192.0.2.1", "192.0.2.99"]));
    let command = "kubectl annotate --overwrite namespace default \
                   network.knarr.io/allowed-external-ips='192.0.2.0/28,192.0.2.99'";
    assert!(message.clone().unwrap_err().ends_with(command), "{message:?}");
    assert_refused(message, "external IP (192.0.2.99)");

    assert_allowed(create(&mut cluster, ADMIN, SERVICES, &service(&["192.0.2.99"])));
    let path = format!("{SERVICES}/s");
    assert_allowed(patch(&mut cluster, TENANT, &path, &service(&["192.0.2.99", "192.0.2.1"])));
    let other = service(&["203.0.113.1"]);
    assert_refused(patch(&mut cluster, TENANT, &path, &other), "external IP (203.0.113.1)");

    cluster.allow_external_ips("203.0.113.0/24");
    assert_allowed(patch(&mut cluster, TENANT, &path, &other));
}

#[test]
fn wildcard_host_needs_a_grant_for_its_domain() {
    let mut cluster = migrated_cluster();
    let grant = annotation("network.knarr.io/allowed-wildcard-hosts", "*.team.test");
    assert_allowed(patch(&mut cluster, ADMIN, NAMESPACE, &grant));
    let mut expose = |ingress: &Value| try_create(&mut cluster, TENANT, INGRESSES, ingress);

    for host in ["shop.test", "*.team.test", "*.eu.team.test"] {
        assert_allowed(expose(&ingress(host)));
    }
    for host in ["*.test", "*.otherteam.test"] {
        assert_refused(expose(&ingress(host)), &format!("wildcard host ({host})"));
    }

    let mut aliased = ingress("shop.test");
    aliased["metadata"]["annotations"] =
        json!({"nginx.ingress.kubernetes.io/server-alias": "a.test,*.B.test"});
    assert_refused(expose(&aliased), "wildcard host (*.b.test)");
}

#[test]
fn ingress_of_a_tenant_has_a_mark_that_only_an_administrator_removes() {
    let key = "network.knarr.io/restricted-author";
    let path = format!("{INGRESSES}/i");
    let mut cluster = migrated_cluster();
    assert_allowed(create(&mut cluster, ADMIN, INGRESSES, &ingress("a.test")));

    let unmark = json!({"metadata": {"annotations": {(key): null}}});
    for (user, subresource, change, is_marked) in [
        (OWNER, "/status", &json!({}), false),
        (TENANT, "", &ingress("b.test"), true),
        (TENANT, "", &unmark, true),
        (OWNER, "/status", &unmark, true),
        (ADMIN, "", &unmark, false),
    ] {
        assert_allowed(patch(&mut cluster, user, &format!("{path}{subresource}"), change));
        let has_mark = cluster.get(&path)["metadata"]["annotations"][key] == "true";
        assert_eq!(has_mark, is_marked, "{user} {subresource} {change}");
    }
}

fn load_balancer(port: u16) -> Value {
    json!({"metadata": {"name": "s"}, "spec": {"type": "LoadBalancer", "ports": [{"port": port}]}})
}

#[test]
fn gateway_port_on_the_nodes_needs_a_grant() {
    let mut cluster = migrated_cluster();
    let https = load_balancer(443);
    let detail = "the gateway's port on the nodes (443)";
    assert_refused(try_create(&mut cluster, TENANT, SERVICES, &https), detail);
    assert_allowed(try_create(&mut cluster, ADMIN, SERVICES, &https));
    assert_allowed(try_create(&mut cluster, TENANT, SERVICES, &load_balancer(8443)));

    // A Service with an address of its own may have any port, while the pool selects it.
    cluster.create(&json!({"apiVersion": "network.knarr.io/v1", "kind": "IPPool",
        "metadata": {"name": "lan"},
        "spec": {"addresses": ["192.0.2.0/28"], "serviceSelector": {"matchLabels": {"a": "b"}}}}));
    let mut selected = https.clone();
    selected["metadata"]["labels"] = json!({"a": "b"});
    assert_allowed(create(&mut cluster, TENANT, SERVICES, &selected));
    let path = format!("{SERVICES}/s");
    assert_refused(patch(&mut cluster, TENANT, &path, &label("a", None)), detail);

    let grant = annotation("network.knarr.io/allowed-gateway-ports", "80,443");
    assert_allowed(patch(&mut cluster, ADMIN, NAMESPACE, &grant));
    assert_allowed(patch(&mut cluster, TENANT, &path, &label("a", None)));
}

fn host_port_pod(port: u16) -> Value {
    let mut pod = plain_pod();
    pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": 8080, "hostPort": port}]);
    pod
}

#[test]
fn host_port_of_the_gateway_needs_a_grant_from_administrators_too() {
    let mut cluster = migrated_cluster();
    let key = "network.knarr.io/allowed-gateway-ports";
    for (path, object) in [(PODS, host_port_pod(80)), (DEPLOYMENTS, workload(host_port_pod(80)))] {
        let message = try_create(&mut cluster, ADMIN, path, &object).unwrap_err();
        assert!(message.ends_with(&format!("namespace default {key}='80'")), "{message}");
    }
    assert_allowed(try_create(&mut cluster, ADMIN, PODS, &host_port_pod(8080)));

    assert_allowed(patch(&mut cluster, ADMIN, NAMESPACE, &annotation(key, "80")));
    assert_allowed(create(&mut cluster, ADMIN, PODS, &host_port_pod(80)));

    // A Pod keeps the port that it has.
    assert_allowed(patch(&mut cluster, ADMIN, NAMESPACE, &annotation(key, "")));
    assert_allowed(patch(&mut cluster, ADMIN, &format!("{PODS}/p"), &label("a", Some("b"))));
}

#[test]
fn owner_of_a_namespace_may_tighten_its_settings_but_not_loosen_them() {
    let mut cluster = migrated_cluster();
    let mut change = |path: &str, change: Value| patch(&mut cluster, OWNER, path, &change);
    let level = |from: &str, to: &str| format!("Pod Security level ({from} to {to})");

    let open = level("baseline:latest", "privileged:latest");
    for path in [NAMESPACE, &format!("{NAMESPACE}/status")] {
        assert_refused(change(path, label(ENFORCE, Some("privileged"))), &open);
    }
    let key = "network.knarr.io/allowed-wildcard-hosts";
    assert_refused(change(NAMESPACE, annotation(key, "*.a.test")), &format!("annotation {key}"));

    assert_allowed(change(NAMESPACE, label(ENFORCE, Some("baseline"))));
    assert_refused(change(NAMESPACE, label(ENFORCE, None)), &open);
    let pinned = label(&format!("{ENFORCE}-version"), Some("v1.0"));
    assert_refused(change(NAMESPACE, pinned), &level("baseline:latest", "baseline:v1.0"));
    assert_allowed(change(NAMESPACE, label(ENFORCE, Some("restricted"))));
    assert_allowed(change(NAMESPACE, label("team", Some("shop"))));
}

/// The patches for objects, each given with its resource and namespace.
fn migrate(config: &Config, objects: &[(&str, &str, Value)]) -> Value {
    let lists = RESOURCES.iter().map(|resource| {
        let listed = objects.iter().filter(|(plural, ..)| *plural == resource.plural);
        let listed = listed.map(|(plural, namespace, object)| {
            let mut object = object.clone();
            let key = if *plural == "namespaces" { "name" } else { "namespace" };
            object["metadata"][key] = (*namespace).into();
            object
        });
        (*resource, listed.collect())
    });

    let mut patches = json!({});
    for (name, patch) in record_host_access(config, &Vec::from_iter(lists)) {
        patches[&*name] = patch;
    }
    patches
}

fn config() -> Config {
    Config::new("10.0.0.1:6443", Vec::new())
}

#[test]
fn migration_records_what_existing_objects_need() {
    let wildcards = "network.knarr.io/allowed-wildcard-hosts";
    let objects = [
        ("namespaces", "kube-system", json!({})),
        ("pods", "kube-system", host_path_pod()),
        ("namespaces", "agent", json!({})),
        ("daemonsets", "agent", workload(host_path_pod())),
        ("namespaces", "labelled", label(ENFORCE, Some("baseline"))),
        ("pods", "labelled", host_path_pod()),
        ("namespaces", "plain", json!({})),
        ("pods", "plain", plain_pod()),
        ("ingresses", "plain", ingress("shop.test")),
        ("namespaces", "web", annotation(wildcards, "*.a.test")),
        ("pods", "web", critical_pod()),
        ("services", "web", service(&["192.0.2.1"])),
        ("ingresses", "web", ingress("*.eu.a.test")),
        ("gateways", "web", json!({"spec": {"listeners": [{"hostname": "*.b.test"}]}})),
        ("httproutes", "web", json!({"spec": {"hostnames": ["*.c.test"]}})),
        ("services", "web", load_balancer(80)),
    ];
    let web = json!({"metadata": {"annotations": {
        "network.knarr.io/allowed-external-ips": "192.0.2.1",
        "network.knarr.io/allowed-gateway-ports": "80",
        "network.knarr.io/allowed-wildcard-hosts": "*.a.test,*.b.test,*.c.test",
        "scheduling.knarr.io/allowed-priority-classes": "system-node-critical"}}});
    let agent = label(ENFORCE, Some("privileged"));
    assert_eq!(migrate(&config(), &objects), json!({"agent": agent, "web": web}));

    let mut patched = objects.clone();
    patched[2].2 = agent;
    patched[9].2 = web;
    assert_eq!(migrate(&config(), &patched), json!({}));

    let mut migrated = objects;
    migrated[0].2 = annotation("knarr.io/migrations", "record-host-access");
    assert_eq!(migrate(&config(), &migrated), json!({}));
}

#[test]
fn migration_records_a_host_port_of_the_gateway_in_kube_system_too() {
    let objects = [
        ("namespaces", "kube-system", json!({})),
        ("daemonsets", "kube-system", workload(host_port_pod(443))),
    ];
    let grant = annotation("network.knarr.io/allowed-gateway-ports", "443");
    assert_eq!(migrate(&config(), &objects), json!({"kube-system": grant}));
}

#[test]
fn migration_does_not_override_the_pod_security_configuration() {
    let objects = [("namespaces", "a", json!({})), ("pods", "a", host_path_pod())];
    for (field, value) in [
        ("defaults", json!({"enforce": "restricted"})),
        ("defaults", json!({"enforce": "privileged"})),
        ("exemptions", json!({"namespaces": ["a"]})),
    ] {
        let file = json!({"apiVersion": "pod-security.admission.config.k8s.io/v1",
            "kind": "PodSecurityConfiguration", (field): value});
        let config = Config { pod_security: PodSecurity::read(&file).unwrap(), ..config() };
        assert_eq!(migrate(&config, &objects), json!({}), "{file}");
    }
}
