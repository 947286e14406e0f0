//! Taking back edits and creations, and going back to a moment.

use knarr_json_core::{Value, json};
use knarr_undo_core::{Options, Point};

use crate::server::{PRUNE, SECRET, SHOP, Server, WEB, assert_has, secret, workload};

const DEPLOYMENT: &str = "deployments.apps/shop/web";
const AUTOSCALER: &str =
    "system:serviceaccount:kube-system:horizontal-pod-autoscaler system:masters";

fn image(server: &Server) -> Value {
    server.get(WEB)["spec"]["template"]["spec"]["containers"][0]["image"].clone()
}

#[test]
fn last_edit_is_taken_back_without_a_controllers_later_write_and_can_be_redone() {
    let server = Server::new();
    server.apply(WEB, workload("Deployment", "web:2"));
    server.as_user(AUTOSCALER).patch(WEB, json!({"spec": {"replicas": 5}}));

    let plan = server.plan_last(DEPLOYMENT);
    assert_has(&plan, "image: web:1");
    for _ in 0..2 {
        assert_eq!(server.run(&plan), "");
        assert_eq!(image(&server), "web:1");
        assert_eq!(server.get(WEB)["spec"]["replicas"], 5);
    }

    assert_eq!(server.undo(DEPLOYMENT), "");
    assert_eq!(image(&server), "web:2");
    server.apply(WEB, workload("Deployment", "web:3"));
}

#[test]
fn edit_after_the_preview_is_not_overwritten() {
    let server = Server::new();
    server.apply(WEB, workload("Deployment", "web:2"));
    let plan = server.plan_last(DEPLOYMENT);
    server.apply(WEB, workload("Deployment", "web:3"));

    assert_has(server.run(&plan), "changed after the preview");
    assert_eq!(image(&server), "web:3");
}

#[test]
fn earlier_edit_of_a_namespace_leaves_later_edits_and_its_contents() {
    let server = Server::new();
    server.patch(SHOP, json!({"metadata": {"labels": {"wrong": "1"}}}));
    let point = Point::Revision(server.revision());
    server.patch(SHOP, json!({"metadata": {"labels": {"right": "1"}}}));
    server.apply(WEB, workload("Deployment", "web:2"));

    let plan = server.plan("namespaces//shop", &point, Options::default()).unwrap();
    assert_eq!(server.run(&plan), "");
    let labels = json!({"kubernetes.io/metadata.name": "shop", "right": "1"});
    assert_eq!(server.get(SHOP)["metadata"]["labels"], labels);
    assert_eq!(image(&server), "web:2");
}

#[test]
fn creation_is_taken_back_only_with_prune() {
    let server = Server::new();
    assert_has(
        server.plan(DEPLOYMENT, &Point::LastEdit, Options::default()).unwrap_err(),
        "--prune",
    );

    assert_eq!(server.run(&server.plan(DEPLOYMENT, &Point::LastEdit, PRUNE).unwrap()), "");
    assert!(server.get(WEB).is_null());
}

#[test]
fn moment_keeps_newer_objects_and_helm_records_unless_pruned() {
    let server = Server::new();
    let [first, second] = [1, 2].map(|n| format!("{SHOP}/secrets/sh.helm.release.v1.web.v{n}"));
    let release = |status: &str| {
        json!({"apiVersion": "v1", "kind": "Secret", "type": "helm.sh/release.v1",
            "metadata": {"labels": {"status": status}}})
    };
    server.apply(&first, release("deployed"));
    let before = server.moment();

    let outside = "/api/v1/namespaces/default/secrets/other";
    server.apply(outside, secret("bmV3"));
    server.apply(SECRET, secret("bmV3"));
    server.apply(&first, release("superseded"));
    server.apply(&second, release("deployed"));

    for (options, status) in [(Options::default(), "superseded"), (PRUNE, "deployed")] {
        let plan = server.plan("namespaces//shop", &before, options).unwrap();
        let preview = plan.to_string();
        assert!(!preview.contains("b2xk") && !preview.contains("bmV3"), "{preview}");

        assert_eq!(server.run(&plan), "");
        assert_eq!(server.get(SECRET)["data"]["key"], "b2xk");
        assert_eq!(server.get(&first)["metadata"]["labels"]["status"], status);
        assert_eq!(server.get(&second).is_null(), options.prune);
        assert!(!server.get(outside).is_null());
    }
}

#[test]
fn viewer_changes_nothing_and_is_told_what_is_withheld() {
    let server = Server::new();
    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding",
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"},
        "subjects": [{"kind": "User", "name": "joe"}]});
    server.apply("/apis/rbac.authorization.k8s.io/v1/namespaces/shop/rolebindings/joe", binding);
    let before = server.moment();
    server.remove(&[WEB, SECRET]);
    let revision = server.revision();

    let joe = server.as_user("joe");
    let problems = joe.run(&joe.plan("namespaces//shop", &before, Options::default()).unwrap());
    assert_has(&problems, "cannot create resource \"deployments\"");
    assert_has(&problems, "secrets: you may not list them");
    assert_eq!(server.revision(), revision);
}
