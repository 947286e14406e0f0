//! Finds the stored objects whose key an `EncryptionConfiguration` lacks, by the key's name.

use alloc::collections::BTreeMap;
use alloc::string::String;

use knarr_encryption_core::{Configuration, MARK, StorageKeys};

/// The objects that are encrypted with one missing key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Encrypted {
    /// Their number.
    pub count: u64,
    /// The storage key of the first.
    pub first: String,
}

/// The missing keys and KMS providers, by name.
pub type MissingKeys = BTreeMap<String, Encrypted>;

/// `stored` has storage keys and their values. Without a configuration, all keys are missing.
pub fn missing<'a>(
    config: Option<&Configuration>,
    stored: impl Iterator<Item = (&'a [u8], &'a [u8])>,
) -> MissingKeys {
    let resources = StorageKeys::default();
    let mut missing = MissingKeys::new();

    for (object, value) in stored.filter(|(_, value)| value.starts_with(MARK)) {
        let object = String::from_utf8_lossy(object);
        let Some((group, resource)) = resources.resource(&object) else { continue };
        let providers = config.map(|it| it.providers(group, resource)).unwrap_or_default();
        if providers.iter().any(|provider| provider.has_key_of(value)) {
            continue;
        }

        let encrypted = missing.entry(key_name(value));
        encrypted.or_insert_with(|| Encrypted { count: 0, first: object.into() }).count += 1;
    }
    missing
}

/// A value starts with `k8s:enc:PROVIDER:VERSION:NAME:`.
fn key_name(value: &[u8]) -> String {
    String::from_utf8_lossy(value.split(|byte| *byte == b':').nth(4).unwrap_or_default()).into()
}

#[cfg(test)]
mod tests {
    use alloc::format;
    use alloc::vec::Vec;

    use knarr_encryption_core::rotation;
    use knarr_json_core::json;

    use super::*;

    #[test]
    fn keys_and_kms_providers_are_compared_by_name() {
        let mut config = rotation::initial(0, &[1; 32]);
        config["resources"][0]["providers"][1] =
            json!({"kms": {"apiVersion": "v2", "name": "vault", "endpoint": "unix:///s"}});
        let config = Configuration::read(&config).unwrap();

        let stored = [
            ("/registry/secrets/a/plain", "{}"),
            ("/registry/secrets/a/own", "k8s:enc:secretbox:v1:key-1000000000:?"),
            ("/registry/secrets/a/kms", "k8s:enc:kms:v2:vault:?"),
            ("/registry/secrets/a/b", "k8s:enc:secretbox:v1:new:?"),
            ("/registry/secrets/a/c", "k8s:enc:secretbox:v1:new::?"),
        ];
        let list = |config: Option<&Configuration>| {
            let missing =
                missing(config, stored.iter().map(|it| (it.0.as_bytes(), it.1.as_bytes())));
            Vec::from_iter(
                missing.iter().map(|(key, it)| format!("{key} {} {}", it.count, it.first)),
            )
        };

        assert_eq!(list(Some(&config)), ["new 2 /registry/secrets/a/b"]);
        assert_eq!(list(None).len(), 3);
    }
}
