//! The meaning of a HelmChart's and a HelmChartConfig's spec, as in k3s's helm-controller.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use knarr_json_core::Value;

use crate::fields::{items, text};

/// A Job's name has at most 63 characters, of which `helm-install-` takes 13.
const MAX_NAME: usize = 50;

/// Why a HelmChart is not installed, whatever its namespace; empty if it is.
pub fn chart_problems(chart: &Value) -> Vec<String> {
    let spec = |field| chart["spec"][field].as_str().unwrap_or_default();
    let has_archive = !spec("chartContent").is_empty();

    let problems = [
        (
            spec("chart").is_empty() && !has_archive,
            "it has neither spec.chart nor spec.chartContent",
        ),
        (archive(&chart["spec"]).is_none() && has_archive, "spec.chartContent is not base64"),
        (
            spec("chart").contains("%{KUBERNETES_API}%") && !has_archive,
            "its archive is one of k3s's static files, which knarr does not serve; for a chart of \
             your own, put the archive into spec.chartContent",
        ),
        (!["", "v3"].contains(&spec("helmVersion")), "spec.helmVersion must be v3"),
        (text(chart, "/metadata/name").len() > MAX_NAME, "its name has over 50 characters"),
    ];
    problems.into_iter().filter(|(applies, _)| *applies).map(|(_, why)| why.into()).collect()
}

/// The bytes of `chartContent`, which may be wrapped in lines.
pub(super) fn archive(spec: &Value) -> Option<Vec<u8>> {
    let encoded: String = text(spec, "/chartContent").split_whitespace().collect();
    STANDARD.decode(encoded).ok().filter(|bytes| !bytes.is_empty())
}

/// The Secrets in `valuesSecrets` whose changes cause an upgrade.
pub(super) fn secret_names(values_secrets: &Value) -> impl Iterator<Item = &str> {
    let watched = items(values_secrets, "").filter(|secret| secret["ignoreUpdates"] != true);
    watched.map(|secret| text(secret, "/name"))
}

/// A values file.
pub(super) enum Values<'a> {
    Text(String),
    /// An entry of `valuesSecrets`, and one of its keys.
    Secret(&'a Value, &'a Value),
}

/// The specs of a HelmChart and its HelmChartConfig.
pub(super) struct Inputs<'a> {
    pub(super) chart: &'a Value,
    /// Null without a HelmChartConfig.
    pub(super) config: Value,
}

impl<'a> Inputs<'a> {
    pub(super) fn new(chart: &'a Value, config: Value) -> Self {
        Self { chart: &chart["spec"], config }
    }

    pub(super) fn text(&self, field: &str) -> &str {
        self.chart[field].as_str().unwrap_or_default()
    }

    /// A field that the HelmChartConfig can override.
    pub(super) fn merged(&self, field: &str) -> &Value {
        self.config.get(field).unwrap_or(&self.chart[field])
    }

    /// The values files. Later ones take precedence.
    pub(super) fn values(&self) -> Vec<Values<'_>> {
        let mut files = Vec::new();
        for spec in [self.chart, &self.config] {
            let content = Some(text(spec, "/valuesContent")).filter(|value| !value.is_empty());
            let structured =
                spec.get("values").filter(|value| value.is_object()).map(Value::to_string);
            files.extend(content.map(String::from).into_iter().chain(structured).map(Values::Text));
            for secret in items(spec, "/valuesSecrets") {
                files.extend(items(secret, "/keys").map(|key| Values::Secret(secret, key)));
            }
        }
        files
    }

    /// The flags of `helm upgrade` that the specs ask for, other than the values files.
    pub(super) fn flags(&self) -> Vec<String> {
        let switches = [
            ("createNamespace", "--create-namespace"),
            ("takeOwnership", "--take-ownership"),
            ("plainHTTP", "--plain-http"),
        ];
        let switches = switches.into_iter().filter(|(field, _)| self.chart[field] == true);
        let mut flags: Vec<String> = switches.map(|(_, flag)| flag.into()).collect();

        // Only Helm 4 has these two, so they are passed only if they differ from its defaults.
        let server_side = self.merged("serverSide").as_str().filter(|mode| *mode != "auto");
        flags.extend(server_side.map(|mode| format!("--server-side={mode}")));
        if self.merged("forceConflicts") == true && server_side != Some("false") {
            if server_side.is_none() {
                flags.push("--server-side=true".into());
            }
            flags.push("--force-conflicts".into());
        }

        let values = self.chart["set"].as_object().into_iter().flatten();
        flags.extend(values.map(|(key, value)| set_flag(key, value)));
        flags
    }
}

/// Numbers, booleans and null keep their type. Other values are strings, with escaped commas.
fn set_flag(key: &str, value: &Value) -> String {
    let Some(value) = value.as_str() else { return format!("--set={key}={value}") };
    if ["true", "false", "null"].contains(&value.to_ascii_lowercase().as_str()) {
        return format!("--set={key}={value}");
    }

    let mut escaped = String::new();
    let mut is_escaped = false;
    for letter in value.chars() {
        if letter == ',' && !is_escaped {
            escaped.push('\\');
        }
        is_escaped = letter == '\\' && !is_escaped;
        escaped.push(letter);
    }
    "--set-string=".to_string() + key + "=" + &escaped
}

#[cfg(test)]
mod tests {
    use knarr_json_core::json;

    use super::*;

    /// The rules are those of helm-controller's `typedVal` and `escapeComma`.
    #[test]
    fn set_values_are_typed_and_escaped_as_in_k3s() {
        for (value, expected) in [
            (json!(1), "--set=a=1"),
            (json!("false"), "--set=a=false"),
            (json!("NuLL"), "--set=a=NuLL"),
            (json!("1"), "--set-string=a=1"),
            (json!("x,y"), "--set-string=a=x\\,y"),
            (json!("x\\,y\\\\,z"), "--set-string=a=x\\,y\\\\\\,z"),
        ] {
            assert_eq!(set_flag("a", &value), expected);
        }
    }
}
