//! Reads nextest's JUnit report. All text in it is escaped, so searching for tags is enough.

use std::collections::BTreeMap;

/// Modules that take less are not listed by name.
const LISTED_SECONDS: f64 = 5.0;

#[derive(Debug, Default, PartialEq)]
pub(super) struct Case {
    /// nextest's ID of the test's executable.
    pub(super) binary: String,
    pub(super) name: String,
    pub(super) seconds: f64,
    /// The output of a test that failed, was aborted or timed out.
    pub(super) failure: Option<String>,
    /// Whether it exited with an error or timed out, and was not ended by a signal.
    pub(super) has_failed_by_itself: bool,
}

pub(super) fn parse(report: &str) -> Vec<Case> {
    let case = |text: &str| {
        let attribute = |name| between(text, &format!(" {name}=\""), "\"");
        let output = |tag| between(text, &format!("<{tag}>"), "<");
        let is_failure = text.contains("<failure") || text.contains("<error");
        Case {
            binary: attribute("classname"),
            name: attribute("name"),
            seconds: attribute("time").parse().unwrap_or_default(),
            failure: is_failure.then(|| output("system-out") + &output("system-err")),
            has_failed_by_itself: is_failure && !text.contains(r#" type="test abort""#),
        }
    };
    report.split("<testcase").skip(1).map(case).collect()
}

fn between(text: &str, start: &str, end: &str) -> String {
    let inner = text.split_once(start).and_then(|(_, rest)| rest.split(end).next());
    let entities =
        [("&lt;", "<"), ("&gt;", ">"), ("&quot;", "\""), ("&apos;", "'"), ("&amp;", "&")];
    let unescape = |text: String, (entity, character)| text.replace(entity, character);
    entities.into_iter().fold(inner.unwrap_or_default().to_owned(), unescape)
}

/// A table of the time that the tests of each module took, the slowest first.
pub(super) fn module_times(cases: &[Case]) -> String {
    let mut modules = BTreeMap::<String, (f64, usize)>::new();
    for case in cases {
        let module = case.name.split("::").next().unwrap_or_default();
        let (seconds, count) = modules.entry(format!("{} {module}", case.binary)).or_default();
        *seconds += case.seconds;
        *count += 1;
    }

    let mut rows = Vec::from_iter(modules);
    rows.retain(|(_, (seconds, _))| *seconds >= LISTED_SECONDS);
    rows.sort_by(|(_, (a, _)), (_, (b, _))| b.total_cmp(a));
    let total = cases.iter().map(|case| case.seconds).sum();
    rows.push(("in all; several run at a time".to_owned(), (total, cases.len())));

    let row = |(name, (seconds, count))| format!("{seconds:>7.0} {count:>6}  {name}\n");
    format!("seconds  tests  module\n{}", rows.into_iter().map(row).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Written by cargo-nextest 0.9.143.
    const REPORT: &str = include_str!("junit-report.xml");

    #[test]
    fn failures_aborts_and_timeouts_are_read_from_a_report() {
        let cases = parse(REPORT);
        let output =
            |name: &str| cases.iter().find(|case| case.name == name).unwrap().failure.clone();
        assert_eq!(cases.len(), 4);
        assert!(cases.iter().all(|case| case.binary == "sample"));
        assert_eq!(output("a::passes"), None);
        assert!(output("a::fails").unwrap().contains("<testcase name=\"x\"> &amp;"));
        assert!(output("b::aborts").is_some() && output("b::hangs").is_some());
        let times = module_times(&cases);
        assert_eq!(times.lines().nth(1), Some("      6      2  sample b"), "{times}");
    }
}
