//! `explain`, `top` and `version`, where kubectl 1.36 cannot serve as the reference.

use knarr_json_core::{Value, json};
use knarr_kubeconfig_core::MemoryHost;
use knarr_kubectl_core::Result;
use knarr_kubectl_core::cli::Table;
use knarr_kubectl_core::report::explain::{Depth, explain};
use knarr_kubectl_core::report::{cluster, top};
use knarr_kubectl_core::resource::{ApiResource, Mapper};

use crate::command_line::invocation;

/// The names of the fields that `explain` lists for a kind with the field `a.b.c`.
fn explained_fields(line: &str) -> Result<String> {
    let table = Table::new(&MemoryHost::default());
    let args: Vec<&str> = line.split(' ').collect();
    let depth = Depth::from_flags(&invocation(&table, &args))?;

    let b = json!({"properties": {"c": {"type": "string"}}});
    let kite = json!({
        "x-kubernetes-group-version-kind": [{"group": "", "version": "v1", "kind": "Kite"}],
        "properties": {"a": {"properties": {"b": b}}},
    });
    let document = json!({"components": {"schemas": {"Kite": kite}}});
    let resource =
        ApiResource { version: "v1".into(), kind: "Kite".into(), ..ApiResource::default() };

    let text = explain(&document, &resource, &[], depth)?;
    Ok(text.lines().filter_map(|line| line.split_once('\t')).map(|it| it.0.trim()).collect())
}

#[test]
fn max_depth_limits_the_levels_of_a_recursive_explanation() {
    for (line, expected) in [
        ("explain kite", Ok("a")),
        ("explain kite -R", Ok("abc")),
        ("explain kite -R --max-depth 0", Ok("abc")),
        ("explain kite -R --max-depth 1", Ok("a")),
        ("explain kite -R --max-depth 2", Ok("ab")),
        ("explain kite --max-depth 1", Err("--max-depth requires --recursive")),
        ("explain kite -R --max-depth -1", Err("--max-depth must be non-negative")),
    ] {
        let fields = explained_fields(line).map_err(|error| error.text());
        assert_eq!(fields.as_deref().map_err(String::as_str), expected, "{line}");
    }
}

#[test]
fn top_uses_the_first_supported_version_of_the_metrics_api() {
    for (served, expected) in [
        ("v1 v1beta1", Some("v1")),
        ("v1beta1 v1", Some("v1beta1")),
        ("v2 v1beta1", Some("v1beta1")),
        ("v1alpha1", None),
    ] {
        let mut mapper = Mapper::default();
        for version in served.split(' ') {
            let group_version = format!("metrics.k8s.io/{version}");
            let pods = json!({"name": "pods", "kind": "PodMetrics"});
            mapper.add_list(&json!({"groupVersion": group_version, "resources": [pods]}));
        }

        let resource = top::metrics_resource(&mapper, "PodMetrics").ok();
        assert_eq!(resource.map(|it| it.version.as_str()), expected, "{served}");
    }
}

#[test]
fn only_names_and_namespaces_are_selected_by_the_metrics_api() {
    assert!(top::is_metrics_selector(""));
    assert!(top::is_metrics_selector("metadata.name=a,metadata.namespace!=b"));
    assert!(!top::is_metrics_selector("metadata.name=a,spec.nodeName=b"));
}

#[test]
fn pod_metrics_are_matched_by_namespace_and_name() {
    let pod = |namespace: &str, name: &str| -> Value {
        json!({"metadata": {"namespace": namespace, "name": name}})
    };
    let mut metrics = vec![pod("a", "web"), pod("b", "web"), pod("b", "db")];

    top::retain_pods(&mut metrics, &[pod("b", "web")]);

    assert_eq!(metrics, [pod("b", "web")]);
}

#[test]
fn version_warns_only_beyond_one_minor_version() {
    for (version, warns) in [("v1.34.3", true), ("v1.36.2", false), ("v1.37.0+knarr1.0.0", false)] {
        let warning = cluster::skew_warning("v1.36.2+knarr1.0.0", &json!({"gitVersion": version}));
        assert_eq!(warning.is_some(), warns, "{version}");
    }
}
