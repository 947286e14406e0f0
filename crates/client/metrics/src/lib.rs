//! Records the metrics of the catalog for the whole process, and renders `/metrics` pages.
//!
//! Label values must come from a bounded set, never from a request's text.

mod process_stats;
mod recorder;
mod remote;

use std::sync::{PoisonError, RwLock, RwLockReadGuard};

use knarr_api_core::KubernetesVersion;
use knarr_metrics_core::zpages::{Component, Process, ZPage};
pub use knarr_metrics_core::*;
pub use process_stats::{open_files, process_page};
pub use recorder::{Family, add, count, observe, recorded, remove, retain, set};
pub use remote::{Scrape, of_data_plane, set_data_plane};

/// The `Content-Type` of a page.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The `/metrics` page of a Kubernetes component: the values `measured` for this scrape, the
/// recorded values of `metrics`, and the metrics that every component has.
#[must_use]
pub fn component_page(measured: String, metrics: &[&'static Metric]) -> String {
    let gates = process().as_ref().map(|process| feature_gates_page(process.features));
    let common = recorded(component::ALL) + &gates.unwrap_or_default();
    measured + &recorded(metrics) + &common + &process_page()
}

/// Records the result of a request to a health endpoint, such as `/readyz`.
pub fn health_checked(path: &str, is_healthy: bool) {
    let first = path.split('/').find(|segment| !segment.is_empty());
    let Some(kind @ ("healthz" | "livez" | "readyz")) = first else { return };
    set(slis::kubernetes_healthcheck, &["ping", kind], is_healthy.into());
    let status = if is_healthy { "success" } else { "error" };
    count(slis::kubernetes_healthchecks_total, &["ping", kind, status]);
}

/// The `/metrics/slis` page.
#[must_use]
pub fn slis_page() -> String {
    recorded(slis::ALL) + &process_page()
}

static PROCESS: RwLock<Option<Process>> = RwLock::new(None);

fn process() -> RwLockReadGuard<'static, Option<Process>> {
    PROCESS.read().unwrap_or_else(PoisonError::into_inner)
}

/// Enables the z-pages of this process. Only the first call counts.
pub fn set_process(process: Process) {
    PROCESS.write().unwrap_or_else(PoisonError::into_inner).get_or_insert(process);
}

/// Sets the version of the z-pages and the feature gates' metric, which is known only later.
pub fn set_version(version: KubernetesVersion) {
    if let Some(process) = PROCESS.write().unwrap_or_else(PoisonError::into_inner).as_mut() {
        process.features = process.features.at(version);
    }
}

/// A component's `/statusz` or `/flagz`; `None` for other paths, and for a disabled page.
#[must_use]
pub fn zpage(component: Component, path: &str, accept: &str) -> Option<ZPage> {
    process().as_ref()?.page(component, path, accept, knarr_os::clock::now())
}
