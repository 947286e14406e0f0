//! Access to a namespace's history after another tenant reuses its name, or a user joins it.

use knarr_apiserver_core::{Body, Method};
use knarr_json_core::json;

use crate::cluster::{Cluster, ScriptRequest};
use crate::timeline::timeline;

const SECRETS: &str = "/api/v1/namespaces/shop/secrets";

/// Whether a GET reveals the history that it asks for.
fn is_served(cluster: &mut Cluster, user: &str, target: &str) -> bool {
    let sent = ScriptRequest { user: user.into(), ..ScriptRequest::new(Method::Get, target) };
    let response = cluster.call(sent.request(), "");
    assert!([200, 403, 410].contains(&response.code), "{target}: {}", response.code);
    match response.body {
        Body::Watch(spec) => spec.hidden_until.is_none(),
        _ => response.code == 200,
    }
}

/// Each way to read the Secret `db` as it was at a revision. The last is a watch.
fn reads_at(revision: u64) -> [String; 5] {
    [
        format!("/at/{revision}{SECRETS}/db"),
        format!("/at/{revision}{SECRETS}"),
        format!("/history/diff?resource=secrets&namespace=shop&name=db&since={revision}"),
        format!("{SECRETS}?resourceVersion={revision}&resourceVersionMatch=Exact"),
        format!("{SECRETS}?watch=1&resourceVersion={}", revision - 1),
    ]
}

/// Creates the namespace with a Secret, and returns the revision after that.
fn create_shop(cluster: &mut Cluster) -> u64 {
    cluster.create(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}));
    cluster.create(&json!({"apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "db", "namespace": "shop"}}));
    cluster.keyspace().revision().0
}

#[test]
fn only_cluster_wide_readers_see_an_earlier_namespace_of_the_same_name() {
    let mut cluster = Cluster::new();
    let former = create_shop(&mut cluster);

    for path in [&format!("{SECRETS}/db"), "/api/v1/namespaces/shop"] {
        cluster.send(&ScriptRequest::new(Method::Delete, path));
    }
    let mut finalized = cluster.get("/api/v1/namespaces/shop");
    finalized["spec"] = json!({});
    let finalize = ScriptRequest::new(Method::Put, "/api/v1/namespaces/shop/finalize");
    cluster.send(&ScriptRequest { body: finalized.to_string(), ..finalize });
    let current = create_shop(&mut cluster);

    let api_version = "rbac.authorization.k8s.io/v1";
    cluster.create(&json!({"apiVersion": api_version, "kind": "ClusterRole",
        "metadata": {"name": "read"},
        "rules": [{"apiGroups": [""], "resources": ["secrets"], "verbs": ["*"]}]}));
    for (kind, namespace, user) in
        [("RoleBinding", "shop", "tenant"), ("ClusterRoleBinding", "", "auditor")]
    {
        cluster.create(&json!({"apiVersion": api_version, "kind": kind,
            "metadata": {"name": "read", "namespace": namespace},
            "roleRef": {"kind": "ClusterRole", "name": "read"},
            "subjects": [{"kind": "User", "name": user}]}));
    }

    let granted = cluster.keyspace().revision().0;
    for (revision, is_own) in [(former, false), (granted, true)] {
        for target in reads_at(revision) {
            assert_eq!(is_served(&mut cluster, "tenant", &target), is_own, "{target}");
            assert!(is_served(&mut cluster, "auditor", &target), "{target}");
        }
    }

    for query in ["", "namespace=shop&show=all", "resource=secrets&namespace=shop&name=db"] {
        let mut revisions = |user: &str| {
            let entries = timeline(&mut cluster, user, query).entries;
            Vec::from_iter(entries.iter().map(|entry| entry.revision))
        };
        assert_eq!(revisions("tenant"), [current], "{query}");
        assert_eq!(revisions("auditor"), [current, former + 1, former], "{query}");
    }
}

#[test]
fn past_secret_needs_access_then_and_now() {
    let mut cluster = Cluster::new();
    create_shop(&mut cluster);
    let binding = |users: &[&str]| {
        let subjects =
            Vec::from_iter(users.iter().map(|name| json!({"kind": "User", "name": name})));
        json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding",
            "metadata": {"name": "team", "namespace": "shop"},
            "roleRef": {"kind": "ClusterRole", "name": "system:aggregate-to-edit"},
            "subjects": subjects})
    };
    cluster.create(&binding(&["early"]));
    cluster.create(&json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "settings", "namespace": "shop"}}));
    let then = cluster.keyspace().revision().0;
    cluster.send(&ScriptRequest::new(Method::Delete, &format!("{SECRETS}/db")));
    let [reads @ .., watch] = reads_at(then);
    assert!(is_served(&mut cluster, "early", &watch));

    let path = "/apis/rbac.authorization.k8s.io/v1/namespaces/shop/rolebindings/team";
    let body = binding(&["early", "late"]).to_string();
    cluster.send(&ScriptRequest { body, ..ScriptRequest::new(Method::Put, path) });

    for target in &reads {
        assert!(is_served(&mut cluster, "early", target), "{target}");
        assert!(!is_served(&mut cluster, "late", target), "{target}");
    }
    assert!(!is_served(&mut cluster, "late", &watch));

    let now = cluster.keyspace().revision().0;
    assert!(is_served(&mut cluster, "late", &format!("{SECRETS}?watch=1&resourceVersion={now}")));
}
