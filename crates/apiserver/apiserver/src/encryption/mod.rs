//! Encryption at rest. Values are encrypted before they reach the store, so the log, checkpoints,
//! history and backups hold only ciphertext, and are decrypted when the server reads them.
//!
//! An unencrypted value is recognised by its prefix and passed through. A value that cannot be
//! decrypted is left unchanged, and the pipeline refuses to serve it.

mod ciphers;
mod kms;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use knarr_api_core::Catalog;
use knarr_encryption_core::{Configuration, Key, Kms, MARK, Provider, StorageKeys};
use knarr_mvcc_core::{Event, KeyValue, Op, OpResponse, Txn, TxnResponse};
use knarr_schema_core::Schema;
use tracing::{info, warn};

use self::ciphers::{AesCbc, AesGcm, Cipher, Secretbox};
use self::kms::Service;
use crate::metrics::config_hash;
use crate::server::StartError;

/// The poll interval of the configuration, if reloading is on.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The configuration of encryption at rest.
#[derive(Clone, Debug)]
pub struct EncryptionConfig {
    /// An `EncryptionConfiguration`.
    pub file: PathBuf,
    /// Whether the file is reloaded when it changes.
    pub reload: bool,
}

/// Encrypts and decrypts a server's stored values.
pub(crate) struct Encryption {
    keys: StorageKeys,
    current: ArcSwap<Providers>,
    builtin: (Catalog, Schema),
}

/// The providers of one version of the configuration.
struct Providers {
    text: Vec<u8>,
    configuration: Configuration,
    services: Vec<(Kms, Arc<Service>)>,
}

impl Providers {
    /// Reads the configuration file. Unchanged KMS plugins of `old` are reused, with their cached
    /// seeds.
    async fn read(file: &Path, old: &[(Kms, Arc<Service>)]) -> Result<Self, String> {
        let text = read_file(file).map_err(|error| error.to_string())?;
        let document = knarr_yaml_core::Document::strict(&text)?;
        let configuration = document.decode_with(|tree| Configuration::read(tree))?;

        let mut services = Vec::new();
        for kms in configuration.services() {
            let running =
                old.iter().find(|(old, _)| old == kms).map(|(_, service)| service.clone());
            let service = match running {
                Some(service) => service,
                None => Service::start(kms).await,
            };
            services.push((kms.clone(), service));
        }
        Ok(Self { text, configuration, services })
    }

    fn service(&self, name: &str) -> Result<&Service, String> {
        let entry = self.services.iter().find(|(kms, _)| kms.name == name);
        entry.map(|(_, service)| &**service).ok_or_else(|| format!("no service {name:?}"))
    }

    fn seal(&self, provider: &Provider, place: &[u8], text: &[u8]) -> Result<Vec<u8>, String> {
        let (seal, Key { name, secret }) = match (provider, provider.keys()) {
            (Provider::Kms(kms), _) => {
                let sealed = self.service(&kms.name)?.seal(place, text)?;
                return Ok([provider.prefix().as_bytes(), &sealed].concat());
            }
            (Provider::Aesgcm(_), [key, ..]) => (AesGcm::seal as Run, key),
            (Provider::Aescbc(_), [key, ..]) => (AesCbc::seal as Run, key),
            (Provider::Secretbox(_), [key, ..]) => (Secretbox::seal as Run, key),
            _ => return Ok(text.to_vec()),
        };
        let sealed = seal(secret, place, text).map_err(|_| "encryption failed")?;
        Ok([provider.prefix().as_bytes(), name.as_bytes(), b":", &sealed].concat())
    }

    /// Tries each provider with the value's prefix: one type may be listed with different keys.
    fn open_with_any(
        &self,
        providers: &[&Provider],
        storage_key: &[u8],
        value: &[u8],
    ) -> Result<Vec<u8>, String> {
        let mut last_error = None;
        for provider in providers {
            let prefix = provider.prefix();
            let is_identity = prefix.is_empty();
            if is_identity {
                continue;
            }

            let Some(sealed) = value.strip_prefix(prefix.as_bytes()) else { continue };
            match self.open(provider, storage_key, sealed) {
                Ok(text) => return Ok(text),
                Err(error) => last_error = Some(error),
            }
        }
        Err(last_error.unwrap_or_else(|| "no matching prefix found".to_owned()))
    }

    fn open(
        &self,
        provider: &Provider,
        storage_key: &[u8],
        sealed: &[u8],
    ) -> Result<Vec<u8>, String> {
        if let Provider::Kms(kms) = provider {
            return self.service(&kms.name)?.open(storage_key, sealed);
        }

        let open = match provider {
            Provider::Aesgcm(_) => AesGcm::open as Run,
            Provider::Aescbc(_) => AesCbc::open,
            _ => Secretbox::open,
        };
        let open_with = |key: &Key| {
            let sealed = sealed.strip_prefix(key.name.as_bytes())?.strip_prefix(b":")?;
            open(&key.secret, storage_key, sealed).ok()
        };

        let text = provider.keys().iter().find_map(open_with);
        text.ok_or_else(|| "no matching key was found for the provider".to_owned())
    }
}

type Run = fn(&[u8], &[u8], &[u8]) -> Result<Vec<u8>, ciphers::Unreadable>;

impl Encryption {
    /// The hash of the configuration in use.
    pub(crate) fn config_hash(&self) -> String {
        config_hash(&self.current.load().text)
    }

    /// Reads the configuration, and watches it if reloading is on.
    pub(crate) async fn start(config: EncryptionConfig) -> Result<Arc<Self>, StartError> {
        let providers = Providers::read(&config.file, &[]).await.map_err(|error| {
            let file = config.file.display();
            StartError::Configuration(format!("--encryption-provider-config {file}: {error}"))
        })?;

        let encryption = Arc::new(Self {
            keys: StorageKeys::default(),
            current: ArcSwap::from_pointee(providers),
            builtin: (Catalog::storable(), Schema::builtin()),
        });
        if config.reload {
            tokio::spawn(reload_on_change(Arc::downgrade(&encryption), config.file));
        }
        Ok(encryption)
    }

    /// The providers for a storage key's resource.
    fn providers<'a>(&self, current: &'a Providers, key: &[u8]) -> Vec<&'a Provider> {
        let resource = std::str::from_utf8(key).ok().and_then(|key| self.keys.resource(key));
        resource.map_or(Vec::new(), |(group, resource)| {
            current.configuration.providers(group, resource)
        })
    }

    /// Encrypts what a transaction writes.
    ///
    /// # Errors
    /// If encryption fails. Plaintext is never written instead.
    pub(crate) fn seal(&self, txn: &mut Txn) -> Result<(), String> {
        let current = self.current.load();
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            let Op::Put { key, value, .. } = op else { continue };
            if let Some(first) = self.providers(&current, key).first() {
                *value = current.seal(first, key, value)?.into();
            }
        }
        Ok(())
    }

    /// Decrypts a value, if it is encrypted.
    pub(crate) fn open(&self, kv: &mut KeyValue) {
        if !kv.value.starts_with(MARK) {
            return;
        }
        match self.decrypt_value(&kv.key, &kv.value) {
            Ok(text) => kv.value = text,
            Err(why) => {
                warn!(key = %kv.key.escape_ascii(), %why, "failed to decrypt a stored value")
            }
        }
    }

    fn decrypt_value(&self, key: &[u8], value: &[u8]) -> Result<Bytes, String> {
        let current = self.current.load();
        let text = current.open_with_any(&self.providers(&current, key), key, value)?;

        let (catalog, schema) = &self.builtin;
        if !knarr_apiserver_core::needs_conversion(catalog, &text) {
            return Ok(text.into());
        }
        let stored =
            knarr_apiserver_core::canonical(catalog, schema, &String::from_utf8_lossy(key), &text);
        stored.map(|stored| stored.value).map_err(|error| error.to_string())
    }

    /// Whether the configuration has the key that an encrypted value names.
    pub(crate) fn has_key_of(&self, kv: &KeyValue) -> bool {
        let current = self.current.load();
        self.providers(&current, &kv.key).iter().any(|provider| provider.has_key_of(&kv.value))
    }

    /// Whether the last check of a KMS plugin has failed.
    pub(crate) fn is_kms_down(&self) -> bool {
        self.current.load().services.iter().any(|(_, service)| !service.is_healthy())
    }

    /// Decrypts watch events.
    pub(crate) fn open_events(&self, events: &mut [Event]) {
        let versions = events.iter_mut().flat_map(|event| [&mut event.new, &mut event.old]);
        versions.flatten().for_each(|kv| self.open(kv));
    }

    /// Decrypts a transaction's range results.
    pub(crate) fn open_response(&self, response: &mut TxnResponse) {
        for response in &mut response.responses {
            if let OpResponse::Range(found) = response {
                found.kvs.iter_mut().for_each(|kv| self.open(kv));
            }
        }
    }

    /// Whether a write would use another provider or key than the value has.
    pub(crate) fn is_stale(&self, kv: &KeyValue) -> bool {
        let current = self.current.load();
        let Some(write_provider) = self.providers(&current, &kv.key).first().copied() else {
            return kv.value.starts_with(MARK);
        };

        let prefix = write_provider.prefix();
        let Some(rest) = kv.value.strip_prefix(prefix.as_bytes()) else { return true };
        if let Provider::Kms(kms) = write_provider {
            // Without the plugin, the write then fails instead of being skipped.
            return current.service(&kms.name).map_or(true, |service| service.is_stale(rest));
        }

        match write_provider.keys().first() {
            Some(key) => !rest.starts_with(format!("{}:", key.name).as_bytes()),
            // With the identity provider, every encrypted value is stale.
            None => rest.starts_with(MARK),
        }
    }
}

fn read_file(file: &std::path::Path) -> std::io::Result<Vec<u8>> {
    use std::io::{Error, Read as _};
    const MAX_FILE: u64 = 16 << 20;
    let mut bytes = Vec::new();
    if fs::File::open(file)?.take(MAX_FILE + 1).read_to_end(&mut bytes)? as u64 > MAX_FILE {
        return Err(Error::other(format!("the file is larger than {} MiB", MAX_FILE >> 20)));
    }
    Ok(bytes)
}

/// Reloads the file when it changes. An invalid or unreadable file is ignored with a warning.
async fn reload_on_change(encryption: std::sync::Weak<Encryption>, file: PathBuf) {
    let mut last_failure = None;
    loop {
        tokio::time::sleep(RELOAD_INTERVAL).await;
        let Some(encryption) = encryption.upgrade() else { return };

        let failure = reload(&encryption, &file).await.err();
        if failure != last_failure
            && let Some(ReloadFailure { why, .. }) = &failure
        {
            warn!(
                file = %file.display(),
                %why,
                "failed to reload the encryption configuration; keeping the previous one"
            );
        }
        last_failure = failure;
    }
}

/// Consecutive equal failures are logged once.
#[derive(PartialEq)]
struct ReloadFailure {
    /// The rejected contents; `None` if the file cannot be read.
    text: Option<Vec<u8>>,
    why: String,
}

/// Applies the file if it differs from the configuration in use.
async fn reload(encryption: &Encryption, file: &Path) -> Result<(), ReloadFailure> {
    let text =
        read_file(file).map_err(|error| ReloadFailure { text: None, why: error.to_string() })?;
    let current = encryption.current.load_full();
    if text == current.text {
        return Ok(());
    }

    let rejected = |why: String| ReloadFailure { text: Some(text.clone()), why };
    let providers = Providers::read(file, &current.services).await.map_err(rejected)?;
    if let Some((kms, _)) = providers.services.iter().find(|(_, service)| !service.is_ready()) {
        return Err(rejected(format!("KMS provider {:?} is not ready", kms.name)));
    }

    encryption.current.store(Arc::new(providers));
    info!(file = %file.display(), "reloaded the encryption configuration");
    Ok(())
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use knarr_mvcc_core::{LeaseId, Revision};

    use super::*;

    const CONFIGURATION: &str = r#"
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- {resources: [secrets], providers: [{secretbox: {keys: [{name: box, secret: KEY}]}}]}
- {resources: [configmaps], providers: [{aesgcm: {keys: [{name: gcm, secret: KEY}]}}]}
- {resources: [limitranges], providers: [{aescbc: {keys: [{name: cbc, secret: KEY}]}}]}
"#;

    fn kv(key: &str, value: Vec<u8>) -> KeyValue {
        KeyValue {
            key: key.to_owned().into(),
            value: value.into(),
            create_revision: Revision(1),
            mod_revision: Revision(1),
            version: 1,
            lease: LeaseId(0),
        }
    }

    async fn start(file: &Path, configuration: &str) -> Arc<Encryption> {
        let key = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";
        fs::write(file, configuration.replace("KEY", key)).expect("written");

        let config = EncryptionConfig { file: file.to_owned(), reload: false };
        Encryption::start(config).await.expect("a configuration")
    }

    #[tokio::test]
    async fn values_encrypted_by_upstream_are_decrypted() {
        let dir = tempfile::tempdir().expect("a folder");
        let encryption = start(&dir.path().join("encryption.yaml"), CONFIGURATION).await;

        let lines = include_str!("testdata/upstream.txt").lines();
        for line in lines.filter(|line| !line.starts_with('#')) {
            let [key, value, part] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else { panic!() };
            let mut stored = kv(key, STANDARD.decode(value).expect("base64"));
            assert!(!encryption.is_stale(&stored));
            encryption.open(&mut stored);
            let text = String::from_utf8_lossy(&stored.value);
            assert!(text.starts_with("{\"kind\":") && text.contains(part), "{key}: {text}");
            assert!(encryption.is_stale(&stored), "in the clear it is to be written anew");
        }
    }

    #[tokio::test]
    async fn later_provider_of_the_same_type_decrypts() {
        let dir = tempfile::tempdir().expect("a folder");
        let new_provider = "providers: [{aesgcm: {keys: [{name: new, secret: KEY}]}}, ";
        let rotated = CONFIGURATION.replace("providers: [", new_provider);
        let encryption = start(&dir.path().join("encryption.yaml"), &rotated).await;

        let mut lines = include_str!("testdata/upstream.txt").lines();
        let line = lines.find(|line| line.starts_with("/registry/configmaps/")).expect("a value");
        let words: Vec<&str> = line.split(' ').collect();
        let stored = kv(words[0], STANDARD.decode(words[1]).expect("base64"));

        assert_eq!(encryption.decrypt_value(&stored.key, &stored.value).err(), None);
        assert!(encryption.is_stale(&stored));
    }

    #[tokio::test]
    async fn reload_of_a_missing_or_empty_file_fails_and_keeps_the_configuration() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("encryption.yaml");
        let encryption = start(&file, CONFIGURATION).await;
        let hash = encryption.config_hash();
        assert!(reload(&encryption, &file).await.is_ok());

        fs::remove_file(&file).expect("removed");
        assert!(reload(&encryption, &file).await.is_err());

        fs::write(&file, "").expect("written");
        assert!(reload(&encryption, &file).await.is_err());
        assert_eq!(encryption.config_hash(), hash);
    }
}
