//! The metrics that the data plane's processes record, for the pages of this process.

use std::pin::Pin;
use std::sync::OnceLock;

use knarr_metrics_core::Metric;

/// Fetches a page from another process. It is empty if that does not answer in time.
pub type Scrape = Box<dyn Fn() -> Pin<Box<dyn Future<Output = String> + Send>> + Send + Sync>;

static DATA_PLANE: OnceLock<Scrape> = OnceLock::new();

/// Sets the source of [`of_data_plane`]. Only the first call counts.
pub fn set_data_plane(scrape: Scrape) {
    DATA_PLANE.get_or_init(|| scrape);
}

/// The data plane's series of some metrics, in the text format.
pub async fn of_data_plane(metrics: &[&'static Metric]) -> String {
    match DATA_PLANE.get() {
        Some(scrape) => select(&scrape().await, metrics),
        None => String::new(),
    }
}

fn select(page: &str, metrics: &[&'static Metric]) -> String {
    let is_wanted = |line: &&str| {
        let header = line.strip_prefix("# HELP ").or_else(|| line.strip_prefix("# TYPE "));
        metrics.iter().any(|metric| header.unwrap_or(line).starts_with(metric.name))
    };

    page.lines().filter(is_wanted).flat_map(|line| [line, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use knarr_metrics_core::gateway;

    use super::*;

    #[test]
    fn other_process_cannot_add_other_metrics() {
        let allowed =
            "# TYPE knarr_gateway_pool_limit gauge\nknarr_gateway_pool_limit{pool=\"a\"} 1\n";
        let page =
            format!("# TYPE etcd_server_has_leader gauge\netcd_server_has_leader 1\n{allowed}");

        assert_eq!(select(&page, gateway::ALL), allowed);
    }
}
