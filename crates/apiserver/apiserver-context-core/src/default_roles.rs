//! The default RBAC roles and bindings, parsed from `data/rbac*.txt`.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{Feature, Features, VersionedRow};
use knarr_json_core::{Value, json};
use spin::Once;

use crate::rbac::Rule;

/// The annotation that disables auto-reconciliation of an RBAC object when set to `"false"`.
pub const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";
const RBAC: &str = include_str!("../data/rbac.txt");
/// The RBAC objects that feature gates add.
const GATED_RBAC: [(Feature, &str); 4] = [
    (Feature::ClusterTrustBundle, include_str!("../data/rbac_cluster_trust_bundle.txt")),
    (Feature::DraDeviceTaintRules, include_str!("../data/rbac_device_taint_rules.txt")),
    (Feature::PodCertificateRequest, include_str!("../data/rbac_pod_certificate_request.txt")),
    (Feature::StorageVersionMigrator, include_str!("../data/rbac_storage_version_migrator.txt")),
];
const API: &str = "rbac.authorization.k8s.io";

/// Whether a user is a component of the control plane, a built-in controller or a kubelet.
pub fn is_controller(user: &str) -> bool {
    static ACCOUNTS: Once<BTreeSet<&str>> = Once::new();
    const COMPONENTS: [&str; 4] = [
        "system:apiserver",
        "system:kube-controller-manager",
        "system:kube-proxy",
        "system:kube-scheduler",
    ];

    let Some(account) = user.strip_prefix("system:serviceaccount:kube-system:") else {
        return COMPONENTS.contains(&user) || user.starts_with("system:node:");
    };
    let accounts = ACCOUNTS.call_once(|| {
        let tables = GATED_RBAC.into_iter().map(|(_, table)| table).chain([RBAC]);
        let words = tables.flat_map(str::split_whitespace);
        words.filter_map(|word| word.strip_prefix("ServiceAccount:kube-system/")).collect()
    });
    accounts.contains(account)
}

/// The RBAC objects of the tables. A role that is named again gets more rules.
pub fn objects(features: Features) -> Vec<Value> {
    let mut objects = Vec::<Value>::new();
    let mut current = 0;

    let gated = GATED_RBAC.into_iter().filter(|(gate, _)| features.has(*gate));
    let tables = [RBAC].into_iter().chain(gated.map(|(_, table)| table));
    for line in tables.flat_map(|table| VersionedRow::of_version(table, features.version())) {
        // An indented line is a rule of the current role.
        if let Some(line) = line.strip_prefix("  ") {
            objects[current]["rules"].as_array_mut().expect("roles have rules").push(rule(line));
            continue;
        }

        let new = object(line);
        let is_same =
            |old: &Value| old["kind"] == new["kind"] && old["metadata"] == new["metadata"];
        current = objects.iter().position(is_same).unwrap_or(objects.len());
        if current == objects.len() {
            objects.push(new);
        }
    }

    fill_aggregated(&mut objects);
    objects
}

/// The Node authorizer's static rules: the default rules of `system:node`, even if that role was
/// edited or deleted.
pub(crate) fn node_rules(features: Features) -> Vec<Rule> {
    let role = |object: &&Value| {
        object["kind"] == "ClusterRole" && object["metadata"]["name"] == "system:node"
    };
    let roles = objects(features);
    let rules = roles.iter().find(role).and_then(|role| role["rules"].as_array());
    rules.into_iter().flatten().map(Rule::of).collect()
}

fn rule(line: &str) -> Value {
    let list = |word: &str| -> Vec<String> {
        word.split(',').map(|w| if w == "core" { String::new() } else { w.to_owned() }).collect()
    };

    let words: Vec<&str> = line.split(' ').collect();
    match words[..] {
        [verbs, "URL", paths] => json!({"verbs": list(verbs), "nonResourceURLs": list(paths)}),
        [verbs, groups, resources] => {
            json!({"verbs": list(verbs), "apiGroups": list(groups), "resources": list(resources)})
        }
        [verbs, groups, resources, names] => json!({"verbs": list(verbs),
            "apiGroups": list(groups), "resources": list(resources), "resourceNames": list(names)}),
        _ => panic!("a rule of rbac.txt has three or four words: {line}"),
    }
}

fn object(line: &str) -> Value {
    let words: Vec<&str> = line.split(' ').collect();
    let (kind, namespace, words) = match words[..] {
        ["clusterrole", ref rest @ ..] => ("ClusterRole", None, rest),
        ["clusterrolebinding", ref rest @ ..] => ("ClusterRoleBinding", None, rest),
        ["role", namespace, ref rest @ ..] => ("Role", Some(namespace), rest),
        ["rolebinding", namespace, ref rest @ ..] => ("RoleBinding", Some(namespace), rest),
        _ => panic!("rbac.txt does not know {line}"),
    };

    let mut object = json!({
        "apiVersion": format!("{API}/v1"), "kind": kind,
        "metadata": {
            "name": words[0],
            "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"},
            "annotations": {AUTOUPDATE: "true"},
        },
    });
    if let Some(namespace) = namespace {
        object["metadata"]["namespace"] = namespace.into();
    }

    if kind.ends_with("Binding") {
        // A binding's words are its name, `[KIND/]ROLE` and its subjects.
        let (role_kind, role) = words[1].split_once('/').unwrap_or(("ClusterRole", words[1]));
        object["roleRef"] = json!({"apiGroup": API, "kind": role_kind, "name": role});
        object["subjects"] = words[2..].iter().map(|word| subject(word)).collect();
    } else {
        object["rules"] = json!([]);
        add_aggregation(&mut object, &words[1..]);
    }
    object
}

/// `+LABEL` labels the role. With another sign, it aggregates the roles with that label.
fn add_aggregation(role: &mut Value, words: &[&str]) {
    for word in words {
        let (sign, label) = word.split_at(1);
        if sign == "+" {
            role["metadata"]["labels"][format!("{API}/{label}")] = "true".into();
        } else {
            let selector = json!({"matchLabels": {format!("{API}/{label}"): "true"}});
            role["aggregationRule"] = json!({"clusterRoleSelectors": [selector]});
        }
    }
}

fn subject(word: &str) -> Value {
    let (kind, name) = word.split_once(':').expect("Kind:name");
    match (kind, name.split_once('/')) {
        ("ServiceAccount", Some((namespace, name))) => {
            json!({"kind": kind, "namespace": namespace, "name": name})
        }
        _ => json!({"apiGroup": API, "kind": kind, "name": name}),
    }
}

/// Fills in the rules of aggregated ClusterRoles, innermost first, so that they work before the
/// aggregation controller first runs.
fn fill_aggregated(objects: &mut [Value]) {
    for name in ["view", "edit", "admin"] {
        let is_role =
            |object: &Value| object["kind"] == "ClusterRole" && object["metadata"]["name"] == name;
        let Some(index) = objects.iter().position(is_role) else { continue };
        let Some(label) = aggregation_label(&objects[index]) else { continue };

        let mut rules = Vec::new();
        for role in objects.iter() {
            if role["metadata"]["labels"].get(&label).is_some() {
                rules.extend(role["rules"].as_array().cloned().unwrap_or_default());
            }
        }
        objects[index]["rules"] = rules.into();
    }
}

/// The label by which a default ClusterRole selects the roles that it aggregates.
fn aggregation_label(role: &Value) -> Option<String> {
    let labels = role.pointer("/aggregationRule/clusterRoleSelectors/0/matchLabels")?;
    labels.as_object()?.keys().next().map(ToString::to_string)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bootstrap_cluster_roles_include_aggregated_rules() {
        let objects = objects(Features::default());
        let find = |name: &str| {
            objects.iter().find(|o| o["metadata"]["name"] == name).expect("in the table")
        };
        let count = |name: &str| find(name)["rules"].as_array().expect("rules").len();
        assert!(count("view") > 5);
        assert!(count("edit") > count("view"));
        assert!(count("admin") > count("edit"));
        assert_eq!(find("cluster-admin")["rules"][0]["verbs"], json!(["*"]));
        let binding = objects.iter().find(|o| o["kind"] == "RoleBinding").expect("in the table");
        assert_eq!(binding["roleRef"]["kind"], "Role");
        assert_eq!(binding["subjects"][0]["namespace"], "kube-system");
    }
}
