//! Decides when a rotation of the CA or the encryption key may proceed, and whether a server that
//! missed one may serve. The operator simulation in the store's tests drives these functions.

use std::collections::BTreeSet;
use std::path::Path;

use knarr_api_core::json::{items, text};
use knarr_backup::in_place::ENCRYPTED;
use knarr_json_core::Value;
use knarr_pki::rotation::{self, CatchUp, Phase};
use knarr_pki::{PkiError, split_certificates};
use knarr_store::mvcc::KeyValue;

/// The members of a `/sites` report that hold keys, and that are not running or not up to date. No
/// key or CA may be retired while there are any.
pub fn absent_members(sites: &Value) -> Vec<String> {
    let members = items(sites, "/members").filter(|it| it["role"] != "witness");
    let absent = members.filter(|it| it["unreachable"] == true || it["late"] != false);
    absent.map(|it| text(it, "/name").to_owned()).collect()
}

/// The names of the keys that a server lacks, if it can decrypt none of the stored `secrets`.
///
/// One readable Secret is enough, so that a damaged one cannot stop every server.
pub fn missing_keys(
    secrets: impl IntoIterator<Item = KeyValue>,
    is_readable: impl Fn(KeyValue) -> bool,
) -> BTreeSet<String> {
    let mut missing = BTreeSet::new();
    for secret in secrets {
        // A KMS-encrypted Secret counts as readable: the plugin may start after this server.
        match key_name(&secret.value) {
            Some(name) if !is_readable(secret) => missing.insert(name),
            _ => return BTreeSet::new(),
        };
    }
    missing
}

/// The NAME of `k8s:enc:PROVIDER:v1:NAME:…`, unless the provider is `kms`.
pub fn key_name(value: &[u8]) -> Option<String> {
    let mut parts = value.strip_prefix(ENCRYPTED)?.split(|byte| *byte == b':');
    parts.next().filter(|provider| *provider != b"kms")?;
    Some(String::from_utf8_lossy(parts.nth(1)?).into_owned())
}

/// Brings a `pki` directory up to the cluster's `published` CA bundle, whose first CA signs.
///
/// Returns [`CatchUp::LacksKey`] also if the cluster has switched to a CA that the directory does
/// not trust: its server would publish a bundle without that CA.
pub fn catch_up_ca(pki: &Path, published: &str) -> Result<CatchUp, PkiError> {
    let cas = split_certificates(published);
    let Some(signer) = cas.first() else { return Ok(CatchUp::NotBehind) };

    // Every CA before the oldest published one is retired, also if another rotation has begun.
    let oldest = cas.iter().find(|old| rotation::succeeds(signer, old)).unwrap_or(signer);
    let result = rotation::catch_up(pki, oldest)?;

    let file = pki.join("ca.crt");
    let local_ca = std::fs::read_to_string(&file).map_err(|error| PkiError::Io(file, error))?;
    let is_left_out = rotation::phase(pki) == Phase::Idle && rotation::succeeds(signer, &local_ca);
    Ok(if is_left_out { CatchUp::LacksKey } else { result })
}

#[cfg(test)]
mod tests {
    use knarr_pki::Authority;
    use knarr_store::mvcc::{LeaseId, Revision};

    use super::*;

    fn missing(values: &[&'static str]) -> Vec<String> {
        let secret = |value: &&'static str| KeyValue {
            key: "secret".into(),
            value: (*value).into(),
            create_revision: Revision(2),
            mod_revision: Revision(2),
            version: 1,
            lease: LeaseId(0),
        };
        let is_readable = |kv: KeyValue| key_name(&kv.value).is_some_and(|name| name == "own");
        missing_keys(values.iter().map(secret), is_readable).into_iter().collect()
    }

    #[test]
    fn keys_are_missing_only_if_no_secret_is_readable() {
        let a = "k8s:enc:secretbox:v1:a:x";
        let b = "k8s:enc:aesgcm:v1:b:x";
        assert_eq!(missing(&[a, b, a]), ["a", "b"]);
        assert!(missing(&[]).is_empty());
        for readable in ["k8s:enc:secretbox:v1:own:x", "k8s:enc:kms:v2:vault:x", "{}"] {
            assert!(missing(&[a, readable, b]).is_empty(), "{readable}");
        }
    }

    #[test]
    fn server_without_the_signing_ca_is_refused_until_the_next_rotation_finishes() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let [cluster, idle, prepared] = dirs.each_ref().map(|dir| dir.path());
        let bundle = |dir| Authority::load_or_create(dir).unwrap().bundle();
        bundle(cluster);
        for (dir, name) in [idle, prepared].iter().flat_map(|it| [(it, "ca.crt"), (it, "ca.key")]) {
            std::fs::copy(cluster.join(name), dir.join(name)).unwrap();
        }
        let results = || [idle, prepared].map(|dir| catch_up_ca(dir, &bundle(cluster)).unwrap());

        rotation::prepare(&[prepared, cluster]).unwrap();
        assert_eq!(results(), [CatchUp::NotBehind; 2]);

        rotation::switch(cluster).unwrap();
        assert_eq!(results(), [CatchUp::LacksKey, CatchUp::NotBehind]);

        rotation::finish(cluster).unwrap();
        rotation::prepare(&[cluster]).unwrap();
        assert_eq!(results(), [CatchUp::LacksKey, CatchUp::Finished]);

        rotation::switch(cluster).unwrap();
        assert_eq!(results(), [CatchUp::LacksKey; 2]);
    }
}
