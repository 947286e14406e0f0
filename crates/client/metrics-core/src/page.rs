//! The Prometheus text format, version 0.0.4.

use alloc::format;
use alloc::string::String;
use core::fmt::{Display, Write};

use crate::{Kind, Metric};

/// Smaller bucket bounds have an exponent: `le="1e-8"`.
const MIN_DECIMAL_BOUND: f64 = 1e-6;

/// The body of a metrics response. A metric without samples is omitted.
///
/// The samples of one metric must be added consecutively.
#[derive(Debug, Default)]
pub struct Page {
    text: String,
    /// The metric whose header was written last.
    current: &'static str,
}

impl Page {
    /// Adds a counter or gauge sample, with a value for each of the metric's labels.
    pub fn sample(&mut self, metric: &Metric, labels: &[&str], value: impl Display) {
        debug_assert_ne!(metric.kind, Kind::Histogram, "{}", metric.name);
        self.line(metric, "", labels, None, &value);
    }

    /// Adds a histogram. `buckets` are upper bounds with cumulative counts, without `+Inf`.
    pub fn histogram(
        &mut self,
        metric: &Metric,
        labels: &[&str],
        buckets: impl IntoIterator<Item = (f64, u64)>,
        totals: impl FnOnce() -> (f64, u64),
    ) {
        debug_assert_eq!(metric.kind, Kind::Histogram, "{}", metric.name);
        for (bound, count) in buckets {
            let bound = match bound > 0.0 && bound < MIN_DECIMAL_BOUND {
                true => format!("{bound:e}"),
                false => format!("{bound}"),
            };
            self.line(metric, "_bucket", labels, Some(&bound), &count);
        }

        // Read after the buckets, so that concurrent observations cannot make one exceed `+Inf`.
        let (sum, count) = totals();
        self.line(metric, "_bucket", labels, Some("+Inf"), &count);
        self.line(metric, "_sum", labels, None, &sum);
        self.line(metric, "_count", labels, None, &count);
    }

    /// The finished text.
    #[must_use]
    pub fn into_text(self) -> String {
        self.text
    }

    fn line(
        &mut self,
        metric: &Metric,
        suffix: &str,
        labels: &[&str],
        bound: Option<&str>,
        value: &dyn Display,
    ) {
        let Metric { name, kind, help, .. } = metric;
        debug_assert_eq!(metric.labels.len(), labels.len(), "labels of {name}");

        // Writing to a string cannot fail.
        if self.current != *name {
            self.current = metric.name;
            let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {}", kind.as_str());
        }

        let _ = write!(self.text, "{name}{suffix}");
        let pairs = metric.labels.iter().copied().zip(labels.iter().copied());
        let mut separator = '{';
        for (label, value) in pairs.chain(bound.map(|bound| ("le", bound))) {
            let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let _ = write!(self.text, "{separator}{label}=\"{value}\"");
            separator = ',';
        }
        let has_labels = separator == ',';
        if has_labels {
            self.text.push('}');
        }
        let _ = writeln!(self.text, " {value}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_has_one_header_and_escaped_labels() {
        let plain =
            Metric { name: "a_total", kind: Kind::Counter, labels: &[], buckets: &[], help: "A." };
        let labelled =
            Metric { name: "b", kind: Kind::Gauge, labels: &["x", "y"], buckets: &[], help: "B." };

        let mut page = Page::default();
        page.sample(&plain, &[], 1);
        page.sample(&labelled, &["1", ""], 2.0);
        page.sample(&labelled, &["\"\\", "\n"], 0.5);

        let expected = r#"# HELP a_total A.
# TYPE a_total counter
a_total 1
# HELP b B.
# TYPE b gauge
b{x="1",y=""} 2
b{x="\"\\",y="\n"} 0.5
"#;
        assert_eq!(page.into_text(), expected);
    }

    #[test]
    fn histogram_ends_with_inf_bucket_sum_and_count() {
        let metric =
            Metric { name: "h", kind: Kind::Histogram, labels: &["x"], buckets: &[], help: "H." };
        let mut page = Page::default();
        let buckets = [(0.002, 1)];
        page.histogram(&metric, &["1"], buckets, || (1.5, 3));

        let expected = r#"# HELP h H.
# TYPE h histogram
h_bucket{x="1",le="0.002"} 1
h_bucket{x="1",le="+Inf"} 3
h_sum{x="1"} 1.5
h_count{x="1"} 3
"#;
        assert_eq!(page.into_text(), expected);
    }
}
