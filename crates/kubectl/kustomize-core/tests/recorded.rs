//! Compares builds with the output of `kubectl kustomize` v1.36.4. `record.py` has the format.

use std::fs;

use knarr_kustomize_core::{LoadRestrictor, Reorder};
use knarr_test_runner::test_path;

use crate::host::Memory;

/// The headings that start with a marker, and the text after each.
fn sections<'a>(text: &'a str, markers: &[&str]) -> Vec<(&'a str, String)> {
    let mut sections: Vec<(&str, String)> = Vec::new();
    for line in text.split_inclusive('\n') {
        if markers.iter().any(|marker| line.starts_with(*marker)) {
            sections.push((line[4..].trim_end(), String::new()));
        } else {
            sections.last_mut().expect("a heading comes first").1 += line;
        }
    }
    sections
}

/// Runs a case, and returns the recorded and the actual result.
fn play(case: &str) -> (String, String) {
    let mut host = Memory::default();
    let mut expected = String::new();
    let mut target = "";

    for (heading, text) in sections(case, &["--- file ", "--- run ", "--- std"]) {
        match Vec::from_iter(heading.split(' ')).as_slice() {
            ["file", path] => host.add(path, text.as_bytes()),
            ["run", directory, flags @ ..] => {
                target = *directory;
                if flags.contains(&"--reorder=none") {
                    host.options.reorder = Some(Reorder::None);
                }
                if flags.contains(&"--load-restrictor=LoadRestrictionsNone") {
                    host.options.load_restrictor = LoadRestrictor::None;
                }
            }
            _ => expected += &format!("--- {heading}\n{text}"),
        }
    }

    let (stdout, error) = match host.build(target) {
        Ok(output) => (output.to_yaml(), String::new()),
        Err(error) => (String::new(), format!("error: {}\n", error.trim_end_matches('\n'))),
    };
    (expected, format!("--- stdout\n{stdout}--- stderr\n{}{error}", host.stderr.take()))
}

#[test]
fn builds_match_upstream() {
    let mut count = 0;
    let mut differences = String::new();
    for entry in fs::read_dir(test_path!("cases")).unwrap() {
        let text = fs::read_to_string(entry.unwrap().path()).unwrap();
        for (title, case) in sections(&text, &["=== "]) {
            let (expected, actual) = play(&case);
            count += 1;
            if expected != actual {
                differences += &format!("=== {title}\nexpected:\n{expected}actual:\n{actual}");
            }
        }
    }

    assert!(count > 0 && differences.is_empty(), "{differences}");
}
