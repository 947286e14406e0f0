//! Handles a server that was absent while the others rotated the CA or the encryption key.
//!
//! It must not serve with what the cluster has retired: it would accept and publish the old CA, and
//! write Secrets that no other server can read.

use std::path::Path;

use knarr_apiserver::Server;
use knarr_backup::in_place::ENCRYPTED;
use knarr_client::Client;
use knarr_diagnosis_core::server_status::{MISSING_KEY, key_of_server};
use knarr_json_core::Value;
use knarr_membership::rotation;
use knarr_pki::rotation::CatchUp;
use knarr_process::fatal::Fatal;
use knarr_store::Store;
use knarr_store::mvcc::{KeyRange, KeyValue};
use tracing::warn;

use crate::recovery::NODE_CONFIG;
use crate::server_status;

/// Takes the steps of a CA rotation that another server has finished. Returns whether there were
/// any. The store must be up to date.
pub(crate) fn catch_up_ca(store: &Store, pki: &Path) -> Result<bool, Fatal> {
    let stored = store.read(|keys, now| keys.get(NODE_CONFIG.as_bytes(), now).ok().flatten());
    let config = stored.and_then(|kv| serde_json::from_slice::<Value>(&kv.value).ok());
    let config = config.unwrap_or_default();

    match rotation::catch_up_ca(pki, config["data"]["caBundle"].as_str().unwrap_or_default())? {
        CatchUp::NotBehind => Ok(false),
        CatchUp::Finished => {
            warn!("the other servers have finished the CA rotation; finished it here too");
            Ok(true)
        }
        CatchUp::LacksKey => Err(Fatal(format!(
            "the cluster has replaced this server's CA: copy ca.crt, ca.key and, if it exists, \
             previous-ca.pem from another server to {}",
            pki.display()
        ))),
    }
}

/// Publishes whether the running server `name` lacks an encryption key.
pub(crate) fn publish_missing_key(
    server: &Server,
    client: Client,
    name: &str,
) -> impl Future<Output = ()> + use<> {
    let mut missing_key = server.missing_key();
    // Removes the report of an earlier run.
    missing_key.mark_changed();
    server_status::publish_failures(client, key_of_server(MISSING_KEY, name), missing_key)
}

/// Refuses a server that can decrypt none of the Secrets that it shares with others.
pub(crate) fn check_encryption_keys(server: &Server) -> Result<(), Fatal> {
    let secrets = KeyRange::prefix("/registry/secrets/");
    let is_readable = |mut kv: KeyValue| {
        server.decrypt_value(&mut kv);
        !kv.value.starts_with(ENCRYPTED)
    };

    let missing = server.store().read(|keys, now| {
        rotation::missing_keys(keys.iter(&secrets, now).into_iter().flatten(), is_readable)
    });
    if missing.is_empty() {
        return Ok(());
    }

    Err(Fatal(format!(
        "the cluster's Secrets are encrypted with keys that this server lacks ({}): copy the \
         encryption configuration from another server",
        Vec::from_iter(missing).join(", ")
    )))
}
