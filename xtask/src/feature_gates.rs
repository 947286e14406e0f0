//! Generates the table of feature gates from upstream's list, and keeps its hand-written column.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

pub(crate) const OUTPUT: &str = "crates/api/api-core/data/feature_gates.txt";
/// The state of a new row. A test of `api-core` fails until it is replaced.
const NO_STATE: &str = "?";
const LEGEND: &str = "\
# `cargo xtask upstream` writes all columns but the state, which is kept by hand.
# name stage default lock state
# A name that upstream's list lacks (a gate of client-go, a removed gate, a marker) has dashes.
# state      accepts  meaning
# switchable both     It is a `Feature` in src/features.rs.
# present    true     Implemented.
# always     both     Implemented, and `false` changes nothing.
# missing    false    Not implemented. Its API fields are dropped, unless its default is true.
# refused    both     It only allows a flag or a field, which is refused when it is used.
# unrelated  both     It concerns upstream's Go code, Windows or the cloud controller manager.
# marker     neither  Not a gate: an outdated name in a `+featureGate` marker of upstream's types.
";

/// Writes the table from a tree of Kubernetes.
pub(crate) fn generate(tree: &Path) -> Result<(), String> {
    let read = |path: &Path| {
        fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
    };
    let base = read(&tree.join("staging/src/k8s.io/component-base/version/base.go"))?;
    let minor = constant(&base, "DefaultKubeBinaryVersion").and_then(minor);
    let minor = minor.ok_or("DefaultKubeBinaryVersion is not in component-base/version")?;
    let list = "test/compatibility_lifecycle/reference/versioned_feature_list.yaml";
    let list = read(&tree.join(list))?;
    let go = read(&tree.join("pkg/features/kube_features.go"))?;
    let table = render(&list, &go, minor, &read(Path::new(OUTPUT))?)?;
    fs::write(OUTPUT, table).map_err(|error| format!("{OUTPUT}: {error}"))
}

/// The value of a string constant in Go source.
fn constant<'a>(go: &'a str, name: &str) -> Option<&'a str> {
    let mut declarations = go.lines().filter_map(|line| line.split_once(" = \""));
    let (_, value) = declarations.find(|(left, _)| left.split_whitespace().next() == Some(name))?;
    value.split('"').next()
}

fn minor(version: &str) -> Option<u32> {
    version.trim_matches('"').strip_prefix("1.")?.parse().ok()
}

/// The minor version of one entry of `versionedSpecs`, and its columns.
fn spec(yaml: &str) -> Option<(u32, String)> {
    let field = |key| yaml.lines().find_map(|line| line.trim().strip_prefix(key));
    let lock = if field("lockToDefault: ")? == "true" { "locked" } else { "-" };
    let columns = format!("{} {} {lock}", field("preRelease: ")?, field("default: ")?);
    Some((minor(field("version: ")?)?, columns))
}

/// `list` names each gate after its constant in `go`, whose value may differ. Rows of `old` are
/// never removed, because a name that a release accepted stays accepted.
fn render(list: &str, go: &str, minor: u32, old: &str) -> Result<String, String> {
    let mut rows = BTreeMap::new();
    for row in old.lines().filter(|line| !line.starts_with('#')) {
        let mut words = row.split(' ');
        let name = words.next().unwrap_or_default();
        rows.insert(name, ("- - -".to_owned(), words.nth(3).unwrap_or(NO_STATE)));
    }

    for gate in list.split("\n- name: ").skip(1) {
        let name = gate.lines().next().unwrap_or_default();
        let specs: Option<Vec<_>> = gate.split("\n  - ").skip(1).map(spec).collect();
        let specs = specs.filter(|specs| !specs.is_empty());
        let specs = specs.ok_or_else(|| format!("failed to parse the feature gate {name}"))?;

        if let Some((_, columns)) = specs.into_iter().rfind(|(since, _)| *since <= minor) {
            let name = constant(go, name).unwrap_or(name);
            rows.entry(name).or_insert((String::new(), NO_STATE)).0 = columns;
        }
    }

    let mut out = format!("# The feature gates of Kubernetes v1.{minor}.\n{LEGEND}");
    for (name, (columns, state)) in rows {
        writeln!(out, "{name} {columns} {state}").ok();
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
        let rows: Vec<_> = table.lines().filter(|line| !line.starts_with('#')).collect();
        let wanted =
            ["Kept GA true locked present", "NewApi Alpha false - ?", "Removed - - - missing"];
        assert_eq!(rows, wanted);
        assert!(render("\n- name: A\n  versionedSpecs:\n  - default: true", "", 36, "").is_err());
    }
}
