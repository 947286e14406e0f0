//! Reads the parts of a Kubernetes tree that knarr keeps by hand or only runs: the bootstrap RBAC
//! policy, the components' flags and the names of the conformance tests.

use std::fs;
use std::path::Path;

use super::Rows;
use crate::tidy::files_with_extension;

/// A part: its title, its directories, the extension of its files, and the parser of one file.
type Part = (&'static str, &'static [&'static str], &'static str, fn(&str) -> Vec<String>);

pub(super) const PARTS: [Part; 3] = [
    ("RBAC", &["plugin/pkg/auth/authorizer/rbac/bootstrappolicy/testdata"], "yaml", rbac),
    ("flags", FLAG_DIRECTORIES, "go", flags),
    ("conformance tests", &["test/conformance/testdata"], "yaml", conformance_tests),
];

const FLAG_DIRECTORIES: &[&str] = &[
    "cmd/kube-apiserver",
    "cmd/kube-controller-manager",
    "cmd/kube-proxy",
    "cmd/kube-scheduler",
    "cmd/kubelet",
    "pkg/controlplane/apiserver/options",
    "pkg/kubeapiserver/options",
    "staging/src/k8s.io/apiserver/pkg/server/options",
    "staging/src/k8s.io/component-base",
    "staging/src/k8s.io/controller-manager",
];

/// The rows of a part in a tree, each prefixed with the name of its directory if there are several.
pub(super) fn read(
    tree: &Path,
    &(_, directories, extension, parse): &Part,
) -> Result<Rows, String> {
    let mut rows = Rows::new();
    for directory in directories {
        let files = files_with_extension(&tree.join(directory), extension);
        if files.is_empty() {
            return Err(format!("{} has no .{extension} files in {directory}", tree.display()));
        }

        let prefix = if directories.len() > 1 { format!("{directory} ") } else { String::new() };
        for file in files.iter().filter(|file| !file.to_string_lossy().ends_with("_test.go")) {
            let text = fs::read_to_string(file).map_err(|e| format!("{}: {e}", file.display()))?;
            rows.extend(parse(&text).into_iter().map(|row| (prefix.clone() + &row, String::new())));
        }
    }
    Ok(rows)
}

/// A row for each rule of a role, and for each subject of a binding.
fn rbac(list: &str) -> Vec<String> {
    let mut rows = Vec::new();
    for object in list.split("\n- ").skip(1) {
        let field = |prefix| object.lines().find_map(|line| line.strip_prefix(prefix));
        let [kind, name] = ["  kind: ", "    name: "].map(|key| field(key).unwrap_or_default());
        for item in object.split("\n  - ").skip(1) {
            let item = item.split("\nkind: List").next().unwrap_or_default();
            let words: Vec<&str> = item.split_whitespace().filter(|word| *word != "-").collect();
            rows.push(format!("{kind} {name}: {}", words.join(" ")));
        }
    }
    rows
}

/// The flags that are defined as `…Var(&target, "name", …)`.
fn flags(source: &str) -> Vec<String> {
    let name = |call: &str| {
        let name = call.split_once(", \"")?.1.split_once('"')?.0;
        let is_name = name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-');
        (is_name && !name.is_empty()).then(|| format!("--{name}"))
    };
    let calls =
        source.lines().filter_map(|line| line.split_once("Var(").or(line.split_once("VarP(")));
    calls.filter_map(|(_, call)| name(call)).collect()
}

fn conformance_tests(list: &str) -> Vec<String> {
    let name = |test: &str| {
        let name = test.split("\n  description:").next().unwrap_or_default();
        name.split_whitespace().collect::<Vec<_>>().join(" ")
    };
    list.split("\n  codename: ").skip(1).map(name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_flags_and_test_names_become_one_row_each() {
        let roles = "items:\n- apiVersion: v1\n  kind: Role\n  metadata:\n    name: r\n  rules:\n  \
                     - verbs:\n    - get\n  - verbs:\n    - list\n    - watch\nkind: List\n";
        assert_eq!(rbac(roles), ["Role r: verbs: get", "Role r: verbs: list watch"]);
        let source = "fs.BoolVar(&o.A, \"a-b\", o.A, \"Help\")\nfs.MarkHidden(\"c\")";
        assert_eq!(flags(source), ["--a-b"]);
        let tests = "- testname: t\n  codename: '[sig] one\n    two'\n  description: d\n";
        assert_eq!(conformance_tests(tests), ["'[sig] one two'"]);
    }
}
