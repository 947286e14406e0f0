//! The catalog of knarr's Prometheus metrics, a writer for the text format, and the z-pages.
//!
//! Only `catalog.rs` can construct a [`Metric`], and exporters take name, type, label names and
//! help from it. `docs/reference/metrics.md` is generated from the catalog, so it is complete.
#![no_std]

extern crate alloc;

mod buckets;
mod catalog;
mod feature_gates;
mod page;
pub mod zpages;

pub use catalog::*;
pub use feature_gates::feature_gates_page;
pub use page::Page;

/// A Prometheus metric type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A value that only increases while the process runs.
    Counter,
    /// A value that can rise and fall.
    Gauge,
    /// Cumulative buckets with a sum and a count.
    Histogram,
}

impl Kind {
    /// The name in a `TYPE` line.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

/// The declaration of a metric.
#[derive(Debug)]
#[non_exhaustive]
pub struct Metric {
    /// The name of its samples, including a counter's `_total`.
    pub name: &'static str,
    /// Its type.
    pub kind: Kind,
    /// Label names, in the order in which exporters pass the values.
    pub labels: &'static [&'static str],
    /// The upper bounds of a recorded histogram, without `+Inf`.
    pub buckets: &'static [f64],
    /// One line of help.
    pub help: &'static str,
}

/// Metrics that are served together: a section of the reference.
#[derive(Debug)]
pub struct Section {
    /// The module that declares them.
    pub module: &'static str,
    /// The component's name.
    pub title: &'static str,
    /// Where and when they are served, in Markdown.
    pub endpoint: &'static str,
    /// The metrics.
    pub metrics: &'static [&'static Metric],
}
