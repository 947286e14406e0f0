//! Reads the objects of one namespace from a backup. The running server decodes them, because it
//! has the catalog of kinds and the keys of encryption at rest.

use std::collections::BTreeSet;

use knarr_apiserver_core::tree_at;
use knarr_history_core::ObjectRef;
use knarr_json_core::{Value, json};
use knarr_store::mvcc::{Item, KeyRange, KeyValue};
use knarr_store::{HashCheck, Past, read_etcd_snapshot};
use knarr_views_core::Object;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::in_place::effect::resource;
use crate::in_place::{ENCRYPTED, RestoreTarget};

/// Resources that describe the present.
const NOT_RESTORED: [&str; 2] = ["events", "leases"];

/// The server's answer.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Objects {
    /// Why the server has not decoded them.
    pub refused: Option<String>,
    /// The revision of the state.
    pub revision: u64,
    /// The Namespace, its contents, and all PersistentVolumes.
    pub objects: Vec<(ObjectRef, Value)>,
    /// For each resource of which objects are missing, the reason.
    pub withheld: BTreeSet<String>,
}

/// Encodes a request for [`answer`].
pub fn request(namespace: &str, state: Vec<Item>) -> Vec<u8> {
    [namespace.as_bytes(), b"\n", &crate::in_place::encode(state)].concat()
}

/// Answers a [`request`] with [`Objects`] as JSON. It blocks.
pub fn answer(target: Option<&RestoreTarget>, request: &[u8]) -> Value {
    let objects = decode(target, request);
    json!(
        objects.unwrap_or_else(|error| Objects {
            refused: Some(error.to_string()),
            ..Objects::default()
        })
    )
}

fn decode(target: Option<&RestoreTarget>, request: &[u8]) -> Result<Objects, Error> {
    let refuse = |why: &str| Error::Restore(why.to_owned());
    let server =
        target.and_then(RestoreTarget::server).ok_or_else(|| refuse("no API server runs there"))?;
    let end =
        request.iter().position(|byte| *byte == b'\n').ok_or_else(|| refuse("invalid request"))?;
    let namespace = String::from_utf8_lossy(&request[..end]);

    let items = read_etcd_snapshot(&request[end + 1..], HashCheck::Required)?;
    let past = Past::restored(items, []).map_err(|error| refuse(&error.to_string()))?;
    let state = past.state(&KeyRange::prefix("/registry/"), past.newest());
    let stored = state.map_err(|error| refuse(&error.to_string()))?.kvs;

    let views = server.views();
    let mut objects = Objects { revision: past.newest().0, ..Objects::default() };
    for mut kv in stored.into_iter().filter(|kv| is_wanted(kv, &namespace)) {
        server.decrypt_value(&mut kv);
        let stored: Value = serde_json::from_slice(&kv.value).unwrap_or_default();
        let mut kinds =
            views.catalog.kinds().filter(|kind| kv.key.starts_with(kind.prefix().as_bytes()));
        let kind =
            kinds.find(|kind| !kind.custom || kind.api_version() == Object(&stored).api_version());

        match kind.map(|kind| (kind, tree_at(kind, &kv))) {
            Some((kind, Ok(tree))) => {
                let metadata = Object(&tree).metadata();
                let object = ObjectRef {
                    api_version: kind.api_version(),
                    kind: kind.kind.clone(),
                    plural: kind.plural.clone(),
                    namespace: metadata.namespace().to_owned(),
                    name: metadata.name().to_owned(),
                };
                objects.objects.push((object, tree));
            }
            _ => {
                let why = match kv.value.starts_with(ENCRYPTED) {
                    true => {
                        "some cannot be decrypted; add their key to the encryption configuration"
                    }
                    false => "their kind is not served; install its CRD, and restore again",
                };
                objects.withheld.insert(format!("{}: {why}", resource(&kv.key)));
            }
        }
    }
    Ok(objects)
}

/// A namespaced object's key is `/registry/RESOURCE/NAMESPACE/NAME`. The resource has two parts for
/// Services, Endpoints and custom kinds.
fn is_wanted(kv: &KeyValue, namespace: &str) -> bool {
    let key = String::from_utf8_lossy(&kv.key);
    match key.split('/').skip(2).collect::<Vec<_>>()[..] {
        ["namespaces", name] => name == namespace,
        ["persistentvolumes", _] => true,
        [first, of, _] => of == namespace && !first.contains('.') && !NOT_RESTORED.contains(&first),
        [_, _, of, _] => of == namespace,
        _ => false,
    }
}
