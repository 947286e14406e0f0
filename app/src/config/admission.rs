//! The `AdmissionConfiguration` (apiserver.config.k8s.io/v1) of `--admission-control-config-file`.

use std::path::Path;

use knarr_apiserver_core::PodSecurity;
use serde::Deserialize;
use serde_json::Value;

use crate::base::fatal::Fatal;
use crate::base::parse::yaml_file;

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
    let Some(file) = file else { return Ok(PodSecurity::default()) };
    let bad =
        |why: String| Fatal(format!("--admission-control-config-file {}: {why}", file.display()));
    let document = yaml_file(file).map_err(bad)?;
    let AdmissionConfiguration { kind, api_version, plugins } = document.decode().map_err(bad)?;
    if kind != KIND || !API_VERSIONS.contains(&api_version.as_str()) {
        return Err(bad(format!(
            "found {kind} in {api_version:?}, expected {KIND} in {:?}",
            API_VERSIONS[0]
        )));
    }
    let other = plugins.iter().find(|plugin| plugin.name != POD_SECURITY);
    if let Some(AdmissionPluginConfiguration { name, .. }) = other {
        return Err(bad(format!(
            "plugin {name:?} takes no configuration; only {POD_SECURITY:?} does"
        )));
    }
    let Some(plugin) = plugins.into_iter().next() else { return Ok(PodSecurity::default()) };
    let beside = file.parent().unwrap_or(file).join(&plugin.path);
    let Some(configuration) = plugin.configuration else {
        if plugin.path.is_empty() {
            return Ok(PodSecurity::default());
        }
        let read = yaml_file(&beside).and_then(|document| {
            PodSecurity::read(&document.root.to_json()?).map_err(|why| document.root.locate(&why))
        });
        return read.map_err(|why| bad(format!("{}: {why}", beside.display())));
    };
    let at = |why| document.root.locate(&format!("plugins[0].configuration: {why}"));
    PodSecurity::read(&configuration).map_err(|why| bad(at(why)))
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
    fn a_plugin_is_parsed_here_or_in_a_file_beside() {
        let inside = POD_SECURITY.trim_end().replace('\n', ", ");
        let inside = format!("[{{name: PodSecurity, configuration: {{{inside}}}}}]");
        let parsed = with(&inside).unwrap();
        assert_eq!(parsed.exempt_namespaces, ["kube-system"]);
        assert_eq!(parsed.defaults.enforce.to_string(), "baseline:latest");
        assert_eq!(with("[{name: PodSecurity, path: pod-security.yaml}]"), Ok(parsed));
        assert_eq!(with("[]"), Ok(PodSecurity::default()));
    }

    #[test]
    fn what_nobody_reads_is_refused() {
        let refused = |plugins| with(plugins).unwrap_err();
        let other = refused("[{name: EventRateLimit, path: limits.yaml}]");
        assert!(other.contains("plugin \"EventRateLimit\" takes no configuration"), "{other}");
        let inside = refused("[{name: PodSecurity, configuration: {}}]");
        assert!(inside.contains("line 3, column 31: plugins[0].configuration: "), "{inside}");
        let lost = refused("[{name: PodSecurity, path: lost.yaml}]");
        assert!(lost.contains("lost.yaml: No such file"), "{lost}");
    }
}
