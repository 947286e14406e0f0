//! The standard Prometheus `process_*` metrics, read from the kernel.

use std::fs;

use knarr_metrics_core::{Metric, etcd};

/// Jiffies of a second and bytes of a page, as Linux tells them to processes.
const TICKS: f64 = 100.0;
const PAGE: u64 = 4096;

/// The metrics that could be read, with their values.
pub(crate) fn rows() -> Vec<(&'static Metric, f64)> {
    let open = fs::read_dir("/proc/self/fd").map(Iterator::count).ok().map(number);
    let limits = fs::read_to_string("/proc/self/limits").unwrap_or_default();
    let [most, space] = ["Max open files", "Max address space"].map(|name| limit(&limits, name));
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The name, in parentheses, may have blanks.
    let fields: Vec<&str> =
        stat.rsplit_once(") ").map_or(Vec::new(), |(_, fields)| fields.split(' ').collect());
    let field = |n: usize| fields.get(n - 3).and_then(|text| text.parse::<f64>().ok());
    let cpu = field(14).zip(field(15)).map(|(user, system)| (user + system) / TICKS);
    let started = booted().zip(field(22)).map(|(boot, ticks)| boot + ticks / TICKS);
    let resident = field(24).map(|pages| pages * PAGE as f64);
    let known = [
        (etcd::os_fd_limit, most),
        (etcd::os_fd_used, open),
        (etcd::process_cpu_seconds_total, cpu),
        (etcd::process_max_fds, most),
        (etcd::process_open_fds, open),
        (etcd::process_resident_memory_bytes, resident),
        (etcd::process_start_time_seconds, started),
        (etcd::process_virtual_memory_bytes, field(23)),
        (etcd::process_virtual_memory_max_bytes, space),
    ];
    known.into_iter().filter_map(|(metric, value)| Some((metric, value?))).collect()
}

fn number(count: usize) -> f64 {
    f64::from(u32::try_from(count).unwrap_or(u32::MAX))
}

/// The soft limit of a row; without one it is what Go makes of it.
fn limit(limits: &str, name: &str) -> Option<f64> {
    let line = limits.lines().find_map(|line| line.strip_prefix(name))?;
    match line.split_whitespace().next()? {
        "unlimited" => Some(18_446_744_073_709_551_615.0),
        text => text.parse().ok(),
    }
}

fn booted() -> Option<f64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    stat.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()
}
