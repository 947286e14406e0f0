//! The history API: authors, hidden writes, paging and authorization.

use knarr_apiserver_core::Method;
use knarr_history_core::{Diff, Entry, Timeline};
use knarr_json_core::{Value, json};

use crate::cluster::{Cluster, ScriptRequest};

const ADMIN: &str = "admin system:masters";
const CONTROLLER: &str = "system:serviceaccount:kube-system:namespace-controller system:masters";
const SHOP: &str = "/api/v1/namespaces/shop";
const SECRET: &str = "/api/v1/namespaces/shop/secrets/db";

fn get(user: &str, target: &str) -> ScriptRequest {
    ScriptRequest { user: user.into(), ..ScriptRequest::new(Method::Get, target) }
}

pub fn timeline(cluster: &mut Cluster, user: &str, query: &str) -> Timeline {
    let response = cluster.respond(&get(user, &format!("/history/timeline?{query}")));
    assert_eq!(response.code, 200);
    serde_json::from_slice(&response.bytes().unwrap()).unwrap()
}

fn lines(timeline: &Timeline) -> Vec<String> {
    let line = |entry: &Entry| {
        let author = entry.author().unwrap_or_else(|| "-".into());
        format!("{author} {} {} {:?}", entry.verb.phrase(), entry.object, entry.changes)
    };
    timeline.entries.iter().map(line).collect()
}

fn patch(user: &str, target: &str, body: Value) -> ScriptRequest {
    ScriptRequest {
        method: Method::Patch,
        content_type: "application/merge-patch+json".into(),
        body: body.to_string(),
        ..get(user, target)
    }
}

fn create_shop(cluster: &mut Cluster) {
    cluster.create(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}));
    cluster.create(&json!({"apiVersion": "v1", "kind": "Secret", "stringData": {"key": "old"},
        "metadata": {"name": "db", "namespace": "shop"}}));
}

/// Edits the Secret as jane, makes two writes that are hidden, and deletes the namespace.
fn edit_shop(cluster: &mut Cluster) {
    let mut edit = patch(ADMIN, SECRET, json!({"stringData": {"key": "new"}}));
    edit.impersonate = vec![
        ("impersonate-user".into(), "jane".into()),
        ("impersonate-group".into(), "system:masters".into()),
    ];
    let managed = format!("{SECRET}?fieldManager=kube-controller-manager");
    let status = json!({"status": {"conditions": [{"type": "A", "status": "True"}]}});

    for sent in [
        edit,
        patch(CONTROLLER, &managed, json!({"metadata": {"labels": {"a": "b"}}})),
        patch(ADMIN, &format!("{SHOP}/status"), status),
        ScriptRequest::new(Method::Delete, SHOP),
    ] {
        cluster.wait(1);
        assert_eq!(cluster.respond(&sent).code, 200, "{}", sent.target);
    }
}

#[test]
fn timeline_names_users_and_hides_controllers_status_and_secret_values() {
    let mut cluster = Cluster::new();
    create_shop(&mut cluster);
    edit_shop(&mut cluster);

    let expected = [
        "admin deleted namespace/shop []",
        r#"admin as jane changed secret/db ["data.key: (hidden)"]"#,
        "admin created secret/db []",
        "admin created namespace/shop []",
    ];
    assert_eq!(lines(&timeline(&mut cluster, ADMIN, "namespace=shop")), expected);
    assert_eq!(timeline(&mut cluster, ADMIN, "namespace=shop&show=all").entries.len(), 6);

    let first = timeline(&mut cluster, ADMIN, "namespace=shop&limit=3");
    let query = format!("namespace=shop&limit=3&until={}", first.older.unwrap());
    let second = timeline(&mut cluster, ADMIN, &query);
    assert_eq!([lines(&first), lines(&second)].concat(), expected);
    assert_eq!(second.older, None);
}

#[test]
fn writes_without_a_recorded_user_are_judged_by_their_field_manager() {
    let mut cluster = Cluster::new();
    cluster.records_authors = false;
    create_shop(&mut cluster);
    edit_shop(&mut cluster);

    let found = timeline(&mut cluster, ADMIN, "resource=secrets&namespace=shop");
    assert_eq!(
        lines(&found),
        [r#"- changed secret/db ["data.key: (hidden)"]"#, "- created secret/db []"]
    );
}

#[test]
fn get_permission_reveals_only_the_named_object() {
    let mut cluster = Cluster::new();
    create_shop(&mut cluster);
    let before_secret = cluster.keyspace().revision().0 - 1;
    let api_version = "rbac.authorization.k8s.io/v1";
    cluster.create(&json!({"apiVersion": api_version, "kind": "ClusterRole",
        "metadata": {"name": "get"},
        "rules": [{"apiGroups": [""], "resources": ["*"], "verbs": ["get"]}]}));
    cluster.create(&json!({"apiVersion": api_version, "kind": "ClusterRoleBinding",
        "metadata": {"name": "get"}, "roleRef": {"kind": "ClusterRole", "name": "get"},
        "subjects": [{"kind": "User", "name": "joe"}]}));

    let named = "resource=secrets&namespace=shop&name=db";
    assert_eq!(lines(&timeline(&mut cluster, "joe", named)), ["admin created secret/db []"]);
    assert_eq!(
        lines(&timeline(&mut cluster, "joe", "namespace=shop")),
        ["admin created namespace/shop []"]
    );
    assert!(timeline(&mut cluster, "stranger", "show=all").entries.is_empty());

    let target = format!("/history/diff?resource=namespaces&name=shop&since={before_secret}");
    let body = cluster.respond(&get("joe", &target)).bytes().unwrap();
    let diff: Diff = serde_json::from_slice(&body).unwrap();
    assert!(diff.related.is_empty());
    assert_eq!(Vec::from_iter(diff.withheld), ["secrets: you may not list them at that time"]);

    assert_eq!(cluster.respond(&get("stranger", &target)).code, 403);
    assert!([401, 403].contains(&cluster.respond(&get("-", "/history/timeline")).code));
}

#[test]
fn invalid_parameters_are_refused() {
    let mut cluster = Cluster::new();
    for target in [
        "timeline?show=some",
        "timeline?limit=-1",
        "timeline?since=soon",
        "timeline?since=9&until=5",
        "timeline?name=db",
        "timeline?resource=secrets&name=shop%2Fdb",
        "diff?namespace=default&since=5",
        "diff?resource=namespaces&name=default",
    ] {
        let response = cluster.respond(&get(ADMIN, &format!("/history/{target}")));
        assert_eq!(response.code, 400, "{target}");
    }
}
