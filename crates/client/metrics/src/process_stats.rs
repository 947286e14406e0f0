//! The standard Prometheus `process_*` metrics, read from the kernel.

use std::fs;

use knarr_metrics_core::{Page, process};

/// Jiffies per second, as Linux reports them to processes.
const TICKS: f64 = 100.0;

/// The number of open file descriptors, and its limit.
#[must_use]
pub fn open_files() -> [Option<f64>; 2] {
    [fs::read_dir("/proc/self/fd").map(Iterator::count).ok().map(number), limit("Max open files")]
}

/// The metrics that could be read, in the text format.
#[must_use]
pub fn process_page() -> String {
    let [open_fds, max_fds] = open_files();
    let max_address_space = limit("Max address space");

    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The command name, in parentheses, may contain spaces.
    let fields: Vec<&str> =
        stat.rsplit_once(") ").map_or(Vec::new(), |(_, fields)| fields.split(' ').collect());
    // Fields are numbered as in proc(5); the first after the name is 3.
    let field = |n: usize| fields.get(n - 3).and_then(|text| text.parse::<f64>().ok());

    let cpu = field(14).zip(field(15)).map(|(user, system)| (user + system) / TICKS);
    let started = booted().zip(field(22)).map(|(boot, ticks)| boot + ticks / TICKS);
    let resident = field(24).map(|pages| pages * number(rustix::param::page_size()));

    let samples = [
        (process::process_cpu_seconds_total, cpu),
        (process::process_max_fds, max_fds),
        (process::process_open_fds, open_fds),
        (process::process_resident_memory_bytes, resident),
        (process::process_start_time_seconds, started),
        (process::process_virtual_memory_bytes, field(23)),
        (process::process_virtual_memory_max_bytes, max_address_space),
    ];

    let mut page = Page::default();
    for (metric, value) in samples {
        if let Some(value) = value {
            page.sample(metric, &[], value);
        }
    }
    page.into_text()
}

fn number(count: usize) -> f64 {
    f64::from(u32::try_from(count).unwrap_or(u32::MAX))
}

/// The soft limit of a row in `/proc/self/limits`; `unlimited` is reported as Go does.
fn limit(name: &str) -> Option<f64> {
    let limits = fs::read_to_string("/proc/self/limits").ok()?;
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
