//! Checks that the tests which `docs/feature-tests.md` lists for each feature exist.
//!
//! The last cell of a row lists files and tests; a test belongs to the file last named in its
//! table.

use std::fs;
use std::path::Path;

const PAGE: &str = "docs/feature-tests.md";
const HEADER: &str = "| feature | test |\n| --- | --- |\n";

/// What is wrong with the tables.
pub(crate) fn check(root: &Path) -> Vec<String> {
    let page = fs::read_to_string(root.join(PAGE)).unwrap_or_default();
    if !page.contains(HEADER) {
        return vec![format!("{PAGE}: no table of features")];
    }
    page.split(HEADER).skip(1).flat_map(|table| check_table(root, table)).collect()
}

fn check_table(root: &Path, table: &str) -> Vec<String> {
    let mut broken = Vec::new();
    let (mut file, mut text) = ("", String::new());
    for row in table.lines().take_while(|line| line.starts_with('|')) {
        let cell = row.rsplit('|').nth(1).unwrap_or_default();
        let names: Vec<&str> = cell.split('`').skip(1).step_by(2).collect();
        if names.last().is_none_or(|name| name.ends_with(".rs")) {
            broken.push(format!("{PAGE}: no test is named in {row}"));
        }
        for name in names {
            if name.contains('/') {
                (file, text) = (name, fs::read_to_string(root.join(name)).unwrap_or_default());
                broken.extend(text.is_empty().then(|| format!("{PAGE}: there is no {file}")));
            } else if !has_test(&text, name) {
                broken.push(format!("{PAGE}: {file} has no test {name}"));
            }
        }
    }
    broken
}

pub(crate) fn has_test(source: &str, name: &str) -> bool {
    source.match_indices(&format!("fn {name}(")).any(|(at, _)| {
        let attributes = source[..at].rsplit("\n\n").next().unwrap_or_default();
        attributes.contains("#[test]") || attributes.contains("#[tokio::test")
    })
}
