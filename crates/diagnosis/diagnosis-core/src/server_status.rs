//! Reports what the servers publish in one ConfigMap: failing scheduled backups, a restored copy
//! that holds back, incomplete migrations of the store, and missing encryption keys.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::ObjectKey;

use crate::object::pairs;
use crate::{Answer, CONFIG_MAPS, Code, Finding, Object, Snapshot};

/// The ConfigMap's namespace.
pub const NAMESPACE: &str = "kube-system";
/// The ConfigMap's name.
pub const NAME: &str = "knarr-server-status";
/// The key with the address of the cluster that this one is a restored copy of, while that answers.
pub const ORIGINAL: &str = "original";
/// The key with the reason why a migration waits or fails.
pub const MIGRATION: &str = "migration";
/// The key with the writes of a migration that were refused. The administrator removes it.
pub const UNMIGRATED: &str = "unmigrated";
/// Followed by a server's name: the key with an object whose encryption key that server lacks.
pub const MISSING_KEY: &str = "missing-key.";
const FAILURE: &str = "failure.";

/// The key with the failure of a server's last scheduled backup.
pub fn failure_key(server: &str) -> String {
    key_of_server(FAILURE, server)
}

/// The key with this prefix for one server.
pub fn key_of_server(prefix: &str, server: &str) -> String {
    let allowed = |c: char| if c.is_ascii_alphanumeric() || c == '.' { c } else { '-' };
    prefix.chars().chain(server.chars().map(allowed).take(200)).collect()
}

/// A finding for each key; none if the ConfigMap is absent, or may not be read.
pub(crate) fn problems(cluster: &Snapshot) -> Vec<Finding> {
    let path = CONFIG_MAPS.object_path(&ObjectKey::new(NAMESPACE, NAME), "");
    let Some(Answer::Found(tree)) = cluster.peek(&path) else { return Vec::new() };
    let status = Object::of(CONFIG_MAPS, tree);

    let findings = pairs(status.data()).filter_map(|(key, text)| match key {
        ORIGINAL => Some(restored_copy(text)),
        MIGRATION => Some(incomplete_migration(text)),
        UNMIGRATED => Some(unmigrated_objects(text)),
        _ => match key.strip_prefix(MISSING_KEY) {
            Some(server) => Some(missing_key(server, text)),
            None => Some(failure(key.strip_prefix(FAILURE)?, text)),
        },
    });
    findings.map(|finding| finding.about(status.reference())).collect()
}

/// `original` is the address at which the other cluster answers.
pub(crate) fn restored_copy(original: &str) -> Finding {
    let text = format!(
        "this cluster was restored from a backup of another that still answers at {original}, so \
         it leaves the virtual IP, the load balancer addresses and the backup destination to that"
    );
    Finding::new(Code::RestoredCopy, text).remedy(
        "to take over, stop the other cluster's servers with `knarr down --stop-containers`; after \
         a drill, remove this copy",
    )
}

fn incomplete_migration(why: &str) -> Finding {
    Finding::new(Code::MigrationIncomplete, why).remedy(
        "start and upgrade all servers, remove lost ones with `knarr sites remove`, or remove the \
         error's cause; the servers then complete it",
    )
}

fn unmigrated_objects(refusals: &str) -> Finding {
    Finding::new(Code::MigrationIncomplete, refusals).remedy(format!(
        "apply the patches in the servers' logs with `kubectl patch`, and then remove the key \
         {UNMIGRATED} from the ConfigMap"
    ))
}

fn missing_key(server: &str, object: &str) -> Finding {
    let text = format!("server {server} lacks the key that encrypts {object}");
    Finding::new(Code::EncryptionKeyMissing, text).remedy(format!(
        "copy the encryption configuration from another server to it; if it no longer exists, \
         remove the key {MISSING_KEY}{server} from the ConfigMap"
    ))
}

fn failure(server: &str, why: &str) -> Finding {
    Finding::new(Code::BackupFailed, format!("the last scheduled backup of {server} failed: {why}"))
        .remedy(format!(
            "remove the cause, which that server's log has in full; if it makes no backups any \
             more, remove the key {FAILURE}{server} from the ConfigMap"
        ))
}
