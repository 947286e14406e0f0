//! Binds a Node's name to one machine.
//!
//! Each machine keeps a key pair for as long as it is installed, and records the public key in an
//! annotation of its Node. A join token then gets a certificate for that name only for that key.
//! A public key is used instead of a password because every token holder can read certificate
//! requests.
//!
//! A machine whose client certificate is for that key also has the API server require the key.
//! Certificates that an earlier machine got for the name then give no access.

use alloc::format;
use alloc::string::String;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use knarr_json_core::{Value, json};

/// The annotation that holds the key. An empty value lets the next machine take the name.
pub const ANNOTATION: &str = "knarr.io/node-key";

/// Repeats the key if the node's client certificates must have it. It has no effect once
/// [`ANNOTATION`] differs, so releasing the name releases both.
pub const REQUIRED: &str = "knarr.io/node-key-required";

/// A machine's key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeKey {
    /// The public key, from [`encode`].
    pub public_key: String,
    /// Whether the machine's client certificate is for this key. One that release 0.3.0 or earlier
    /// has renewed is not.
    pub is_certified: bool,
}

impl NodeKey {
    /// The annotations that bind a Node to the machine.
    pub fn annotations(&self) -> Value {
        let required = if self.is_certified { &self.public_key } else { "" };
        json!({ANNOTATION: self.public_key, REQUIRED: required})
    }
}

/// Whether a Node with these annotations requires a key other than `key` of client certificates.
pub fn requires_other(annotations: &Value, key: &str) -> bool {
    let required = annotations[REQUIRED].as_str().unwrap_or_default();
    !required.is_empty() && annotations[ANNOTATION] == required && required != key
}

/// The annotation value for the bits of a `subjectPublicKey`.
pub fn encode(public_key: &[u8]) -> String {
    STANDARD.encode(public_key)
}

/// The annotation of a Node. Nodes of earlier releases and of other kubelets have none.
pub fn recorded(node: &Value) -> Option<&str> {
    node["metadata"]["annotations"][ANNOTATION].as_str()
}

/// Whether the Node is bound to a key other than `key`.
pub fn is_bound_to_other(node: &Value, key: &str) -> bool {
    recorded(node).is_some_and(|recorded| !recorded.is_empty() && recorded != key)
}

/// Whether a Node without the annotation is in use, so that a machine which never had its
/// certificates must not take it. A stopped upstream kubelet may be replaced, as with kubeadm.
pub fn is_in_use_without_key(node: &Value) -> bool {
    let status = &node["status"];
    let version = status["nodeInfo"]["kubeletVersion"].as_str().unwrap_or_default();
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    let is_ready = conditions.any(|it| it["type"] == "Ready" && it["status"] == "True");
    recorded(node).is_none() && (is_ready || version.contains("+knarr"))
}

/// The error for a name that is taken, with the remedies. Do not reword it: nodes of other
/// releases recognize the refusal by this text.
pub fn name_taken(name: &str) -> String {
    format!(
        "the node name {name:?} belongs to another machine: choose another --node-name or, if this \
         machine replaces that one, run `kubectl delete node {name}` and start again"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_bound_only_by_a_non_empty_key_annotation() {
        let node = |key: &str| json!({"metadata": {"annotations": {ANNOTATION: key}}});
        assert!(is_bound_to_other(&node("a"), "b"));
        assert!(is_bound_to_other(&node("a"), ""));
        assert!(!is_bound_to_other(&node("a"), "a"));
        assert!(!is_bound_to_other(&node(""), "b"));
        assert!(!is_bound_to_other(&json!({"metadata": {}}), "b"));
    }

    #[test]
    fn keyless_node_is_in_use_if_ready_or_from_an_earlier_release() {
        for (version, ready, expected) in [
            ("v1.36.2+knarr0.1.0", "Unknown", true),
            ("v1.36.2", "True", true),
            ("v1.36.2", "Unknown", false),
        ] {
            let mut node = json!({"status": {"nodeInfo": {"kubeletVersion": version},
                "conditions": [{"type": "Ready", "status": ready}]}});
            assert_eq!(is_in_use_without_key(&node), expected, "{version} {ready}");
            node["metadata"] = json!({"annotations": {ANNOTATION: ""}});
            assert!(!is_in_use_without_key(&node));
        }
        assert!(!is_in_use_without_key(&json!({"metadata": {"name": "made-by-hand"}})));
    }
}
