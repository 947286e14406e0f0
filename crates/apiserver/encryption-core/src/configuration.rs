//! Parses `EncryptionConfiguration` and validates it as upstream does.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use knarr_gostd_core::duration::parse_lenient;
use knarr_json_core::Map;
use serde::{Deserialize, Deserializer};

const API_VERSIONS: [&str; 2] = ["apiserver.config.k8s.io/v1", "v1"];

/// The encryption providers for each resource.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Configuration {
    kind: String,
    api_version: String,
    resources: Vec<Resources>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Resources {
    /// `secrets`, `deployments.apps`, `*.apps`, `*.*`
    resources: Vec<String>,
    providers: Vec<Provider>,
}

/// An encryption provider.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum Provider {
    /// No encryption.
    Identity(Map),
    /// AES-GCM with random nonces: keys must change before 200,000 writes.
    Aesgcm(Keys),
    /// AES-CBC with padding.
    Aescbc(Keys),
    /// XSalsa20 and Poly1305.
    Secretbox(Keys),
    /// A key management service beside the API server.
    Kms(Kms),
}

/// A provider's keys. The first encrypts.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct Keys {
    keys: Vec<Key>,
}

/// A key, and its name in the prefix of encrypted values.
#[derive(Clone, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct Key {
    /// Its name.
    pub name: String,
    /// The key itself.
    #[serde(deserialize_with = "base64")]
    pub secret: Vec<u8>,
}

/// Hides the key material.
impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({:?})", self.name)
    }
}

fn base64<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
    let text = String::deserialize(from)?;
    let bad = |_| serde::de::Error::custom("secrets must be base64 encoded");
    STANDARD.decode(text).map_err(bad)
}

/// A key management service.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Kms {
    api_version: String,
    /// The provider's name in the prefix of encrypted values.
    pub name: String,
    /// `unix:///path` of its socket.
    pub endpoint: String,
    /// How long a call may take.
    #[serde(default = "default_timeout", deserialize_with = "duration")]
    pub timeout: Duration,
}

fn default_timeout() -> Duration {
    Duration::from_secs(3)
}

fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    let duration = parse_lenient(&String::deserialize(from)?);
    let duration = duration.map_err(serde::de::Error::custom)?;
    let positive = duration.try_into().ok().filter(|duration: &Duration| !duration.is_zero());
    positive.ok_or_else(|| serde::de::Error::custom("timeout should be a positive value"))
}

impl Configuration {
    /// Reads a configuration.
    ///
    /// # Errors
    /// If it is invalid, or would not protect a resource that it lists.
    pub fn read<'de>(tree: impl Deserializer<'de>) -> Result<Self, String> {
        let configuration = Self::deserialize(tree).map_err(|error| error.to_string())?;
        let Self { kind, api_version, resources } = &configuration;
        if kind != "EncryptionConfiguration" || !API_VERSIONS.contains(&&**api_version) {
            return Err(format!(
                "{kind} of {api_version:?} is not an EncryptionConfiguration of {:?}",
                API_VERSIONS[0]
            ));
        }
        if resources.is_empty() {
            return Err("resources: Required value: at least one resources is required".into());
        }

        let mut services = BTreeSet::new();
        for (index, rule) in resources.iter().enumerate() {
            rule.check(&mut services).map_err(|error| format!("resources[{index}].{error}"))?;
        }
        Ok(configuration)
    }

    /// The providers of a resource; the first encrypts. Empty if it is not encrypted.
    pub fn providers(&self, group: &str, resource: &str) -> Vec<&Provider> {
        let mut found = Vec::new();
        for rule in &self.resources {
            let names = || rule.resources.iter().map(|name| split(name));
            if names().any(|name| name == (resource, group)) {
                found.extend(&rule.providers);
            }
            // A wildcard rule hides all later rules.
            if names().any(|name| name == ("*", group) || name == ("*", "*")) {
                return if found.is_empty() { rule.providers.iter().collect() } else { found };
            }
        }
        found
    }

    /// All key management services.
    pub fn services(&self) -> impl Iterator<Item = &Kms> {
        let providers = self.resources.iter().flat_map(|rule| &rule.providers);
        providers.filter_map(|provider| match provider {
            Provider::Kms(kms) => Some(kms),
            _ => None,
        })
    }
}

/// Splits a name such as `deployments.apps` into resource and group.
fn split(name: &str) -> (&str, &str) {
    name.split_once('.').unwrap_or((name, ""))
}

impl Resources {
    fn check<'a>(&'a self, services: &mut BTreeSet<&'a str>) -> Result<(), String> {
        let Self { resources, providers } = self;
        if resources.is_empty() {
            return Err("resources: Required value: at least one resource is required".into());
        }
        if providers.is_empty() {
            return Err("providers: Required value: at least one provider is required".into());
        }

        for (index, name) in resources.iter().enumerate() {
            if let Some(problem) = name_problem(name).or_else(|| overlap_problem(resources, index))
            {
                return Err(format!("resources[{index}]: Invalid value: {name:?}: {problem}"));
            }
        }

        providers.iter().enumerate().try_for_each(|(index, provider)| {
            provider.check(services).map_err(|error| format!("providers[{index}].{error}"))
        })
    }
}

fn name_problem(name: &str) -> Option<&'static str> {
    if name.chars().any(char::is_uppercase) {
        return Some("resource name should not contain capital letters");
    }

    match split(name) {
        ("*", "") if name == "*" => Some(
            "use '*.' to encrypt all the resources from core API group or *.* to encrypt all \
             resources",
        ),
        (_, "events.k8s.io") => Some(
            "'*.events.k8s.io' objects are stored using the 'events' API group in etcd. Use \
             'events' instead in the config file",
        ),
        (resource, "*") if resource != "*" => {
            Some("encrypting the same resource across groups is not supported")
        }
        _ => None,
    }
}

/// The error if another entry of the list repeats or masks the one at `index`.
fn overlap_problem(resources: &[String], index: usize) -> Option<&'static str> {
    let name = &resources[index];
    let others = || resources[..index].iter().chain(&resources[index + 1..]);
    if others().any(|other| other == name) {
        return Some("the same resource cannot be specified multiple times");
    }

    let (_, group) = split(name);
    let is_masked = others().any(|other| [("*", group), ("*", "*")].contains(&split(other)));
    is_masked.then_some(
        "using overlapping resources such as 'secrets' and '*.' in the same resource list is not \
         allowed as they will be masked",
    )
}

impl Provider {
    fn check<'a>(&'a self, services: &mut BTreeSet<&'a str>) -> Result<(), String> {
        let (name, keys, sizes) = match self {
            Self::Identity(_) => return Ok(()),
            Self::Kms(kms) => return kms.check(services).map_err(|detail| format!("kms.{detail}")),
            Self::Aesgcm(keys) => ("aesgcm", keys, &[16, 24, 32][..]),
            Self::Aescbc(keys) => ("aescbc", keys, &[16, 24, 32][..]),
            Self::Secretbox(keys) => ("secretbox", keys, &[32][..]),
        };
        if keys.keys.is_empty() {
            return Err(format!("{name}.keys: Required value: at least one keys is required"));
        }

        for (index, key) in keys.keys.iter().enumerate() {
            if key.name.is_empty() {
                let detail = "name is a mandatory field for a key";
                return Err(format!("{name}.keys[{index}].name: Required value: {detail}"));
            }
            if !sizes.contains(&key.secret.len()) {
                return Err(format!(
                    "{name}.keys[{index}].secret: Invalid value: \"REDACTED\": secret is not of \
                     the expected length, got {}, expected one of {sizes:?}",
                    key.secret.len()
                ));
            }
        }
        Ok(())
    }

    /// The keys. The first encrypts.
    pub fn keys(&self) -> &[Key] {
        match self {
            Self::Aesgcm(keys) | Self::Aescbc(keys) | Self::Secretbox(keys) => &keys.keys,
            Self::Identity(_) | Self::Kms(_) => &[],
        }
    }

    /// Whether it has a key, or is a KMS, with the name that an encrypted value carries.
    pub fn has_key_of(&self, value: &[u8]) -> bool {
        let Some(rest) = value.strip_prefix(self.prefix().as_bytes()) else { return false };
        let is_named = |key: &Key| rest.starts_with(format!("{}:", key.name).as_bytes());
        matches!(self, Self::Kms(_)) || self.keys().iter().any(is_named)
    }

    /// The prefix of the values that it encrypts.
    pub fn prefix(&self) -> String {
        match self {
            Self::Identity(_) => String::new(),
            Self::Aesgcm(_) => "k8s:enc:aesgcm:v1:".into(),
            Self::Aescbc(_) => "k8s:enc:aescbc:v1:".into(),
            Self::Secretbox(_) => "k8s:enc:secretbox:v1:".into(),
            Self::Kms(kms) => format!("k8s:enc:kms:v2:{}:", kms.name),
        }
    }
}

impl Kms {
    fn check<'a>(&'a self, services: &mut BTreeSet<&'a str>) -> Result<(), String> {
        let Self { api_version, name, endpoint, .. } = self;
        if api_version != "v2" {
            return Err(format!(
                "apiVersion: Invalid value: {api_version:?}: only v2 is supported here"
            ));
        }

        if name.is_empty() || name.contains(':') {
            let detail = format!("invalid KMS provider name {name}, must not contain ':'");
            return Err(format!("name: Invalid value: {name:?}: {detail}"));
        }
        if !services.insert(name) {
            let detail = format!("duplicate KMS provider name {name}, names must be unique");
            return Err(format!("name: Invalid value: {name:?}: {detail}"));
        }

        if !endpoint.starts_with("unix://") {
            let detail = "unsupported scheme for KMS provider, only unix is supported";
            return Err(format!("endpoint: Invalid value: {endpoint:?}: {detail}"));
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a test fails by panicking
mod tests {
    use super::*;
    use crate::StorageKeys;

    const KEY: &str = "{name: a, secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=}";

    fn read(resources: &str) -> Result<Configuration, String> {
        let text = format!(
            "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n\
             resources: {}\n",
            resources.replace("KEY", KEY)
        );
        Configuration::read(&serde_saphyr::from_str::<knarr_json_core::Value>(&text).unwrap())
    }

    #[test]
    fn key_of_a_value_is_found_by_provider_and_name() {
        let rules = read(
            "[{resources: [secrets], providers: [{secretbox: {keys: [KEY]}}, {identity: {}},
               {kms: {apiVersion: v2, name: vault, endpoint: 'unix:///s'}}]}]",
        )
        .unwrap();

        for (value, expected) in [
            ("k8s:enc:secretbox:v1:a:?", true),
            ("k8s:enc:secretbox:v1:ab:?", false),
            ("k8s:enc:aesgcm:v1:a:?", false),
            ("k8s:enc:kms:v2:vault:?", true),
            ("k8s:enc:kms:v2:other:?", false),
        ] {
            let providers = rules.providers("", "secrets");
            let has_key = providers.iter().any(|it| it.has_key_of(value.as_bytes()));
            assert_eq!(has_key, expected, "{value}");
        }
    }

    #[test]
    fn providers_are_selected_by_resource_and_wildcard_in_rule_order() {
        let rules = read(
            "[{resources: [secrets], providers: [{secretbox: {keys: [KEY]}}, {identity: {}}]},
              {resources: ['*.apps'], providers: [{aescbc: {keys: [KEY]}}]},
              {resources: [deployments.apps, configmaps], providers: [{aesgcm: {keys: [KEY]}}]},
              {resources: [secrets], providers: [{aesgcm: {keys: [KEY]}}]},
              {resources: ['*.*'], providers: [{identity: {}}]}]",
        )
        .unwrap();
        let keys = StorageKeys::default();

        for (key, expected) in [
            ("/registry/secrets/a/b", "k8s:enc:secretbox:v1: - k8s:enc:aesgcm:v1:"),
            ("/registry/deployments/a/b", "k8s:enc:aescbc:v1:"),
            ("/registry/configmaps/a/b", "k8s:enc:aesgcm:v1:"),
            ("/registry/services/specs/a/b", "-"),
            ("/registry/example.com/secrets/a/b", "-"),
        ] {
            let (group, resource) = keys.resource(key).unwrap();
            let prefixes: Vec<String> = rules
                .providers(group, resource)
                .into_iter()
                .map(|provider| provider.prefix())
                .map(|prefix| if prefix.is_empty() { "-".into() } else { prefix })
                .collect();
            assert_eq!(prefixes.join(" "), expected, "{key}");
        }

        assert_eq!(keys.resource("/registry/ranges/x"), None);
    }

    #[test]
    fn invalid_encryption_configuration_is_rejected() {
        let box_with = |key: &str| {
            format!("[{{resources: [a], providers: [{{secretbox: {{keys: [{key}]}}}}]}}]")
        };
        let with_resources =
            |names: &str| format!("[{{resources: [{names}], providers: [{{identity: {{}}}}]}}]");
        let kms = |kms: &str| format!("[{{resources: [a], providers: [{{kms: {{{kms}}}}}]}}]");

        for (rules, expected) in [
            ("[]".into(), "at least one"),
            (with_resources(""), "resources[0].resources: Required value"),
            ("[{resources: [a], providers: []}]".into(), "at least one provider"),
            ("[{resources: [a], providers: [{rot13: {}}]}]".into(), "unknown variant `rot13`"),
            (box_with("{name: a, secret: MDEy}"), "got 3, expected one of [32]"),
            (box_with("{name: a, secret: '*'}"), "must be base64"),
            (box_with("{name: '', secret: MDEy}"), "name is a mandatory field"),
            (with_resources("Secrets"), "capital letters"),
            (with_resources("'*'"), "use '*.'"),
            (with_resources("events.events.k8s.io"), "Use 'events' instead"),
            (with_resources("a.*"), "across groups"),
            (with_resources("a, a"), "multiple times"),
            (with_resources("a, '*.'"), "will be masked"),
            (kms("apiVersion: v1, name: a, endpoint: unix:///a"), "only v2"),
            (kms("apiVersion: v2, name: 'a:b', endpoint: unix:///a"), "must not contain ':'"),
            (kms("apiVersion: v2, name: a, endpoint: http://a"), "only unix"),
            (kms("apiVersion: v2, name: a, endpoint: unix:///a, timeout: 0s"), "positive"),
        ] {
            let error = read(&rules).unwrap_err();
            assert!(error.contains(expected), "{rules}: {error}");
            assert!(!error.contains("MDEy"), "a key is told: {error}");
        }
    }
}
