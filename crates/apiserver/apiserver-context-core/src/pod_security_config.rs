//! `PodSecurityConfiguration` (pod-security.admission.config.k8s.io/v1): defaults for unlabelled
//! namespaces, and exemptions.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use knarr_json_core::{Value, json};
use serde::{Deserialize, Deserializer};

use crate::pod_security::{Level, LevelVersion, Policy, Version};

const KIND: &str = "PodSecurityConfiguration";
const API_VERSIONS: [&str; 3] = [
    "pod-security.admission.config.k8s.io/v1",
    "pod-security.admission.config.k8s.io/v1beta1",
    "pod-security.admission.config.k8s.io/v1alpha1",
];

/// `PodSecurityConfiguration` (pod-security.admission.config.k8s.io/v1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodSecurity {
    /// The policy of namespaces without labels.
    pub defaults: Policy,
    /// Whether `defaults.enforce` is set, even to `privileged`.
    pub has_default_level: bool,
    /// Users whose requests are not checked.
    pub exempt_usernames: Vec<String>,
    /// Namespaces that are not checked.
    pub exempt_namespaces: Vec<String>,
    /// Runtime classes whose Pods are not checked.
    pub exempt_runtime_classes: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Configuration {
    kind: String,
    api_version: String,
    #[serde(default)]
    defaults: Defaults,
    #[serde(default)]
    exemptions: Exemptions,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
struct Defaults {
    enforce: String,
    enforce_version: String,
    audit: String,
    audit_version: String,
    warn: String,
    warn_version: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct Exemptions {
    usernames: Vec<String>,
    namespaces: Vec<String>,
    runtime_classes: Vec<String>,
}

impl PodSecurity {
    /// Reads a `PodSecurityConfiguration`.
    ///
    /// # Errors
    /// The error of the deserializer, or a line for each invalid value that starts with its path.
    pub fn read<'de>(configuration: impl Deserializer<'de>) -> Result<Self, String> {
        let Configuration { kind, api_version, defaults, exemptions } =
            Configuration::deserialize(configuration).map_err(|error| error.to_string())?;
        if kind != KIND || !API_VERSIONS.contains(&api_version.as_str()) {
            return Err(format!(
                "kind: {kind} of {api_version:?} is not a {KIND} of {:?}",
                API_VERSIONS[0]
            ));
        }

        let has_default_level = !defaults.enforce.is_empty();
        let mut causes = Vec::new();
        let mut mode = |name: &str, level: &str, version: &str| LevelVersion {
            level: read(&mut causes, name, level, Level::parse),
            version: read(&mut causes, &format!("{name}-version"), version, Version::parse),
        };
        let defaults = Policy {
            enforce: mode("enforce", &defaults.enforce, &defaults.enforce_version),
            warn: mode("warn", &defaults.warn, &defaults.warn_version),
            audit: mode("audit", &defaults.audit, &defaults.audit_version),
        };

        let Exemptions { usernames, namespaces, runtime_classes } = &exemptions;
        causes.extend(validate_exemptions("namespaces", namespaces, names::dns1123_label));
        causes.extend(validate_exemptions(
            "runtimeClasses",
            runtime_classes,
            names::dns1123_subdomain,
        ));
        causes.extend(validate_exemptions("usernames", usernames, |name| match name {
            "" => Err("username must not be empty".into()),
            _ => Ok(()),
        }));

        if !causes.is_empty() {
            let causes = causes.iter().map(|cause| format!("{}: {}", cause.field, cause.message));
            return Err(causes.collect::<Vec<_>>().join("\n"));
        }

        Ok(Self {
            defaults,
            has_default_level,
            exempt_usernames: exemptions.usernames,
            exempt_namespaces: exemptions.namespaces,
            exempt_runtime_classes: exemptions.runtime_classes,
        })
    }

    /// The `PodSecurityConfiguration` that [`Self::read`] turns into this.
    pub fn to_configuration(&self) -> Value {
        let Policy { enforce, warn, audit } = self.defaults;
        let mut defaults = json!({});
        for (mode, policy) in [("enforce", enforce), ("warn", warn), ("audit", audit)] {
            let text = policy.to_string();
            let (level, version) = text.split_once(':').unwrap_or_default();
            defaults[mode] = level.into();
            defaults[&*format!("{mode}-version")] = version.into();
        }
        if !self.has_default_level {
            defaults["enforce"] = "".into();
        }

        json!({"apiVersion": API_VERSIONS[0], "kind": KIND, "defaults": defaults,
            "exemptions": {"usernames": self.exempt_usernames, "namespaces": self.exempt_namespaces,
                "runtimeClasses": self.exempt_runtime_classes}})
    }
}

/// Parses a level or version; an empty one is the default.
fn read<T: Default>(
    causes: &mut Vec<Cause>,
    name: &str,
    text: &str,
    parse: fn(&str) -> Result<T, &'static str>,
) -> T {
    if text.is_empty() {
        return T::default();
    }
    parse(text).unwrap_or_else(|why| {
        causes.push(Cause::invalid(format!("defaults.{name}"), &json!(text), why));
        T::default()
    })
}

fn validate_exemptions(
    list: &str,
    names: &[String],
    rule: fn(&str) -> names::Verdict,
) -> Vec<Cause> {
    let mut seen = BTreeSet::new();
    let causes = names.iter().enumerate().filter_map(|(index, name)| {
        let field = format!("exemptions.{list}[{index}]");
        match rule(name) {
            Err(problem) => Some(Cause::invalid(field, &json!(name), &problem)),
            Ok(()) if !seen.insert(name) => Some(Cause::duplicate(field, &json!(name))),
            Ok(()) => None,
        }
    });
    causes.collect()
}

#[cfg(test)]
mod tests {
    use knarr_json_core::Value;

    use super::*;

    fn with(part: &str, value: Value) -> Result<PodSecurity, String> {
        let mut configuration = json!({"kind": KIND, "apiVersion": API_VERSIONS[0]});
        configuration[part] = value;
        PodSecurity::read(&configuration)
    }

    #[test]
    fn pod_security_defaults_to_privileged_and_latest() {
        assert_eq!(with("defaults", json!({})), Ok(PodSecurity::default()));
        let read = with("defaults", json!({"enforce": "baseline", "enforce-version": "v1.30"}));
        let Policy { enforce, warn, .. } = read.unwrap().defaults;
        assert_eq!(
            [enforce.to_string(), warn.to_string()],
            ["baseline:v1.30", "privileged:latest"]
        );
    }

    #[test]
    fn explicit_privileged_default_differs_from_none_after_a_round_trip() {
        for (defaults, is_explicit) in
            [(json!({}), false), (json!({"enforce": "privileged"}), true)]
        {
            let published = with("defaults", defaults).unwrap().to_configuration();
            assert_eq!(PodSecurity::read(&published).unwrap().has_default_level, is_explicit);
        }
    }

    #[test]
    fn invalid_pod_security_configuration_names_the_field() {
        for (part, value, expected) in [
            (
                "defaults",
                json!({"enforce": "strict"}),
                "defaults.enforce: Invalid value: \"strict\": must be one of",
            ),
            (
                "defaults",
                json!({"warn-version": "1.30"}),
                "defaults.warn-version: Invalid value: \"1.30\": must be",
            ),
            ("defaults", json!({"enfroce": "baseline"}), "unknown field `enfroce`"),
            (
                "exemptions",
                json!({"namespaces": ["a", "A"]}),
                "exemptions.namespaces[1]: Invalid value: \"A\"",
            ),
            (
                "exemptions",
                json!({"usernames": ["u", "u"]}),
                "exemptions.usernames[1]: Duplicate value: \"u\"",
            ),
            (
                "exemptions",
                json!({"runtimeClasses": [""]}),
                "exemptions.runtimeClasses[0]: Invalid value",
            ),
            ("kind", json!("Pod"), "is not a PodSecurityConfiguration"),
        ] {
            let error = with(part, value).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
