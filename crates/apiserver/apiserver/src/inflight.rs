//! Gauges of the requests in progress, which count while a guard exists.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Instant;

use knarr_api_core::Catalog;
use knarr_apiserver_core::{Method, WatchSpec};
use knarr_metrics::{Page, apiserver};
use knarr_os::sync::lock;

static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);
static READ_ONLY: Mutex<Watermark> = Mutex::new(Watermark::ZERO);
static MUTATING: Mutex<Watermark> = Mutex::new(Watermark::ZERO);
/// By group, version, resource and scope. Each open watch holds a reference to its entry.
static WATCHES: Mutex<BTreeMap<[String; 4], Arc<()>>> = Mutex::new(BTreeMap::new());

/// A count, with its peaks in the current second and in the one before.
struct Watermark {
    count: u32,
    second: u64,
    peak: u32,
    last_peak: u32,
}

impl Watermark {
    const ZERO: Self = Self { count: 0, second: 0, peak: 0, last_peak: 0 };

    /// Changes the count, and returns the peak of the last whole second.
    fn add(&mut self, change: i32, second: u64) -> u32 {
        if second > self.second {
            self.last_peak = if second == self.second + 1 { self.peak } else { self.count };
            self.peak = self.count;
            self.second = second;
        }

        self.count = self.count.saturating_add_signed(change);
        self.peak = self.peak.max(self.count);
        self.last_peak
    }
}

fn add(watermark: &Mutex<Watermark>, change: i32) -> u32 {
    let second = STARTED.elapsed().as_secs();
    lock(watermark).add(change, second)
}

/// Counts a request as executing.
pub(crate) struct Executing(&'static Mutex<Watermark>);

impl Executing {
    pub(crate) fn begin(method: Method) -> Self {
        let is_read = matches!(method, Method::Get | Method::Head);
        let watermark = if is_read { &READ_ONLY } else { &MUTATING };
        add(watermark, 1);
        Self(watermark)
    }
}

impl Drop for Executing {
    fn drop(&mut self) {
        add(self.0, -1);
    }
}

/// Counts a watch as open.
pub(crate) struct LongRunning {
    _reference: Arc<()>,
}

impl LongRunning {
    pub(crate) fn begin(spec: &WatchSpec) -> Self {
        let kind = spec.kind();
        let labels = [&*kind.group, &*kind.version, &*kind.plural, spec.scope()].map(str::to_owned);

        let mut watches = lock(&WATCHES);
        // Without this, the entries of deleted CRDs would pile up.
        if !watches.contains_key(&labels) {
            watches.retain(|_, entry| Arc::strong_count(entry) > 1);
        }
        Self { _reference: watches.entry(labels).or_default().clone() }
    }
}

pub(crate) fn write_metrics(catalog: &Catalog, page: &mut Page) {
    for (kind, watermark) in [("mutating", &MUTATING), ("readOnly", &READ_ONLY)] {
        page.sample(apiserver::apiserver_current_inflight_requests, &[kind], add(watermark, 0));
    }

    for (labels, entry) in lock(&WATCHES).iter() {
        let [group, version, resource, scope] = labels.each_ref().map(String::as_str);
        if catalog.resource(group, version, resource).is_some() {
            let labels = ["apiserver", "WATCH", group, version, resource, "", scope];
            let open = Arc::strong_count(entry) - 1;
            page.sample(apiserver::apiserver_longrunning_requests, &labels, open);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watermark_is_the_peak_of_the_last_second() {
        let mut watermark = Watermark::ZERO;
        watermark.add(3, 0);
        watermark.add(-2, 0);
        assert_eq!(watermark.add(4, 1), 3);

        watermark.add(-4, 1);
        assert_eq!(watermark.add(0, 3), 1);
    }
}
