//! Generates one version's columns in the table of feature gates from upstream's list, and keeps
//! the other versions and the hand-written column.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use crate::upstream::versions::{self, minor};

pub(crate) const OUTPUT: &str = "crates/api/api-core/data/feature_gates.txt";
/// The state of a new row. A test of `api-core` fails until it is replaced.
const NO_STATE: &str = "?";
/// The columns of a gate that a version does not have.
const ABSENT: &str = "- - -";
const LEGEND: &str = "\
# `cargo xtask upstream` writes all columns but the state, which is kept by hand.
# name stage default lock state [version stage default lock]…
# The first columns are of the first version. A later version is named where it changes them.
# Dashes: the version's list lacks the name (a new or removed gate, one of client-go, a marker).
# state      accepts  meaning
# switchable both     It is a `Feature` in src/feature.rs.
# present    true     Implemented.
# always     both     Implemented, and `false` changes nothing.
# missing    false    Not implemented. Its API fields are dropped, so it has none if on by default.
# refused    both     It only allows a flag or a field, which is refused when it is used.
# unrelated  both     It concerns upstream's Go code, Windows or the cloud controller manager.
# marker     neither  Not a gate: an outdated name in a `+featureGate` marker of upstream's types.
";

/// A gate's state, and its columns from each minor version on.
struct Row<'a> {
    state: &'a str,
    columns: BTreeMap<u32, String>,
}

impl<'a> Row<'a> {
    fn new(state: &'a str, first_columns: String) -> Self {
        Self { state, columns: [(0, first_columns)].into() }
    }

    /// The name and the rest of a line.
    fn parse(line: &'a str) -> Option<(&'a str, Self)> {
        let words: Vec<&str> = line.split(' ').collect();
        let (first, changes) = words.split_at_checked(5)?;

        let mut row = Self::new(first[4], first[1..4].join(" "));
        for change in changes.chunks(4) {
            row.columns.insert(minor(change[0])?, change[1..].join(" "));
        }
        Some((first[0], row))
    }

    fn at(&self, minor: u32) -> &str {
        self.columns.range(..=minor).next_back().map_or(ABSENT, |(_, columns)| columns)
    }
}

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
}

/// The minor version of a tree of Kubernetes.
pub(crate) fn minor_of(tree: &Path) -> Result<u32, String> {
    let base = read(&tree.join("staging/src/k8s.io/component-base/version/base.go"))?;
    let minor = constant(&base, "DefaultKubeBinaryVersion").and_then(minor);
    minor.ok_or_else(|| "DefaultKubeBinaryVersion is not in component-base/version".to_owned())
}

/// Writes the version `minor` of the table from its tree of Kubernetes.
pub(crate) fn generate(tree: &Path, minor: u32) -> Result<(), String> {
    let list = "test/compatibility_lifecycle/reference/versioned_feature_list.yaml";
    let list = read(&tree.join(list))?;
    let go = read(&tree.join("pkg/features/kube_features.go"))?;
    let table = render(&list, &go, minor, &read(Path::new(OUTPUT))?)?;
    fs::write(OUTPUT, table).map_err(|error| format!("{OUTPUT}: {error}"))
}

/// A row for each gate, with its state and its columns in one version.
pub(crate) fn rows_of(table: &str, minor: u32) -> BTreeMap<String, String> {
    let rows = table.lines().filter(|line| !line.starts_with('#')).filter_map(Row::parse);
    rows.map(|(name, row)| (name.to_owned(), format!("{} {}", row.at(minor), row.state))).collect()
}

/// The value of a string constant in Go source.
fn constant<'a>(go: &'a str, name: &str) -> Option<&'a str> {
    let mut declarations = go.lines().filter_map(|line| line.split_once(" = \""));
    let (_, value) = declarations.find(|(left, _)| left.split_whitespace().next() == Some(name))?;
    value.split('"').next()
}

/// The minor version of one entry of `versionedSpecs`, and its columns.
fn spec(yaml: &str) -> Option<(u32, String)> {
    let field = |key| yaml.lines().find_map(|line| line.trim().strip_prefix(key));
    let lock = if field("lockToDefault: ")? == "true" { "locked" } else { "-" };
    let columns = format!("{} {} {lock}", field("preRelease: ")?, field("default: ")?);
    Some((minor(field("version: ")?)?, columns))
}

/// The columns of each gate in one version. `list` names a gate after its constant in `go`, whose
/// value may differ.
fn upstream_columns<'a>(
    list: &'a str,
    go: &'a str,
    minor: u32,
) -> Result<BTreeMap<&'a str, String>, String> {
    let mut gates = BTreeMap::new();
    for gate in list.split("\n- name: ").skip(1) {
        let name = gate.lines().next().unwrap_or_default();
        let specs: Option<Vec<_>> = gate.split("\n  - ").skip(1).map(spec).collect();
        let specs = specs.filter(|specs| !specs.is_empty());
        let specs = specs.ok_or_else(|| format!("failed to parse the feature gate {name}"))?;

        // A second entry of the current version needs `--min-compatibility-version`.
        let current = specs.iter().find(|(since, _)| *since == minor);
        if let Some((_, columns)) = current.or(specs.iter().rfind(|(since, _)| *since < minor)) {
            gates.insert(constant(go, name).unwrap_or(name), columns.clone());
        }
    }
    Ok(gates)
}

/// Rows of `old` are never removed, because a name that a release accepted stays accepted.
fn render(list: &str, go: &str, minor: u32, old: &str) -> Result<String, String> {
    let gates = upstream_columns(list, go, minor)?;
    let minors = versions::listed(old, minor);

    let mut rows = BTreeMap::new();
    for line in old.lines().filter(|line| !line.starts_with('#')) {
        let (name, row) = Row::parse(line).ok_or_else(|| format!("{OUTPUT}: {line}"))?;
        rows.insert(name, row);
    }
    for name in gates.keys() {
        rows.entry(name).or_insert_with(|| Row::new(NO_STATE, ABSENT.to_owned()));
    }

    let mut out = format!("# Upstream's feature gates.\n{}{LEGEND}", versions::header(&minors));
    for (name, row) in rows {
        let generated = gates.get(name).map_or(ABSENT, String::as_str);
        let mut previous = None;
        for version in &minors {
            let columns = if *version == minor { generated } else { row.at(*version) };
            let _ = match previous.replace(columns) {
                None => write!(out, "{name} {columns} {}", row.state),
                Some(previous) if previous == columns => Ok(()),
                Some(_) => write!(out, " 1.{version} {columns}"),
            };
        }
        out.push('\n');
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gate(name: &str, specs: &[(bool, bool, &str, u32)]) -> String {
        let specs = specs.iter().map(|(default, lock, stage, minor)| {
            format!(
                "\n  - default: {default}\n    lockToDefault: {lock}\n    preRelease: {stage}\n    \
                 version: \"1.{minor}\""
            )
        });
        format!("\n- name: {name}\n  versionedSpecs:{}", specs.collect::<String>())
    }

    fn rows(table: &str) -> Vec<&str> {
        table.lines().filter(|line| !line.starts_with('#')).collect()
    }

    #[test]
    fn generator_updates_upstream_columns_and_keeps_states() {
        let list = [
            gate("Future", &[(false, false, "Alpha", 37)]),
            gate("Kept", &[(true, false, "Beta", 9), (true, true, "GA", 36)]),
            gate("NewAPI", &[(false, false, "Alpha", 35), (true, false, "Beta", 37)]),
        ];
        let go = "\tNewAPI featuregate.Feature = \"NewApi\"\n";
        let old = "# Header\nKept Beta true - present\nRemoved Alpha false - missing\n";

        let table = render(&list.concat(), go, 36, old).unwrap();
        let wanted =
            ["Kept GA true locked present", "NewApi Alpha false - ?", "Removed - - - missing"];
        assert_eq!(rows(&table), wanted);
        assert!(render("\n- name: A\n  versionedSpecs:\n  - default: true", "", 36, "").is_err());
    }

    #[test]
    fn later_version_adds_the_columns_that_change() {
        let list = [
            gate("Compatible", &[(false, false, "Beta", 37), (true, false, "Beta", 37)]),
            gate("Promoted", &[(false, false, "Beta", 35), (true, false, "GA", 37)]),
            gate("Same", &[(true, false, "Beta", 9)]),
        ];
        let old = "# Versions: 1.36\nPromoted Beta false - switchable\n\
                   Removed GA true locked present\nSame Beta true - present\n";

        let table = render(&list.concat(), "", 37, old).unwrap();
        let wanted = [
            "Compatible - - - ? 1.37 Beta false -",
            "Promoted Beta false - switchable 1.37 GA true -",
            "Removed GA true locked present 1.37 - - -",
            "Same Beta true - present",
        ];
        assert_eq!(rows(&table), wanted);
        assert_eq!(render(&list.concat(), "", 37, &table).unwrap(), table);

        let without_first = render(&list.concat(), "", 37, &table.replace(" 1.36", "")).unwrap();
        assert_eq!(rows(&without_first)[1], "Promoted GA true - switchable");
    }
}
