//! Generates `docs/reference/metrics.md`, and checks that the catalog is what the code exports.

use std::fs;
use std::path::{Path, PathBuf};

use knarr_metrics_core::{Metric, SECTIONS, Section};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

fn row(metric: &Metric) -> String {
    let labels: Vec<String> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
    let Metric { name, kind, help, .. } = metric;
    format!("| `{name}` | {} | {} | {help} |\n", kind.as_str(), labels.join(", "))
}

fn reference() -> String {
    let mut out = "# Metrics reference\n\n\
         <!-- Generated from crates/client/metrics-core/src/catalog.rs. Do not edit. -->\n\n\
         Every Prometheus metric that knarr exports, by endpoint. A metric with labels has no \
         samples until there is something to measure. [Monitoring](../operate/monitoring.md) \
         explains how to scrape the endpoints.\n"
        .to_owned();
    for Section { title, endpoint, metrics, .. } in SECTIONS {
        out += &format!("\n## {title}\n\n{endpoint}\n\n");
        out += "| Metric | Type | Labels | Description |\n| --- | --- | --- | --- |\n";
        out.extend(metrics.iter().map(|metric| row(metric)));
    }
    out
}

/// The Rust files of the product, each with its text up to the unit tests.
fn sources() -> Vec<(PathBuf, String)> {
    let mut pending = ["app", "crates"].map(|dir| root().join(dir)).to_vec();
    let mut sources = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() && !path.ends_with("tests") {
            pending.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            let code = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap().to_owned();
            sources.push((path, code));
        }
    }
    sources
}

#[test]
fn metrics_reference_is_up_to_date() {
    let file = root().join("docs/reference/metrics.md");
    let text = reference();
    if std::env::var("KNARR_BLESS").is_ok_and(|value| value == "1") {
        return fs::write(file, text).unwrap();
    }
    let is_current = fs::read_to_string(file).is_ok_and(|old| old == text);
    assert!(is_current, "docs/reference/metrics.md is out of date: run with KNARR_BLESS=1");
}

#[test]
fn every_declared_metric_is_exported() {
    let exports = |code: &str| code.contains("knarr_metrics") || code.contains("Page::default()");
    let exporters = sources().into_iter().filter(|(_, code)| exports(code));
    let code: String = exporters.map(|(_, code)| code).collect();
    let paths: Vec<&str> =
        code.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':').collect();
    for section in SECTIONS {
        for metric in section.metrics {
            let path = format!("{}::{}", section.module, metric.name);
            let is_used = paths.iter().any(|it| it.trim_start_matches("knarr_metrics::") == path);
            assert!(is_used, "{path} is unused: remove it from the catalog");
        }
    }
}

#[test]
fn no_metric_bypasses_the_catalog() {
    for (path, code) in sources() {
        let format_modules =
            ["crates/client/metrics-core/src/page.rs", "crates/client/metrics/src/remote.rs"];
        let is_allowed =
            format_modules.iter().any(|it| path.ends_with(it)) || !code.contains("# TYPE");
        assert!(is_allowed, "{}: declare the metric in crates/client/metrics-core", path.display());
    }
}
