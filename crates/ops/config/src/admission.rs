//! The `AdmissionConfiguration` (apiserver.config.k8s.io/v1) of `--admission-control-config-file`.

use std::path::Path;

use knarr_apiserver_core::PodSecurity;
use knarr_json_core::Value;
use knarr_process::fatal::Fatal;
use knarr_process::parse::yaml_file;
use knarr_yaml_core::Document;
use serde::Deserialize;

const KIND: &str = "AdmissionConfiguration";
const API_VERSIONS: [&str; 2] = ["apiserver.config.k8s.io/v1", "apiserver.k8s.io/v1alpha1"];
const POD_SECURITY: &str = "PodSecurity";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct AdmissionConfiguration {
    kind: String,
    api_version: String,
    #[serde(default)]
    plugins: Vec<AdmissionPluginConfiguration>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct AdmissionPluginConfiguration {
    name: String,
    /// Used if `configuration` is absent; relative to this file.
    #[serde(default)]
    path: String,
    configuration: Option<Value>,
}

/// The PodSecurity configuration; the defaults if there is no file or no entry for it.
pub(crate) fn pod_security(file: Option<&Path>) -> Result<PodSecurity, Fatal> {
    pod_security_with(file, &mut |file| yaml_file(file))
}

/// As [`pod_security`], with the function that reads each file.
pub(super) fn pod_security_with(
    file: Option<&Path>,
    yaml_file: &mut dyn FnMut(&Path) -> Result<Document, String>,
) -> Result<PodSecurity, Fatal> {
    let Some(file) = file else { return Ok(PodSecurity::default()) };
    let invalid = |error: String| {
        Fatal(format!("--admission-control-config-file {}: {error}", file.display()))
    };

    let document = yaml_file(file).map_err(invalid)?;
    let AdmissionConfiguration { kind, api_version, plugins } =
        document.decode().map_err(invalid)?;
    if kind != KIND || !API_VERSIONS.contains(&api_version.as_str()) {
        return Err(invalid(format!(
            "found {kind} in {api_version:?}, expected {KIND} in {:?}",
            API_VERSIONS[0]
        )));
    }

    let unsupported = plugins.iter().find(|plugin| plugin.name != POD_SECURITY);
    if let Some(AdmissionPluginConfiguration { name, .. }) = unsupported {
        return Err(invalid(format!(
            "plugin {name:?} takes no configuration; only {POD_SECURITY:?} does"
        )));
    }

    let Some(plugin) = plugins.into_iter().next() else { return Ok(PodSecurity::default()) };
    let plugin_file = file.parent().unwrap_or(file).join(&plugin.path);
    let decode = |document: Document| document.decode_with(|tree| PodSecurity::read(tree));

    // An inline configuration takes precedence over `path`.
    let inline =
        document.root.get("plugins").and_then(|list| list.items()?[0].get("configuration"));
    if plugin.configuration.is_some()
        && let Some(root) = inline
    {
        return decode(Document { root: root.clone(), duplicates: Vec::new() }).map_err(invalid);
    }
    if plugin.path.is_empty() {
        return Ok(PodSecurity::default());
    }

    let decoded = yaml_file(&plugin_file).and_then(decode);
    decoded.map_err(|error| invalid(format!("{}: {error}", plugin_file.display())))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a test fails by panicking
mod tests {
    use std::fs;

    use super::*;

    const HEAD: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: AdmissionConfiguration\n";
    const POD_SECURITY: &str = "apiVersion: pod-security.admission.config.k8s.io/v1
kind: PodSecurityConfiguration
defaults: {enforce: baseline}
exemptions: {namespaces: [kube-system]}
";

    fn with(plugins: &str) -> Result<PodSecurity, String> {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("pod-security.yaml"), POD_SECURITY).unwrap();
        let file = dir.path().join("admission.yaml");
        fs::write(&file, format!("{HEAD}plugins: {plugins}\n")).unwrap();
        pod_security(Some(&file)).map_err(|Fatal(why)| why)
    }

    #[test]
    fn plugin_configuration_is_read_inline_or_from_a_path() {
        let inside = POD_SECURITY.trim_end().replace('\n', ", ");
        let inside = format!("[{{name: PodSecurity, configuration: {{{inside}}}}}]");
        let parsed = with(&inside).unwrap();
        assert_eq!(parsed.exempt_namespaces, ["kube-system"]);
        assert_eq!(parsed.defaults.enforce.to_string(), "baseline:latest");
        assert_eq!(with("[{name: PodSecurity, path: pod-security.yaml}]"), Ok(parsed));
        assert_eq!(with("[]"), Ok(PodSecurity::default()));
    }

    #[test]
    fn admission_config_errors_show_the_line_and_suggest_a_field() {
        let errors = |fields: &str| {
            let head = POD_SECURITY.lines().take(2).collect::<Vec<_>>().join(", ");
            with(&format!("[{{name: PodSecurity, configuration: {{{head},\n{fields}}}}}]"))
                .unwrap_err()
        };

        let unknown = errors(" defaults: {enfroce: baseline},\n exemption: {}");
        for line in [
            "line 4, column 13: unknown field `enfroce`; did you mean `enforce`?",
            "line 5, column 2: unknown field `exemption`; did you mean `exemptions`?",
        ] {
            assert!(unknown.contains(line), "{unknown}");
        }

        let invalid = errors(" defaults: {warn: strict},\n exemptions: {namespaces: [A]}");
        for line in ["line 4, column 13: defaults.warn: ", "line 5, column 28: exemptions.name"] {
            assert!(invalid.contains(line), "{invalid}");
        }
    }

    #[test]
    fn unsupported_or_incomplete_plugin_configuration_is_rejected() {
        let refused = |plugins| with(plugins).unwrap_err();
        let other = refused("[{name: EventRateLimit, path: limits.yaml}]");
        assert!(other.contains("plugin \"EventRateLimit\" takes no configuration"), "{other}");
        let inside = refused("[{name: PodSecurity, configuration: {}}]");
        assert!(inside.contains("line 3, column 46: missing field `kind`"), "{inside}");
        let lost = refused("[{name: PodSecurity, path: lost.yaml}]");
        assert!(lost.contains("lost.yaml: No such file"), "{lost}");
    }
}
