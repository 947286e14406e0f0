//! Which objects an import drops, and how it edits the others.

use knarr_k3s_core::objects::{Objects, adapt, server_flags};
use serde_json::{Value, json};

fn object(kind: &str, name: &str, addon: &str, owner: &str) -> (String, Value) {
    let mut metadata = json!({"name": name, "namespace": "kube-system", "uid": name});
    if !addon.is_empty() {
        metadata["annotations"] = json!({"objectset.rio.cattle.io/owner-name": addon,
            "objectset.rio.cattle.io/owner-gvk": "k3s.cattle.io/v1, Kind=Addon"});
    }
    if !owner.is_empty() {
        metadata["ownerReferences"] = json!([{"uid": owner}]);
    }
    (name.to_owned(), json!({"apiVersion": "v1", "kind": kind, "metadata": metadata}))
}

#[test]
fn k3s_add_ons_and_their_pods_are_removed_but_data_is_kept() {
    let mut objects = Objects::from([
        object("Deployment", "coredns", "coredns", ""),
        object("ReplicaSet", "b-set", "", "coredns"),
        object("Pod", "a-pod", "", "b-set"),
        object("Namespace", "space", "coredns", "coredns"),
        object("PersistentVolume", "volume", "local-storage", "a-pod"),
        object("PersistentVolumeClaim", "claim", "", "a-pod"),
        object("Deployment", "shop", "shop", "coredns"),
        object("Pod", "shop-pod", "", "shop"),
        ("/registry/secrets/kube-system/n.node-password.k3s".to_owned(), Value::Null),
        ("/registry/secrets/default/k3s-serving".to_owned(), Value::Null),
    ]);
    adapt(&mut objects);
    let kept: Vec<_> = objects.keys().collect();
    let secret = "/registry/secrets/default/k3s-serving";
    assert_eq!(kept, [secret, "claim", "shop", "shop-pod", "space", "volume"]);
    assert!(objects[secret].is_null());
    let owners = |name: &str| &objects[name]["metadata"]["ownerReferences"];
    assert!(["claim", "shop", "space", "volume"].iter().all(|name| *owners(name) == json!([])));
    assert_eq!(*owners("shop-pod"), json!([{"uid": "shop"}]));
}

#[test]
fn claim_outlives_an_unreadable_owner_and_encryption_is_reported() {
    let mut objects = Objects::from([
        object("PersistentVolumeClaim", "claim", "", "unreadable"),
        object("PersistentVolumeClaim", "scratch", "", "pod"),
        object("Pod", "pod", "", ""),
        ("/registry/persistentvolumes/a".to_owned(), Value::Null),
        ("/registry/secrets/default/a".to_owned(), Value::Null),
    ]);
    let [line] = &adapt(&mut objects).unsupported[..] else { panic!("one line") };
    assert!(line.starts_with("1 encrypted objects"), "{line}");
    assert_eq!(objects["claim"]["metadata"]["ownerReferences"], json!([]));
    assert_eq!(objects["scratch"]["metadata"]["ownerReferences"], json!([{"uid": "pod"}]));
}

#[test]
fn user_installed_traefik_is_kept() {
    let release = json!({"kind": "Deployment", "metadata": {"annotations": {
        "meta.helm.sh/release-name": "traefik", "meta.helm.sh/release-namespace": "kube-system"}}});
    let route = json!({"apiVersion": "traefik.io/v1alpha1", "kind": "IngressRoute",
        "metadata": {"namespace": "a", "name": "b"}});
    let mut objects = Objects::from([("release".to_owned(), release), ("route".to_owned(), route)]);
    assert_eq!((adapt(&mut objects).unsupported.len(), objects.len()), (0, 2));
    let mut chart = object("HelmChart", "traefik", "traefik", "").1;
    chart["apiVersion"] = "helm.cattle.io/v1".into();
    objects.insert("/registry/helm.cattle.io/helmcharts/kube-system/traefik".to_owned(), chart);
    let [line] = &adapt(&mut objects).unsupported[..] else { panic!("one line") };
    assert!(line.starts_with("IngressRoute a/b: kept"), "{line}");
    assert_eq!(objects.keys().collect::<Vec<_>>(), ["route"]);
}

#[test]
fn k3s_server_flags_are_read_from_the_node_annotation() {
    let node = |words: &str| {
        let words = json!(words.split(' ').collect::<Vec<_>>()).to_string();
        json!({"metadata": {"annotations": {"k3s.io/node-args": words}}})
    };
    let words = "server --cluster-init --kubelet-arg --max-pods 9 --disable traefik -v=2";
    let flags = server_flags(&node(words)).unwrap();
    let flags: Vec<_> = flags.iter().map(|(name, value)| format!("{name}:{value}")).collect();
    assert_eq!(flags, ["cluster-init:true", "kubelet-arg:--max-pods=9", "disable:traefik", "v:2"]);
    assert_eq!(server_flags(&node("agent --server a")), None);
}
