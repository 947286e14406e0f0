//! CPU sets and the Linux cpuset list format: `0-3,8`.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::error::ConfigError;

/// CPUs by the kernel's numbers.
pub type CpuSet = BTreeSet<u32>;

/// A bound on CPU numbers, above any kernel's `NR_CPUS`.
const MAX_CPUS: u32 = 1 << 16;

/// Reads a list of CPUs.
///
/// # Errors
/// If the input is invalid; the message is user-facing.
pub fn parse_cpus(text: &str) -> Result<CpuSet, ConfigError> {
    let mut cpus = CpuSet::new();
    for range in text.split(',').filter(|_| !text.is_empty()) {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let number = |text: &str| text.parse::<u32>().ok().filter(|cpu| *cpu < MAX_CPUS);
        match number(first).zip(number(last)) {
            Some((first, last)) if first <= last => cpus.extend(first..=last),
            _ => return Err(format!("{range:?} is not a CPU number or range").into()),
        }
    }
    Ok(cpus)
}

/// Writes a list of CPUs.
#[must_use]
pub fn cpu_list(cpus: &CpuSet) -> String {
    let mut ranges: Vec<(u32, u32)> = Vec::new();
    for cpu in cpus {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == *cpu => *last = *cpu,
            _ => ranges.push((*cpu, *cpu)),
        }
    }
    let text = |(first, last)| match first == last {
        true => format!("{first}"),
        false => format!("{first}-{last}"),
    };
    ranges.into_iter().map(text).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_lists_are_parsed_and_formatted() {
        for text in ["", "0", "0-1", "0-2,4,7-9"] {
            assert_eq!(parse_cpus(text).map(|cpus| cpu_list(&cpus)), Ok(text.into()));
        }
        assert_eq!(parse_cpus("3,1-1,2").map(|cpus| cpu_list(&cpus)), Ok("1-3".into()));
        for wrong in [",", "1,", "2-1", "1-2-3", "-1", "1.3", "a", "0-4294967295"] {
            assert!(parse_cpus(wrong).is_err(), "{wrong}");
        }
    }
}
