//! A request reads the same number of keys however many namespaces there are.

use knarr_apiserver_core::Method;
use knarr_json_core::{Value, json};

use crate::cluster::{Cluster, KEYS_READ, ScriptRequest};

const RBAC: &str = "rbac.authorization.k8s.io";

fn pod(name: &str, node: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}],
            "volumes": [{"name": "v", "secret": {"secretName": "s"}}]}})
}

/// Each namespace has a user, a quota, a Secret, and a Pod on a node of its own.
fn cluster(namespaces: usize) -> Cluster {
    let mut cluster = Cluster::new();
    for name in (0..namespaces).map(|index| format!("n{index}")) {
        cluster.create(&json!({"apiVersion": "v1", "kind": "Namespace",
            "metadata": {"name": name}}));

        let core =
            |kind| json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "default"}});
        let role = json!({"apiVersion": format!("{RBAC}/v1"), "kind": "RoleBinding",
            "metadata": {"name": "owner"}, "subjects": [{"kind": "User", "name": name}],
            "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": "cluster-admin"}});
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}});
        for mut object in [core("ServiceAccount"), role, secret, pod("old", &name)] {
            object["metadata"]["namespace"] = name.as_str().into();
            cluster.create(&object);
        }

        let quota = json!({"kind": "ResourceQuota", "apiVersion": "v1",
            "metadata": {"name": "q", "namespace": name}, "spec": {"hard": {"pods": "9"}},
            "status": {"hard": {"pods": "9"}, "used": {"pods": "1"}}});
        cluster.put(&format!("/registry/resourcequotas/{name}/q"), quota.to_string().into());
    }

    cluster.get("/version");
    cluster
}

fn keys_read(cluster: &mut Cluster) -> Vec<(&'static str, usize)> {
    let node = "system:node:n0 system:nodes";
    let none = Value::Null;
    let requests = [
        ("n0", Method::Post, "/api/v1/namespaces/n0/pods", pod("new", "n0")),
        ("n0", Method::Get, "/api/v1/namespaces/n0/pods/new", none.clone()),
        ("n0", Method::Get, "/api/v1/namespaces/n0/pods?limit=1", none.clone()),
        (node, Method::Get, "/api/v1/namespaces/n0/secrets/s", none.clone()),
        (node, Method::Get, "/api/v1/pods?fieldSelector=spec.nodeName%3Dn0", none.clone()),
        ("n0", Method::Delete, "/api/v1/namespaces/n0/pods/old", none),
    ];

    let cost = |(user, method, target, body): (&str, _, _, Value)| {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        KEYS_READ.set(0);
        let answer = cluster.send(&ScriptRequest {
            user: user.into(),
            body,
            ..ScriptRequest::new(method, target)
        });
        assert!(answer.starts_with("20"), "{target}: {answer}");
        (target, KEYS_READ.get())
    };
    requests.into_iter().map(cost).collect()
}

#[test]
fn keys_read_per_request_do_not_grow_with_namespaces() {
    let few = keys_read(&mut cluster(5));
    assert!(few.iter().all(|(_, keys)| *keys > 0), "{few:?}");
    assert_eq!(keys_read(&mut cluster(50)), few);
}
