//! Plans of a caller who may use one namespace only.

use knarr_api_core::json::text;

use crate::world::{SHOP, World, summary};

const TENANT: &str = "
apply rolebindings/jane {apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding,
  roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ROLE},
  subjects: [{kind: User, name: jane}]}";

fn world(role: &str) -> World {
    World::new(&format!("{SHOP}{}", TENANT.replace("ROLE", role)))
}

#[test]
fn tenant_gets_the_consequences_in_their_namespace_and_learns_nothing_else() {
    let mut world = world("edit");
    let report = world.plan_as("jane", "delete secrets/login").unwrap();
    assert_eq!(summary(&report), ["FailsAtRestart will deployment/web"], "{report}");
    assert!(report.to_string().contains("every Pod is taken to fit"), "{report}");

    let report = world
        .plan_as("jane", "delete statefulsets/db\ndelete persistentvolumeclaims/data-db-0")
        .unwrap();
    assert_eq!(summary(&report)[0], "DataDeleted may persistentvolumeclaim/data-db-0", "{report}");
    assert_eq!(summary(&report)[1], "NoEndpoint will service/db", "{report}");

    let error = world.plan_as("jane", "lose node/n1").unwrap_err().to_string();
    assert!(error.contains("you need to list all nodes"), "{error}");
}

#[test]
fn write_without_permission_is_refused() {
    let report = world("view").plan_as("jane", "delete deployments/web").unwrap();
    assert_eq!(summary(&report), ["Refused will deployment/web"], "{report}");
}

#[test]
fn tenant_is_refused_a_host_path_until_the_namespace_allows_it() {
    let mut world = world("edit");
    let steps = "patch deployments/web {spec: {template: {spec: {volumes: \
                 [{name: host, hostPath: {path: /srv}}]}}}}";
    let report = world.plan_as("jane", steps).unwrap();
    assert_eq!(summary(&report), ["Refused will deployment/web"], "{report}");
    assert!(report.to_string().contains("NamespaceRestriction"), "{report}");

    world.write(
        "merge /api/v1/namespaces/shop {metadata: {labels: \
         {pod-security.kubernetes.io/enforce: privileged}}}",
    );
    let report = world.plan_as("jane", steps).unwrap();
    assert!(!report.to_string().contains("NamespaceRestriction"), "{report}");
}

#[test]
fn unreadable_objects_are_not_taken_for_absent() {
    let mut world = world("view");
    let error = world.plan_as("jane", "delete secrets/login").unwrap_err().to_string();
    assert!(error.starts_with("the plan is incomplete") && error.contains("secrets"), "{error}");

    let error = world.plan_as("joe", "delete deployments/web").unwrap_err().to_string();
    assert!(error.contains("you may not list pods"), "{error}");
}

#[test]
fn namespace_admin_may_bind_a_cluster_role_that_they_cannot_list() {
    let binding = TENANT.replace("jane", "joe").replace("ROLE", "view");
    let report = world("admin").plan_as("jane", &binding).unwrap();
    assert!(report.consequences.is_empty(), "{report}");
    assert!(report.to_string().contains("whether you may grant"), "{report}");
}

#[test]
fn tenant_is_promised_nothing_that_depends_on_nodes_or_webhooks() {
    let mut world = world("edit");
    world.change(
        "apply daemonsets/log {apiVersion: apps/v1, kind: DaemonSet, spec: {
  selector: {matchLabels: {app: log}}, template: {metadata: {labels: {app: log}}, spec: {
  containers: [{name: c, image: i}]}}}}",
    );
    let daemons = world.get("jane", "/api/v1/namespaces/shop/pods?labelSelector=app=log").unwrap();
    let delete_daemon = format!("delete pods/{}", text(&daemons, "/items/0/metadata/name"));
    let too_large = "patch deployments/web {spec: {template: {spec: {containers: [{name: web,
  resources: {requests: {cpu: '500'}}}]}}}}";

    for (steps, expected, doubt) in [
        (too_large, "PodsChanged may deployment/web", "you may not list the nodes"),
        (&delete_daemon, "PodsChanged may daemonset/log", "you may not list the nodes"),
        (
            "merge services/web {spec: {selector: {app: wbe}}}",
            "NoEndpoint may service/web",
            "you may not list the mutating webhooks",
        ),
    ] {
        let report = world.plan_as("jane", steps).unwrap();
        assert_eq!(summary(&report), [expected], "{report}");
        assert!(report.to_string().contains(doubt), "{report}");
    }
}
