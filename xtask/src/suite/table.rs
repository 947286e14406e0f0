//! The table of the gate and the test groups, and their nextest filters.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;

const FILE: &str = ".config/test-groups.toml";
/// nextest's ID of the executable with the end-to-end tests.
pub(super) const END_TO_END: &str = "knarr-e2e::it";

/// End-to-end tests are named `MODULE` or `MODULE::TEST`. The file explains the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct Table {
    no_rerun: Vec<String>,
    gate: BTreeMap<String, Vec<String>>,
    pub(super) groups: BTreeMap<String, Group>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Group {
    minutes: f64,
    paths: Vec<String>,
    #[serde(default)]
    modules: Vec<String>,
    filter: Option<String>,
    pub(super) setup: Option<String>,
}

impl Group {
    pub(super) fn duration(&self) -> Duration {
        Duration::from_secs_f64(self.minutes * 60.0)
    }

    /// Whether a change of `file` selects the group: it is in its paths or its modules.
    pub(super) fn covers(&self, file: &Path) -> bool {
        let module = file.strip_prefix("e2e/tests").ok().map(|test| test.with_extension(""));
        self.paths.iter().any(|path| file.starts_with(path))
            || module.is_some_and(|module| self.modules.iter().any(|it| module.starts_with(it)))
    }
}

impl Table {
    pub(super) fn load(root: &Path) -> Result<Self, String> {
        let text =
            fs::read_to_string(root.join(FILE)).map_err(|error| format!("{FILE}: {error}"))?;
        toml::from_str(&text).map_err(|error| format!("{FILE}: {error}"))
    }

    /// Selects the tests of some groups.
    pub(super) fn filter(&self, names: &[&str]) -> String {
        let groups = || names.iter().map(|name| &self.groups[*name]);
        let modules = end_to_end(groups().flat_map(|group| &group.modules).map(String::as_str));
        let others = groups().filter_map(|group| Some(format!(" | ({})", group.filter.as_ref()?)));
        format!("({modules}{})", others.collect::<String>())
    }

    /// Selects the tests that are in no group, and those that the gate lists.
    pub(super) fn gate_filter(&self) -> String {
        let grouped = self.filter(&Vec::from_iter(self.groups.keys().map(String::as_str)));
        format!(
            "(not {grouped} | {})",
            end_to_end(self.gate.values().flatten().map(String::as_str))
        )
    }

    /// Whether a failed end-to-end test may be run again.
    pub(super) fn may_rerun(&self, test: &str) -> bool {
        let test = test.trim_start_matches("on_containerd::");
        let covers = |entry: &String| format!("{test}::").starts_with(&format!("{entry}::"));
        !test.starts_with("hostile_") && !self.no_rerun.iter().any(covers)
    }
}

/// Selects end-to-end modules and tests by name.
pub(super) fn end_to_end<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let names = Vec::from_iter(names).join("|");
    format!("(binary_id(={END_TO_END}) & test(/^({names})(::|$)/))")
}

/// Names in the table that no longer exist: the gate would silently lose such a test.
pub(crate) fn check(root: &Path) -> Vec<String> {
    let table = match Table::load(root) {
        Ok(table) => table,
        Err(error) => return vec![error],
    };
    let groups = || table.groups.values();
    let tests = table.gate.values().flatten().chain(groups().flat_map(|group| &group.modules));
    let tests = tests.chain(&table.no_rerun).filter(|name| !exists(root, name));
    let paths = groups().flat_map(|group| &group.paths).filter(|path| !root.join(path).exists());
    tests.chain(paths).map(|name| format!("{FILE}: {name} does not exist")).collect()
}

fn exists(root: &Path, name: &str) -> bool {
    let source = |module: &str| {
        let path = root.join("e2e/tests").join(module.replace("::", "/"));
        fs::read_to_string(path.with_extension("rs")).or(fs::read_to_string(path.join("mod.rs")))
    };
    let name = name.trim_start_matches("on_containerd::");
    match name.rsplit_once("::") {
        Some((module, test)) => source(module).is_ok_and(|text| has_test(&text, test)),
        None => source(name).is_ok(),
    }
}

fn has_test(source: &str, name: &str) -> bool {
    source.match_indices(&format!("fn {name}(")).any(|(at, _)| {
        let attributes = source[..at].rsplit("\n\n").next().unwrap_or_default();
        attributes.contains("#[test]") || attributes.contains("#[tokio::test")
    })
}
