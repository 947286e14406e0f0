//! Checks that tests set no upper limit on real time, which a busy machine would exceed.
//!
//! A test may print a duration, assert a lower bound, and give up after `PATIENCE` or at least a
//! minute. A shorter timeout needs a comment on the line before that says why load cannot fail it.

const EXEMPTION: &str = "// Short timeout: ";
const MIN_SECONDS: u64 = 60;
/// Code that is followed by a time limit.
const LIMITS: [&str; 5] = [
    "Instant::now() + ",
    "eventually(",
    "timeout(",
    "timeout(Some(",
    "const PATIENCE: Duration = ",
];

/// Returns one message per violation. `name` is relative to the repository.
pub(crate) fn check(name: &str, lines: &[&str]) -> Vec<String> {
    let first = match name.contains("/tests/") || name.ends_with("/tests.rs") {
        true => 0,
        false => lines.iter().position(|line| *line == "#[cfg(test)]").unwrap_or(lines.len()),
    };
    let is_exempt = |at: usize| at > 0 && lines[at - 1].trim_start().starts_with(EXEMPTION);
    let refused = (first..lines.len()).filter(|at| is_limit(lines[*at]) && !is_exempt(*at));
    let remedy = "assert the outcome within PATIENCE, and the duration on a virtual clock or in \
                  `cargo xtask bench`";
    refused.map(|at| format!("{name}:{}: a limit on real time; {remedy}", at + 1)).collect()
}

fn is_limit(line: &str) -> bool {
    let after = |start: &'static str| line.split(start).skip(1);
    let is_short = |rest: &str| {
        let Some(rest) = rest.trim_start_matches("std::time::").strip_prefix("Duration::from_")
        else {
            return false;
        };
        let seconds = rest.strip_prefix("secs(").and_then(|rest| rest.split(')').next());
        seconds.and_then(|text| text.parse().ok()).is_none_or(|seconds: u64| seconds < MIN_SECONDS)
    };

    let is_harmless = |rest: &str| rest.starts_with(" >") || rest.starts_with(" < PATIENCE,");
    let is_measurement = after(".elapsed()").next().is_some_and(|rest| !is_harmless(rest))
        && !["println!(", "format!(", "UNIX_EPOCH"].iter().any(|word| line.contains(word));
    is_measurement || LIMITS.into_iter().flat_map(after).any(is_short)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upper_limits_on_real_time_are_refused() {
        for (line, violations) in [
            ("assert!(began.elapsed() < Duration::from_secs(5));", 1),
            ("assert!(began.elapsed() < PATIENCE / 3);", 1),
            ("let took = began.elapsed();", 1),
            ("let end = Instant::now() + Duration::from_secs(20);", 1),
            ("eventually(Duration::from_millis(500), what, is_done);", 1),
            ("stream.set_read_timeout(Some(std::time::Duration::from_secs(5)));", 1),
            ("const PATIENCE: Duration = Duration::from_secs(10);", 1),
            ("assert!(began.elapsed() < PATIENCE, \"{:?}\", began.elapsed());", 0),
            ("assert!(began.elapsed() >= Duration::from_secs(2));", 0),
            ("eprintln!(\"{:?}\", began.elapsed());", 0),
            ("timeout(Duration::from_secs(60), future).await", 0),
            ("// Short timeout: it must expire.\ntimeout(Duration::from_secs(1), future)", 0),
        ] {
            let lines = Vec::from_iter(line.lines());
            assert_eq!(check("e2e/tests/a.rs", &lines).len(), violations, "{line}");
            assert_eq!(check("crates/base/a/src/lib.rs", &lines), [""; 0], "{line}");
        }
    }
}
