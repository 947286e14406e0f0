//! Tables that hold several Kubernetes versions. A generator writes the rows of one version, and
//! keeps those of the others.
//!
//! A header line lists the versions. A row that is not in all of them ends in `since=1.N`,
//! `until=1.N` or both, and a row that changes is two rows.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

const VERSIONS: &str = "# Versions:";
const LEGEND: &str =
    "# A row that only some have ends in since=FIRST or until=LAST. One that changes is two rows.";

/// The depth of a row in its table's hierarchy, and its name among its siblings.
pub(crate) type Outline = fn(&str) -> (usize, String);

/// A row with the minor versions that have it.
struct Row<'a> {
    text: &'a str,
    /// The names of its ancestors and its own.
    path: Vec<String>,
    since: u32,
    until: u32,
}

/// The number `N` of `1.N`.
pub(crate) fn minor(version: &str) -> Option<u32> {
    version.trim_matches('"').strip_prefix("1.")?.parse().ok()
}

/// The value of `--version`.
pub(crate) fn from_flag(args: &[String]) -> Result<u32, String> {
    minor(crate::flag(args, "--version")?).ok_or_else(|| "--version must be 1.N".to_owned())
}

/// The minor versions in a table's header, and `added`.
pub(crate) fn listed(table: &str, added: u32) -> BTreeSet<u32> {
    let line = table.lines().find_map(|line| line.strip_prefix(VERSIONS)).unwrap_or_default();
    line.split(' ').filter_map(minor).chain([added]).collect()
}

/// The header line that lists the versions.
pub(crate) fn header(minors: &BTreeSet<u32>) -> String {
    let names: Vec<_> = minors.iter().map(|minor| format!("1.{minor}")).collect();
    format!("{VERSIONS} {}\n", names.join(" "))
}

/// The rows of one version, without markers. A version after the table's last has that one's rows.
pub(crate) fn rows_of(table: &str, minor: u32) -> impl Iterator<Item = &str> {
    table.lines().filter(|line| !line.starts_with('#')).filter_map(move |line| {
        let (line, until) = split_marker(line, " until=");
        let (line, since) = split_marker(line, " since=");
        (since.unwrap_or(0)..=until.unwrap_or(u32::MAX)).contains(&minor).then_some(line)
    })
}

fn split_marker<'a>(line: &'a str, marker: &str) -> (&'a str, Option<u32>) {
    line.split_once(marker).map_or((line, None), |(rest, version)| (rest, minor(version)))
}

/// `table` without its comments, and with `rows` as the version `minor`.
pub(crate) fn replace(table: &str, minor: u32, rows: &str, outline: Outline) -> String {
    let minors = listed(table, minor);
    let mut versions: BTreeMap<u32, Vec<&str>> =
        minors.iter().map(|minor| (*minor, rows_of(table, *minor).collect())).collect();
    versions.insert(minor, rows.lines().collect());

    let mut merged = Vec::new();
    for (minor, rows) in versions {
        add_version(&mut merged, minor, &rows, outline);
    }

    let mut out = format!("{}{LEGEND}\n", header(&minors));
    for Row { text, since, until, .. } in merged {
        out.push_str(text);
        if Some(&since) != minors.first() {
            let _ = write!(out, " since=1.{since}");
        }
        if Some(&until) != minors.last() {
            let _ = write!(out, " until=1.{until}");
        }
        out.push('\n');
    }
    out
}

/// Adds the version after those of `merged`. Every row stays below its parent.
fn add_version<'a>(merged: &mut Vec<Row<'a>>, minor: u32, rows: &[&'a str], outline: Outline) {
    let previous = merged.iter().map(|row| row.until).max();
    let mut path = Vec::new();
    let mut next = 0;

    for text in rows {
        let (depth, name) = outline(text);
        path.truncate(depth);
        path.push(name);

        let index = match merged.iter().rposition(|row| row.path == path) {
            Some(at) if merged[at].text == *text && Some(merged[at].until) == previous => {
                merged[at].until = minor;
                next = at + 1;
                continue;
            }
            Some(at) => at + 1,
            // The rest of the previous sibling's descendants are those that this version removed.
            None => next + merged[next..].iter().take_while(|it| it.path.len() > depth + 1).count(),
        };
        merged.insert(index, Row { text, path: path.clone(), since: minor, until: minor });
        next = index + 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outline(row: &str) -> (usize, String) {
        (usize::from(row.starts_with(' ')), row.split_whitespace().next().unwrap().to_owned())
    }

    fn rows(table: &str, minor: u32) -> String {
        rows_of(table, minor).map(|row| format!("{row}\n")).collect()
    }

    #[test]
    fn new_version_marks_added_changed_and_removed_rows() {
        let old = replace("", 36, "A\n kept\n changed 1\n removed\nC\n x\n", outline);
        let table = replace(&old, 37, "A\n kept\n changed 2\nB\n x\nC atomic\n x\n", outline);

        let expected = "A\n kept\n changed 1 until=1.36\n changed 2 since=1.37\n removed \
                        until=1.36\nB since=1.37\n x since=1.37\nC until=1.36\nC atomic \
                        since=1.37\n x\n";
        assert_eq!(table, format!("# Versions: 1.36 1.37\n{LEGEND}\n{expected}"));
    }

    #[test]
    fn every_version_keeps_its_rows_until_it_leaves_the_header() {
        let versions = [(36, "A\n x 1\n"), (37, "A\n x 2\nB\n"), (38, "A\n x 1\nB\n")];
        let add = |table: String, (minor, rows)| replace(&table, minor, rows, outline);
        let table = versions.into_iter().fold(String::new(), add);

        for (minor, expected) in versions {
            assert_eq!(rows(&table, minor), expected, "{table}");
            assert_eq!(add(table.clone(), (minor, expected)), table);
        }

        let table = add(table.replace(" 1.36 1.37", " 1.37"), versions[2]);
        assert!(table.ends_with("\nA\n x 2 until=1.37\n x 1 since=1.38\nB\n"), "{table}");
    }
}
