//! Binds a Node's name to the key of one machine.

use knarr_api_core::node_key::NodeKey;
use knarr_api_core::{ObjectKey, Reason, Status, node_key};
use knarr_client::{Client, ClientError, PatchType};
use knarr_json_core::json;

use crate::NODES;

/// Whether a request failed because the Node is bound to another machine.
pub fn is_name_taken(error: &ClientError, node: &str) -> bool {
    // Released servers send no field for this refusal, so its text is part of the protocol.
    matches!(error, ClientError::Refused(it) if it.message.ends_with(&node_key::name_taken(node)))
}

/// Records the machine's key on an existing Node, unless that is bound to another machine.
pub async fn claim_name(client: &Client, name: &str, key: &NodeKey) -> Result<(), ClientError> {
    let object = ObjectKey::new("", name);
    let annotations = key.annotations();

    loop {
        let node = client.get(NODES, &object).await?;
        if node_key::is_bound_to_other(&node, &key.public_key) {
            let status = Status::new(Reason::Forbidden, node_key::name_taken(name));
            return Err(ClientError::Refused(status));
        }

        let is_recorded =
            |name: &&str| node["metadata"]["annotations"][*name] == annotations[*name];
        if [node_key::ANNOTATION, node_key::REQUIRED].iter().all(is_recorded) {
            return Ok(());
        }

        let patch = json!({"metadata": {"annotations": annotations,
            "resourceVersion": node["metadata"]["resourceVersion"]}});
        match client.patch(NODES, &object, "", PatchType::Merge, &patch).await {
            Err(error) if error.is(Reason::Conflict) => {}
            result => return result.map(drop),
        }
    }
}
