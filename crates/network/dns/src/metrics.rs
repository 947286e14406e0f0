//! Query metrics under CoreDNS's names.
//!
//! They bypass the process's recorder, which hashes labels on each call: here a batch of queries
//! takes one lock.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use knarr_dns_core::Query;
use knarr_metrics::{Metric, Page, data_plane};
use knarr_os::sync::lock;

/// The zone of the server block in a cluster's usual Corefile.
const ZONE: &str = ".";
/// The query types that have their own label value.
const TYPES: [(u16, &str); 11] = [
    (1, "A"),
    (2, "NS"),
    (5, "CNAME"),
    (6, "SOA"),
    (12, "PTR"),
    (15, "MX"),
    (16, "TXT"),
    (28, "AAAA"),
    (33, "SRV"),
    (65, "HTTPS"),
    (255, "ANY"),
];
const RCODES: [&str; 6] = ["NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED"];
const DURATION: &Metric = data_plane::coredns_dns_request_duration_seconds;
const REQUEST_SIZE: &Metric = data_plane::coredns_dns_request_size_bytes;
const RESPONSE_SIZE: &Metric = data_plane::coredns_dns_response_size_bytes;

static TOTALS: LazyLock<Mutex<Totals>> = LazyLock::new(Mutex::default);

type Label = &'static str;

/// An answered query.
pub(crate) struct Sample {
    family: Label,
    kind: Label,
    rcode: Label,
    request_bytes: usize,
    response_bytes: usize,
}

impl Sample {
    pub(crate) fn new(query: &Query, request_bytes: usize, client: IpAddr, reply: &[u8]) -> Self {
        let kind = TYPES.iter().find(|(number, _)| *number == query.kind);
        Self {
            family: if client.to_canonical().is_ipv4() { "1" } else { "2" },
            kind: kind.map_or("other", |(_, name)| *name),
            rcode: RCODES.get(usize::from(reply[3] & 15)).copied().unwrap_or("other"),
            request_bytes,
            response_bytes: reply.len(),
        }
    }
}

#[derive(Default)]
struct Histogram {
    /// Cumulative counts, with room for the metric that has the most buckets.
    buckets: [u64; DURATION.buckets.len()],
    sum: f64,
    count: u64,
}

impl Histogram {
    fn observe(&mut self, metric: &Metric, value: f64) {
        self.sum += value;
        self.count += 1;
        for (count, bound) in self.buckets.iter_mut().zip(metric.buckets) {
            *count += u64::from(value <= *bound);
        }
    }

    fn write(&self, page: &mut Page, metric: &Metric, labels: &[&str]) {
        let buckets = metric.buckets.iter().copied().zip(self.buckets);
        page.histogram(metric, labels, buckets, || (self.sum, self.count));
    }
}

#[derive(Default)]
struct Totals {
    /// By protocol, family and type.
    requests: BTreeMap<[Label; 3], u64>,
    /// By response code.
    responses: BTreeMap<Label, u64>,
    /// By protocol.
    request_sizes: BTreeMap<Label, Histogram>,
    response_sizes: BTreeMap<Label, Histogram>,
    durations: Histogram,
}

impl Totals {
    fn add(&mut self, protocol: Label, samples: &[Sample], elapsed: Duration) {
        let request_sizes = self.request_sizes.entry(protocol).or_default();
        let response_sizes = self.response_sizes.entry(protocol).or_default();

        for sample in samples {
            *self.requests.entry([protocol, sample.family, sample.kind]).or_default() += 1;
            *self.responses.entry(sample.rcode).or_default() += 1;
            request_sizes.observe(REQUEST_SIZE, sample.request_bytes as f64);
            response_sizes.observe(RESPONSE_SIZE, sample.response_bytes as f64);
            self.durations.observe(DURATION, elapsed.as_secs_f64());
        }
    }

    fn page(&self) -> String {
        let mut page = Page::default();
        for (&[protocol, family, kind], count) in &self.requests {
            let labels = [ZONE, protocol, family, kind];
            page.sample(data_plane::coredns_dns_requests_total, &labels, count);
        }
        for (&rcode, count) in &self.responses {
            page.sample(data_plane::coredns_dns_responses_total, &[ZONE, rcode], count);
        }

        for (&protocol, sizes) in &self.request_sizes {
            sizes.write(&mut page, REQUEST_SIZE, &[ZONE, protocol]);
        }
        for (&protocol, sizes) in &self.response_sizes {
            sizes.write(&mut page, RESPONSE_SIZE, &[ZONE, protocol]);
        }
        if self.durations.count > 0 {
            self.durations.write(&mut page, DURATION, &[ZONE]);
        }
        page.into_text()
    }
}

/// Records queries that were answered together.
pub(crate) fn record(protocol: Label, samples: &[Sample], elapsed: Duration) {
    lock(&TOTALS).add(protocol, samples, elapsed);
}

/// The query metrics of this process, in the text format. Empty if it has received no query.
pub fn metrics_page() -> String {
    lock(&TOTALS).page()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_is_counted_with_the_labels_of_coredns() {
        let mut totals = Totals::default();
        assert_eq!(totals.page(), "");

        let query = Query::new(0, "a.example", 28);
        let sample = Sample::new(&query, 150, [192, 0, 2, 1].into(), &[0, 0, 0x80, 3]);
        totals.add("udp", &[sample], Duration::from_micros(300));

        let page = totals.page();
        for expected in [
            r#"coredns_dns_requests_total{zone=".",proto="udp",family="1",type="AAAA"} 1"#,
            r#"coredns_dns_responses_total{zone=".",rcode="NXDOMAIN"} 1"#,
            r#"coredns_dns_request_size_bytes_bucket{zone=".",proto="udp",le="100"} 0"#,
            r#"coredns_dns_request_duration_seconds_bucket{zone=".",le="0.0005"} 1"#,
        ] {
            assert!(page.lines().any(|line| line == expected), "{expected} in {page}");
        }
    }
}
