//! The checks of API objects: each object affects exactly the expected checks.

use knarr_json_core::{Value, json};
use knarr_security_check_core::facts::Facts;

use crate::{add, changes, hardened, objects, pod_security, server};

const POWERS: [&str; 7] =
    ["cluster-admin", "secrets", "wildcards", "pods", "escalation", "nodes", "webhooks"];

fn bind(facts: &mut Facts, role: &str, kind: &str, name: &str) {
    let binding = json!({"metadata": {"name": "b"},
        "roleRef": {"kind": "ClusterRole", "name": role},
        "subjects": [{"kind": kind, "name": name}]});
    add(facts, "clusterrolebindings", binding);
}

fn default_object<'a>(facts: &'a mut Facts, plural: &str, name: &str) -> &'a mut Value {
    objects(facts, plural).iter_mut().find(|it| it["metadata"]["name"] == name).unwrap()
}

#[test]
fn cluster_admin_fails_for_everyone_and_needs_a_review_for_a_user() {
    let every_power = |status| POWERS.map(|name| format!("rbac-{name}={status}")).join(" ");
    let items = changes(|it| bind(it, "cluster-admin", "User", "ann"), &every_power("manual"));
    assert_eq!(items[0], "ClusterRoleBinding b: User ann");

    let everyone = every_power("fail") + " account-default-roles=fail";
    changes(|it| bind(it, "cluster-admin", "Group", "system:authenticated"), &everyone);
    changes(|it| bind(it, "missing", "Group", "system:authenticated"), "");
    changes(|it| bind(it, "view", "User", "ann"), "");
    changes(|it| bind(it, "view", "User", "system:anonymous"), "rbac-anonymous=fail");
}

#[test]
fn additions_to_default_roles_and_bindings_are_found() {
    let add_rule = |it: &mut Facts| {
        let role = default_object(it, "clusterroles", "system:public-info-viewer");
        let rule = json!({"verbs": ["list"], "apiGroups": [""], "resources": ["secrets"]});
        role["rules"].as_array_mut().unwrap().push(rule);
    };
    changes(add_rule, "rbac-anonymous=fail rbac-secrets=fail account-default-roles=fail");
    let add_subject = |it: &mut Facts| {
        let binding = default_object(it, "clusterrolebindings", "system:discovery");
        let subject = json!({"kind": "Group", "name": "system:unauthenticated"});
        binding["subjects"].as_array_mut().unwrap().push(subject);
    };
    changes(add_subject, "rbac-anonymous=fail");
}

#[test]
fn control_of_kube_system_counts_as_cluster_admin() {
    let admin = "rbac-cluster-admin=fail account-default-roles=fail";
    let with_pods = "rbac-cluster-admin=fail rbac-pods=fail account-default-roles=fail";

    for (namespace, verb, group, resource, expected) in [
        ("kube-system", "create", "helm.cattle.io", "helmcharts", admin),
        ("kube-system", "create", "apps", "daemonsets", with_pods),
        ("kube-system", "create", "", "pods/exec", admin),
        ("kube-system", "patch", "", "configmaps", admin),
        ("kube-system", "get", "", "configmaps", "account-default-roles=fail"),
        ("shop", "patch", "", "configmaps", "account-default-roles=fail"),
    ] {
        let grant = |it: &mut Facts| {
            let metadata = json!({"namespace": namespace, "name": "r"});
            let rule = json!({"verbs": [verb], "apiGroups": [group], "resources": [resource]});
            add(it, "roles", json!({"metadata": metadata, "rules": [rule]}));

            let binding = json!({"metadata": metadata, "roleRef": {"kind": "Role", "name": "r"},
                "subjects": [{"kind": "Group", "name": "system:authenticated"}]});
            add(it, "rolebindings", binding);
        };
        changes(grant, expected);
    }
}

#[test]
fn each_permission_of_a_namespaced_role_has_its_check() {
    let admission = "admissionregistration.k8s.io";
    for (verb, group, resource, expected) in [
        ("get", "", "secrets", "rbac-secrets=manual"),
        ("get", "other.io", "secrets", ""),
        ("*", "apps", "deployments", "rbac-wildcards=manual rbac-pods=manual"),
        ("create", "", "pods", "rbac-pods=manual"),
        ("escalate", "rbac.authorization.k8s.io", "roles", "rbac-escalation=manual"),
        ("impersonate", "authentication.k8s.io", "uids", "rbac-escalation=manual"),
        ("create", "", "serviceaccounts/token", "rbac-escalation=manual"),
        ("get", "", "nodes/proxy", "rbac-nodes=manual"),
        ("patch", admission, "mutatingwebhookconfigurations", "rbac-webhooks=manual"),
    ] {
        let grant = |it: &mut Facts| {
            let metadata = json!({"namespace": "shop", "name": "r"});
            let rule = json!({"verbs": [verb], "apiGroups": [group], "resources": [resource],
                "resourceNames": ["a", "b"]});
            add(it, "roles", json!({"metadata": metadata, "rules": [rule]}));
            let binding = json!({"metadata": metadata, "roleRef": {"kind": "Role", "name": "r"},
                "subjects": [{"kind": "ServiceAccount", "name": "web"}]});
            add(it, "rolebindings", binding);
        };

        let items = changes(grant, expected);
        assert!(items.iter().all(|it| it == "RoleBinding shop/r: ServiceAccount shop/web"));
    }
}

#[test]
fn default_service_accounts_have_no_role_and_no_token() {
    for (kind, name) in [
        ("ServiceAccount", "default"),
        ("User", "system:serviceaccount:a:default"),
        ("Group", "system:serviceaccounts"),
        ("Group", "system:serviceaccounts:a"),
    ] {
        changes(|it| bind(it, "view", kind, name), "account-default-roles=fail");
    }

    for (mounts, expected) in [(json!(false), ""), (json!(null), "account-default-tokens=manual")] {
        let account =
            json!({"metadata": {"name": "default"}, "automountServiceAccountToken": mounts});
        changes(|it| add(it, "serviceaccounts", account), expected);
    }
}

#[test]
fn permanent_tokens_are_listed_and_their_values_dropped() {
    let bootstrap = "bootstrap.kubernetes.io/token";
    let permanent = "permanent-tokens=manual";

    for (kind, data, expected) in [
        (bootstrap, json!({"token-secret": "hunter2"}), permanent),
        (bootstrap, json!({"expiration": "MjAzMA=="}), ""),
        ("kubernetes.io/service-account-token", json!({"token": "hunter2"}), permanent),
    ] {
        let secret = json!({"type": kind, "data": data});
        let mut facts = hardened();
        add(&mut facts, "secrets", secret.clone());
        assert!(!objects(&mut facts, "secrets")[0].to_string().contains("hunter2"));
        changes(|it| add(it, "secrets", secret), expected);
    }
}

#[test]
fn weak_pod_security_default_fails_and_a_label_or_exemption_needs_a_review() {
    let with = |defaults: Value, exemptions: Value, expected| {
        changes(|it| server(it).pod_security = pod_security(defaults, exemptions), expected)
    };

    let open = "pod-security-default=fail pod-security-baseline=fail pod-security-restricted=fail";
    with(json!({}), json!({}), open);
    with(json!({"enforce": "restricted", "enforce-version": "v1.7"}), json!({}), open);
    let weak = with(json!({"enforce": "baseline"}), json!({}), "pod-security-restricted=fail");
    assert_eq!(weak, ["default: baseline:latest"]);

    let strict = json!({"enforce": "restricted"});
    let both = "pod-security-baseline=manual pod-security-restricted=manual";
    with(strict.clone(), json!({"namespaces": ["kube-system"]}), "");
    with(strict.clone(), json!({"namespaces": ["default"]}), both);
    with(strict, json!({"usernames": ["ann"]}), "pod-security-default=manual");

    let labels = json!({"pod-security.kubernetes.io/enforce": "privileged"});
    let namespace = json!({"metadata": {"name": "a", "labels": labels}});
    changes(|it| add(it, "namespaces", namespace), &format!("namespace-restriction=manual {both}"));
}

#[test]
fn grants_are_listed_and_a_restriction_that_is_not_in_force_fails() {
    let annotations = json!({"network.knarr.io/allowed-wildcard-hosts": "*.a.test, *.b.test"});
    let namespace = json!({"metadata": {"name": "a", "annotations": annotations}});
    let listed = changes(|it| add(it, "namespaces", namespace), "namespace-restriction=manual");
    assert_eq!(listed, ["a: network.knarr.io/allowed-wildcard-hosts=*.a.test,*.b.test"]);

    let fails = "namespace-restriction=fail";
    changes(|it| server(it).disabled_plugins.push("NamespaceRestriction".into()), fails);
    changes(|it| objects(it, "namespaces")[1]["metadata"]["annotations"] = json!({}), fails);
}

#[test]
fn pods_are_listed_for_review() {
    let token = json!({"volumes": [{"projected": {"sources": [{"serviceAccountToken": {}}]}}]});
    let variable = json!({"initContainers": [{"envFrom": [{"secretRef": {"name": "s"}}]}]});

    for (namespace, spec, expected) in [
        ("shop", json!({}), ""),
        ("shop", token, "pod-tokens=manual"),
        ("shop", variable, "pod-secret-variables=manual"),
        ("default", json!({}), "network-policy-coverage=manual namespaces=manual"),
    ] {
        let create = |it: &mut Facts| {
            add(it, "networkpolicies", json!({"metadata": {"namespace": "shop", "name": "p"}}));
            add(
                it,
                "pods",
                json!({"metadata": {"namespace": namespace, "name": "p"}, "spec": spec}),
            );
        };
        changes(create, expected);
    }
}
