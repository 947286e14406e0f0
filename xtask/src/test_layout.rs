//! Checks that every test is built, and that the tests share one build with the binary.
//!
//! A crate's integration tests are modules of one executable, and a crate without unit tests has no
//! test harness. Either could silently skip a new test.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use crate::tidy::{children, rust_files};

/// The broken rules.
pub(crate) fn check(root: &Path) -> Vec<String> {
    let mut crates = crate::layout::crate_directories(root);
    crates.push(root.join("e2e"));
    let mut broken: Vec<String> = crates.iter().flat_map(|dir| check_crate(dir)).collect();
    broken.extend(check_features(root).unwrap_or_else(|error| vec![error]));
    broken
}

fn check_crate(dir: &Path) -> Vec<String> {
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
    let manifest = read(&dir.join("Cargo.toml"));
    let main = read(&dir.join("tests/main.rs"));
    let mut broken = Vec::new();
    for path in children(&dir.join("tests")) {
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        let has_tests =
            |file: &Path| ["#[test]", "::test"].iter().any(|mark| read(file).contains(mark));
        let is_module = rust_files(&path)
            .iter()
            .any(|file| file.extension().is_some_and(|ending| ending == "rs") && has_tests(file));
        if is_module && name != "main" && !main.contains(&format!("mod {name};")) {
            broken.push(format!("{}: add `mod {name};` to tests/main.rs", path.display()));
        }
    }
    if !main.is_empty() && !manifest.contains("path = \"tests/main.rs\"") {
        broken.push(format!("{}: Cargo.toml has no [[test]] for tests/main.rs", dir.display()));
    }
    let has_unit_tests = |file: &_| read(file).contains("#[cfg(test)]");
    if manifest.contains("[lib]\ntest = false")
        && rust_files(&dir.join("src")).iter().any(|file| has_unit_tests(file.as_path()))
    {
        broken.push(format!("{}: has unit tests; remove `test = false`", dir.display()));
    }
    broken
}

/// Dependencies of the binary that get other features when the tests are built.
fn check_features(root: &Path) -> Result<Vec<String>, String> {
    let binary = packages(root, &["--package=knarr", "--edges=no-dev"])?;
    let all = packages(root, &["--workspace"])?;
    // A package can occur twice, for build scripts and for the target, so both sides must differ.
    let name = |line: &String| line.split('|').next().map(str::to_owned);
    let lost: BTreeSet<_> = binary.difference(&all).map(name).collect();
    let differing = all.difference(&binary).filter(|line| lost.contains(&name(line)));
    Ok(differing.map(|line| format!("crates/dev/features: the tests build {line}")).collect())
}

/// `package|features` of each package in a dependency tree.
fn packages(root: &Path, selection: &[&str]) -> Result<BTreeSet<String>, String> {
    let mut tree = Command::new("cargo");
    tree.current_dir(root).args(["tree", "--locked", "--prefix=none", "--format={p}|{f}"]);
    let output = tree.args(selection).output().map_err(|error| format!("cargo tree: {error}"))?;
    if !output.status.success() {
        return Err(format!("cargo tree: {}", String::from_utf8_lossy(&output.stderr)));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
}
