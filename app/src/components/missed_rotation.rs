//! Handles a server that was stopped while the others rotated the CA or the encryption key.
//!
//! It must not serve with what the cluster has retired: it would accept and publish the old CA, and
//! write Secrets that no other server can read.

use std::collections::BTreeSet;
use std::path::Path;

use knarr_apiserver::Server;
use knarr_backup::in_place::ENCRYPTED;
use knarr_pki::rotation::{self, CatchUp};
use knarr_store::Store;
use knarr_store::mvcc::{KeyRange, KeyValue};
use serde_json::Value;
use tracing::warn;

use crate::base::fatal::Fatal;
use crate::components::recovery::NODE_CONFIG;

/// Takes the steps of a CA rotation that another server has finished. Returns whether there were
/// any. The store must be up to date.
pub(crate) fn catch_up_ca(store: &Store, pki: &Path) -> Result<bool, Fatal> {
    let stored = store.read(|keys, now| keys.get(NODE_CONFIG.as_bytes(), now).ok().flatten());
    let config = stored.and_then(|kv| serde_json::from_slice::<Value>(&kv.value).ok());
    let config = config.unwrap_or_default();
    match rotation::catch_up(pki, config["data"]["caBundle"].as_str().unwrap_or_default())? {
        CatchUp::NotBehind => Ok(false),
        CatchUp::Finished => {
            warn!("the other servers have finished the CA rotation; finished it here too");
            Ok(true)
        }
        CatchUp::LacksKey => Err(Fatal(format!(
            "the cluster has replaced this server's CA: copy ca.crt and ca.key from another server \
             to {}",
            pki.display()
        ))),
    }
}

/// Refuses a server that can decrypt none of the Secrets that it shares with others.
pub(crate) fn check_encryption_keys(server: &Server) -> Result<(), Fatal> {
    let secrets = KeyRange::prefix("/registry/secrets/");
    let is_readable = |mut kv: KeyValue| {
        server.decrypt_value(&mut kv);
        !kv.value.starts_with(ENCRYPTED)
    };
    let mut missing = BTreeSet::new();
    let has_readable = server.store().read(|keys, now| {
        keys.iter(&secrets, now).into_iter().flatten().any(|kv| {
            // A Secret of a KMS counts as readable: the plugin may start after this server.
            let Some(name) = key_name(&kv.value) else { return true };
            missing.insert(name);
            is_readable(kv)
        })
    });
    if has_readable || missing.is_empty() {
        return Ok(());
    }
    Err(Fatal(format!(
        "the cluster's Secrets are encrypted with keys that this server lacks ({}): copy the \
         encryption configuration from another server",
        Vec::from_iter(missing).join(", ")
    )))
}

/// The NAME of `k8s:enc:PROVIDER:v1:NAME:…`, unless the provider is `kms`.
fn key_name(value: &[u8]) -> Option<String> {
    let mut parts = value.strip_prefix(ENCRYPTED)?.split(|byte| *byte == b':');
    parts.next().filter(|provider| *provider != b"kms")?;
    Some(String::from_utf8_lossy(parts.nth(1)?).into_owned())
}
