//! Parses `CredentialProviderConfig` and validates it as upstream does.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use jiff::SignedDuration;
use knarr_api_core::names::qualified_name;
use knarr_gostd_core::duration::parse_lenient;
use knarr_gostd_core::percent;
use serde::{Deserialize, Deserializer};

use crate::error::ConfigError;

const V1: &str = "kubelet.config.k8s.io/v1";
const VERSIONS: [&str; 3] = [V1, "kubelet.config.k8s.io/v1beta1", "kubelet.config.k8s.io/v1alpha1"];
const PROTOCOL_V1: &str = "credentialprovider.kubelet.k8s.io/v1";
const PROTOCOLS: [&str; 3] = [
    PROTOCOL_V1,
    "credentialprovider.kubelet.k8s.io/v1alpha1",
    "credentialprovider.kubelet.k8s.io/v1beta1",
];

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct File {
    kind: String,
    api_version: String,
    #[serde(default)]
    providers: Vec<CredentialProvider>,
}

/// A credential provider plugin: a program that supplies registry credentials.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CredentialProvider {
    /// The program's name.
    pub name: String,
    pub(super) match_images: Vec<String>,
    #[serde(deserialize_with = "duration")]
    pub(super) default_cache_duration: SignedDuration,
    /// The version of the plugin's protocol.
    pub(super) api_version: String,
    /// The plugin's command-line arguments.
    #[serde(default)]
    pub args: Vec<String>,
    /// Additional environment variables.
    #[serde(default)]
    pub env: Vec<EnvVar>,
    /// The service account information that it receives; none if unset.
    pub token_attributes: Option<TokenAttributes>,
}

/// A variable; its value may be a secret, and is never printed.
#[derive(Clone, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct EnvVar {
    /// Its name.
    pub name: String,
    /// Its value.
    pub value: String,
}

impl fmt::Debug for EnvVar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "EnvVar({:?})", self.name)
    }
}

/// The service account information that a plugin receives.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct TokenAttributes {
    /// The token's audience.
    #[serde(rename = "serviceAccountTokenAudience")]
    pub audience: String,
    pub(super) cache_type: CacheType,
    /// Whether the plugin is called only for Pods with a service account.
    pub require_service_account: bool,
    #[serde(default, rename = "requiredServiceAccountAnnotationKeys")]
    pub(super) required_annotations: Vec<String>,
    #[serde(default, rename = "optionalServiceAccountAnnotationKeys")]
    pub(super) optional_annotations: Vec<String>,
}

/// Which Pods share a cached response.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
pub(super) enum CacheType {
    /// For all Pods of the service account.
    ServiceAccount,
    /// For Pods with the same token.
    Token,
}

pub(super) fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<SignedDuration, D::Error> {
    parse_lenient(&String::deserialize(from)?).map_err(serde::de::Error::custom)
}

/// Joins the plugins of several files, each with the file's name, in this order.
///
/// # Errors
/// If a name is repeated, or there is no plugin.
pub fn merge(
    files: Vec<(String, Vec<CredentialProvider>)>,
) -> Result<Vec<CredentialProvider>, ConfigError> {
    let mut providers = Vec::new();
    let mut names = BTreeSet::new();
    for (file, file_providers) in files {
        for (index, provider) in file_providers.into_iter().enumerate() {
            if !names.insert(provider.name.clone()) {
                let name = &provider.name;
                return Err(
                    format!("{file}: providers[{index}].name: Duplicate value: {name:?}").into()
                );
            }
            providers.push(provider);
        }
    }

    match providers.is_empty() {
        true => Err("providers: Required value: at least 1 item in plugins is required".into()),
        false => Ok(providers),
    }
}

/// Reads the plugins of one file.
///
/// # Errors
/// If the file or a plugin is invalid.
pub fn read<'de>(tree: impl Deserializer<'de>) -> Result<Vec<CredentialProvider>, ConfigError> {
    let file = File::deserialize(tree).map_err(|error| error.to_string())?;
    if file.kind != "CredentialProviderConfig" || !VERSIONS.contains(&&*file.api_version) {
        let File { kind, api_version, .. } = file;
        return Err(format!(
            "{kind} of {api_version:?} is not a CredentialProviderConfig of {V1:?}"
        )
        .into());
    }

    for (index, provider) in file.providers.iter().enumerate() {
        if file.api_version != V1 && provider.token_attributes.is_some() {
            return Err(
                format!("providers[{index}]: unknown field `tokenAttributes` before {V1}").into()
            );
        }
        provider.check().map_err(|error| format!("providers[{index}].{error}"))?;
    }
    Ok(file.providers)
}

impl CredentialProvider {
    fn check(&self) -> Result<(), String> {
        self.check_name()?;

        if !PROTOCOLS.contains(&&*self.api_version) {
            let version = &self.api_version;
            let supported = PROTOCOLS.map(|protocol| format!("{protocol:?}")).join(", ");
            return Err(format!(
                "apiVersion: Unsupported value: {version:?}: supported values: {supported}"
            ));
        }

        self.check_match_images()?;

        if self.default_cache_duration.is_negative() {
            let detail = "must be greater than or equal to 0";
            return Err(format!("defaultCacheDuration: Invalid value: {detail}"));
        }

        let Some(attributes) = &self.token_attributes else { return Ok(()) };
        if self.api_version != PROTOCOL_V1 {
            let detail = format!("tokenAttributes is only supported for {PROTOCOL_V1} API version");
            return Err(format!("tokenAttributes: Forbidden: {detail}"));
        }
        attributes.check().map_err(|detail| format!("tokenAttributes{detail}"))
    }

    fn check_name(&self) -> Result<(), String> {
        let invalid = |detail: &str| {
            Err(format!("name: Invalid value: {:?}: provider name cannot {detail}", self.name))
        };
        match &*self.name {
            name if name.contains('/') => invalid("contain '/'"),
            name if name.contains(' ') => invalid("contain spaces"),
            name @ ("." | "..") => invalid(&format!("be '{name}'")),
            _ => Ok(()),
        }
    }

    fn check_match_images(&self) -> Result<(), String> {
        if self.match_images.is_empty() {
            return Err(
                "matchImages: Required value: at least 1 item in matchImages is required".into()
            );
        }

        for (index, image) in self.match_images.iter().enumerate() {
            check_pattern(image).map_err(|detail| {
                format!(
                    "matchImages[{index}]: Invalid value: {image:?}: match image is invalid: \
                     {detail}"
                )
            })?;
        }
        Ok(())
    }
}

/// Whether a pattern could be a URL without its scheme.
fn check_pattern(pattern: &str) -> Result<(), &'static str> {
    let (host, path) = pattern.split_at(pattern.find('/').unwrap_or(pattern.len()));
    // Do not mistake the colons of a bracketed IPv6 address for a port.
    let port = host.rsplit_once(':').filter(|(_, port)| !port.contains(']'));
    let port = port.map_or("", |(_, port)| port);
    let is_escape = |rest: &str| percent::leading_byte(rest).is_some();

    if pattern.contains(char::is_control) {
        Err("invalid control character in URL")
    } else if host.contains([' ', '%', '\\', '^', '`', '{', '|', '}']) {
        Err("invalid character in host name")
    } else if !port.bytes().all(|digit| digit.is_ascii_digit()) {
        Err("invalid port after host")
    } else if !path.split('%').skip(1).all(is_escape) {
        Err("invalid URL escape")
    } else {
        Ok(())
    }
}

impl TokenAttributes {
    fn check(&self) -> Result<(), String> {
        let required = &self.required_annotations;
        let optional = &self.optional_annotations;
        if self.audience.is_empty() {
            return Err(".serviceAccountTokenAudience: Required value".into());
        }
        if !self.require_service_account && !required.is_empty() {
            return Err(".requiredServiceAccountAnnotationKeys: Forbidden: requireServiceAccount \
                        cannot be false when requiredServiceAccountAnnotationKeys is set"
                .into());
        }

        for (field, keys) in [("required", required), ("optional", optional)] {
            let field = format!(".{field}ServiceAccountAnnotationKeys");
            let mut seen = BTreeSet::new();
            for key in keys {
                qualified_name(&key.to_lowercase())
                    .map_err(|error| format!("{field}: Invalid value: {key:?}: {error}"))?;
                if !seen.insert(key) {
                    return Err(format!("{field}: Duplicate value: {key:?}"));
                }
            }
        }

        match required.iter().find(|key| optional.contains(key)) {
            Some(key) => Err(format!(
                ": Invalid value: [{key:?}]: annotation keys cannot be both required and optional"
            )),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::borrow::ToOwned;

    use knarr_json_core::Value;

    use super::*;

    const PROVIDER: &str = "{name: own, matchImages: ['*.example.com'], defaultCacheDuration: 10m,
        apiVersion: credentialprovider.kubelet.k8s.io/v1, MORE}";
    const ATTRIBUTES: &str = "tokenAttributes: {serviceAccountTokenAudience: registry,
        cacheType: Token, requireServiceAccount: true, KEYS}";

    fn read(files: &[(String, Value)]) -> Result<Vec<CredentialProvider>, ConfigError> {
        let read = |(name, tree): &(String, Value)| Ok((name.clone(), super::read(tree)?));
        merge(files.iter().map(read).collect::<Result<_, ConfigError>>()?)
    }

    fn file(version: &str, providers: &str) -> (String, Value) {
        let text = format!(
            "kind: CredentialProviderConfig\napiVersion: kubelet.config.k8s.io/{version}\n\
             providers: {providers}"
        );
        ("a.yaml".to_owned(), serde_saphyr::from_str(&text).expect("YAML"))
    }

    #[test]
    fn providers_from_several_files_keep_their_order() {
        let first = PROVIDER.replace("MORE", "args: [--v=5], env: [{name: FOO, value: BAR}]");
        let second = PROVIDER.replace("own", "other").replace("MORE", "");
        let files = [file("v1", &format!("[{first}]")), file("v1beta1", &format!("[{second}]"))];

        let read = read(&files).expect("they are right");
        assert_eq!(
            read.iter().map(|provider| &*provider.name).collect::<Vec<_>>(),
            ["own", "other"]
        );
        assert_eq!(read[0].default_cache_duration, SignedDuration::from_mins(10));
        assert!(!format!("{read:?}").contains("BAR"), "a value is printed");
    }

    /// The cases of upstream's tests, with its messages where they are its own.
    #[test]
    fn invalid_provider_config_is_rejected_with_the_field_path() {
        let with = |more: &str| format!("[{}]", PROVIDER.replace("MORE", more));
        let replaced = |from: &str, to: &str| with("").replace(from, to);
        let token = |keys: &str| with(&ATTRIBUTES.replace("KEYS", keys));
        let name = "name: Invalid value:";

        for (providers, expected) in [
            ("[]".to_owned(), "providers: Required value: at least 1 item in plugins is required"),
            (with("unknownField: 1"), "unknown field `unknownField`"),
            (replaced("'*.example.com'", ""), "matchImages: Required value"),
            (
                replaced("*.example.com", "%invalid%"),
                "[0].matchImages[0]: Invalid value: \"%invalid%",
            ),
            (replaced("*.example.com", "a/%in"), "invalid URL escape"),
            (replaced("*.example.com", "a:b"), "invalid port"),
            (replaced("defaultCacheDuration: 10m,", ""), "missing field `defaultCacheDuration`"),
            (replaced("10m", "-1m0s"), "defaultCacheDuration: Invalid value"),
            (
                replaced("own", "foo/../bar"),
                &format!("{name} \"foo/../bar\": provider name cannot"),
            ),
            (replaced("own", "'..'"), &format!("{name} \"..\": provider name cannot be '..'")),
            (replaced("own", "foo bar"), "provider name cannot contain spaces"),
            (replaced("k8s.io/v1", "k8s.io/v1alpha0"), "apiVersion: Unsupported value"),
            (
                format!("[{0}, {0}]", PROVIDER.replace("MORE", "")),
                "a.yaml: providers[1].name: Duplicate value: \"own\"",
            ),
            (token("").replace("registry", "''"), "serviceAccountTokenAudience: Required value"),
            (token("").replace("cacheType: Token,", ""), "missing field `cacheType`"),
            (token("").replace("Token,", "Pod,"), "unknown variant `Pod`"),
            (
                token("").replace("k8s.io/v1", "k8s.io/v1beta1"),
                "tokenAttributes: Forbidden: tokenAttributes is only supported for",
            ),
            (
                token("requiredServiceAccountAnnotationKeys: [a]").replace("true", "false"),
                "requireServiceAccount cannot be false when",
            ),
            (
                token("optionalServiceAccountAnnotationKeys: [cantendwithadash-]"),
                "tokenAttributes.optionalServiceAccountAnnotationKeys: Invalid value",
            ),
            (
                token("requiredServiceAccountAnnotationKeys: [a/b, a/b]"),
                "requiredServiceAccountAnnotationKeys: Duplicate value: \"a/b\"",
            ),
            (
                token(
                    "requiredServiceAccountAnnotationKeys: [a, b], \
                     optionalServiceAccountAnnotationKeys: [b]",
                ),
                "tokenAttributes: Invalid value: [\"b\"]: annotation keys cannot be both",
            ),
        ] {
            let refused = read(&[file("v1", &providers)]).expect_err(&providers);
            assert!(refused.message.contains(expected), "{providers}: {refused}");
        }

        assert!(read(&[file("v1", &token("optionalServiceAccountAnnotationKeys: [A/B]"))]).is_ok());
        let old = read(&[file("v1beta1", &token(""))]).expect_err("v1beta1 has no such field");
        assert!(old.message.contains("unknown field `tokenAttributes`"), "{old}");
        let unknown = read(&[file("v2", &with(""))]).expect_err("there is no v2");
        assert!(unknown.message.contains("is not a CredentialProviderConfig"), "{unknown}");
    }
}
