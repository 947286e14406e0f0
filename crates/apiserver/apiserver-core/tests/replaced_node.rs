//! The certificate of a machine whose node name another machine has taken.

use knarr_api_core::node_key::{ANNOTATION, REQUIRED};
use knarr_apiserver_core::{Credential, Method, Request};
use knarr_json_core::json;

use crate::cluster::Cluster;

/// The status codes for the holder of the key `old`: of its Node, a Pod of that, and all Services.
fn codes(recorded: &str, required: &str) -> [u16; 3] {
    let mut cluster = Cluster::new();
    let annotations = json!({ANNOTATION: recorded, REQUIRED: required});
    cluster.create(&json!({"apiVersion": "v1", "kind": "Node",
        "metadata": {"name": "a", "annotations": annotations}}));
    cluster.create(&json!({"apiVersion": "v1", "kind": "ServiceAccount",
        "metadata": {"name": "web", "namespace": "default"}}));
    cluster.create(&json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "p", "namespace": "default"},
        "spec": {"nodeName": "a", "serviceAccountName": "web",
            "containers": [{"name": "c", "image": "i"}]}}));

    let certificate = Credential::Certificate {
        name: "system:node:a".into(),
        groups: vec!["system:nodes".into()],
        uid: String::new(),
        public_key: "old".into(),
    };
    ["/api/v1/nodes/a", "/api/v1/namespaces/default/pods/p", "/api/v1/services"]
        .map(|path| cluster.call(Request::new(Method::Get, path, certificate.clone()), "").code)
}

#[test]
fn replaced_machine_reads_only_the_node() {
    assert_eq!(codes("new", "new"), [200, 403, 403]);
    assert_eq!(codes("old", "old"), [200; 3]);
}

#[test]
fn any_key_is_accepted_after_a_release_of_the_name_and_from_earlier_releases() {
    assert_eq!(codes("", "new"), [200; 3]);
    assert_eq!(codes("new", ""), [200; 3]);
    assert_eq!(codes("new", "earlier"), [200; 3]);
}
