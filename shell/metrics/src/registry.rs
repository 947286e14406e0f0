//! Encodes the values of `prometheus-client` as upstream's Go client does.

use knarr_metrics_core::{Kind, Metric};
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::registry;

/// A registry that accepts only metrics from the catalog.
#[derive(Default)]
pub struct Registry(Vec<(&'static Metric, registry::Registry)>);

impl Registry {
    /// Registers the value of a metric.
    pub fn add(&mut self, metric: &'static Metric, value: impl registry::Metric) {
        debug_assert_eq!(value.metric_type().as_str(), metric.kind.as_str(), "{}", metric.name);
        let mut registry = registry::Registry::default();
        // The library appends a period.
        registry.register(metric.name, metric.help.trim_end_matches('.'), value);
        self.0.push((metric, registry));
    }

    /// The text format, version 0.0.4.
    #[must_use]
    pub fn text(&self) -> String {
        self.0.iter().map(|(metric, registry)| encode(metric, registry)).collect()
    }
}

fn encode(metric: &Metric, registry: &registry::Registry) -> String {
    let mut text = String::new();
    encode_registry(&mut text, registry).expect("writing to a string");
    if metric.labels.is_empty() {
        text = text.replace("{} ", " ");
    }
    // The library writes OpenMetrics: `_total` after a counter's name, and `le="1.0"` for `le="1"`.
    match metric.kind {
        Kind::Counter => text.replace(&format!("{}_total", metric.name), metric.name),
        Kind::Histogram => {
            metric.buckets.iter().filter(|bound| bound.fract() == 0.0).fold(text, |text, bound| {
                text.replace(&format!("le=\"{bound}.0\""), &format!("le=\"{bound}\""))
            })
        }
        Kind::Gauge => text,
    }
}
