//! Compares output with golden files, or rewrites them if `KNARR_BLESS` is set.
//!
//! A script is a golden file that holds both commands and their results. `play` runs the commands
//! and returns the script with the actual results. Every check panics on a difference.

use std::path::Path;
use std::{env, fs};

/// Whether golden files are to be rewritten.
pub fn is_blessing() -> bool {
    env::var_os("KNARR_BLESS").is_some()
}

/// Checks output against a file. Blessing creates the file if it is missing.
pub fn check(path: &Path, actual: &str) {
    report(bless_or_compare(path, actual));
}

/// Checks one script.
pub fn check_script(path: &Path, play: impl FnOnce(&str) -> String) {
    check(path, &play(&read(path)));
}

/// Checks a script whose results were recorded from upstream, and never blesses it.
pub fn check_recorded_script(path: &Path, play: impl FnOnce(&str) -> String) {
    let script = read(path);
    let difference = first_difference(&script, &play(&script));
    assert!(difference.is_none(), "{}:{}", path.display(), difference.unwrap_or_default());
}

/// Checks every script in a directory, which must not be empty, and reports all that differ.
pub fn check_scripts(dir: &Path, play: impl Fn(&str) -> String) {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("a readable entry").path()).collect();
    paths.sort();
    assert!(!paths.is_empty(), "no scripts in {}", dir.display());
    report(paths.iter().filter_map(|path| bless_or_compare(path, &play(&read(path)))));
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn bless_or_compare(path: &Path, actual: &str) -> Option<String> {
    if is_blessing() {
        fs::write(path, actual).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }
    Some(format!("{}:{}", path.display(), first_difference(&read(path), actual)?))
}

/// The number and both versions of the first line that differs.
fn first_difference(expected: &str, actual: &str) -> Option<String> {
    let same = expected.split('\n').zip(actual.split('\n')).take_while(|(a, b)| a == b).count();
    let [old, new] = [expected, actual].map(|text| text.split('\n').nth(same).unwrap_or("(end)"));
    (expected != actual).then(|| format!("{}\n  - {old}\n  + {new}", same + 1))
}

fn report(differences: impl IntoIterator<Item = String>) {
    let differences = Vec::from_iter(differences).join("\n");
    assert!(differences.is_empty(), "{differences}\nKNARR_BLESS=1 accepts the new output");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_difference_is_reported_with_its_line() {
        assert_eq!(first_difference("a\nb\n", "a\nb\n"), None);
        assert_eq!(first_difference("a\nb\n", "a\nc\n").unwrap(), "2\n  - b\n  + c");
        assert_eq!(first_difference("a\n", "a").unwrap(), "2\n  - \n  + (end)");
    }
}
