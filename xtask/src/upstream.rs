//! `cargo xtask upstream DIR [OLD_DIR]`: writes the version of a tree of Kubernetes into the tables
//! of kinds, fields and feature gates, and prints what changed. With the tree of the previous
//! version, it also compares RBAC, flags and conformance tests. That is the version's work list.

mod trees;
pub(crate) mod versions;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use crate::{feature_gates, kinds, types};

/// The rows of a table by their qualified names.
type Rows = BTreeMap<String, String>;

/// A table: its title, its file, and the parser of its rows in a minor version.
type Table = (&'static str, &'static str, fn(&str, u32) -> Rows);

const TABLES: [Table; 3] = [
    ("kinds", kinds::OUT, kind_rows),
    ("fields", types::OUTPUT, field_rows),
    ("feature gates", feature_gates::OUTPUT, feature_gates::rows_of),
];

/// Runs the chore.
pub fn run(args: &[String]) -> Result<(), String> {
    let ([tree] | [tree, _]) = args else {
        return Err("name the root of a Kubernetes source tree".to_owned());
    };

    let minor = feature_gates::minor_of(Path::new(tree))?;
    let before: Vec<Rows> = TABLES.iter().map(|it| read(it, minor)).collect::<Result<_, _>>()?;
    generate(tree, minor)?;
    for (table, before) in TABLES.iter().zip(before) {
        report(table.0, &before, &read(table, minor)?);
    }

    let Some(old) = args.get(1) else {
        println!("RBAC, flags and conformance tests are not compared: name the old tree too");
        return Ok(());
    };
    for part in &trees::PARTS {
        report(part.0, &trees::read(Path::new(old), part)?, &trees::read(Path::new(tree), part)?);
    }
    Ok(())
}

fn report(title: &str, before: &Rows, after: &Rows) {
    let changes = differences(before, after);
    println!("{title}: {} differences in {} rows", changes.len(), after.len());
    changes.iter().for_each(|change| println!("  {}", change.trim_end()));
}

fn read((_, file, parse): &Table, minor: u32) -> Result<Rows, String> {
    Ok(parse(&fs::read_to_string(file).map_err(|error| format!("{file}: {error}"))?, minor))
}

fn generate(tree: &str, minor: u32) -> Result<(), String> {
    let flag = |name: &str, path: &str| [name.to_owned(), format!("{tree}/{path}")];
    feature_gates::generate(Path::new(tree), minor)?;

    let mut args = vec!["--version".to_owned(), format!("1.{minor}")];
    args.extend(flag("--go-api", "staging/src/k8s.io/api"));
    args.extend(flag("--go-apimachinery", "staging/src/k8s.io/apimachinery"));
    if Path::new(tree).join("api/discovery").is_dir() {
        args.extend(flag("--discovery", "api/discovery"));
        args.extend(flag("--swagger", "api/openapi-spec/swagger.json"));
        kinds::run(&args)?;
    } else {
        println!("{tree} has no api/discovery: the kinds are not regenerated");
    }
    types::run(&args).map(|report| print!("{report}"))
}

/// A row's first word and the rest.
fn split(row: &str) -> (&str, &str) {
    row.trim().split_once(' ').unwrap_or((row.trim(), ""))
}

fn kind_rows(table: &str, minor: u32) -> Rows {
    let mut rows = Rows::new();
    let mut resource = String::new();
    for (name, rest) in versions::rows_of(table, minor).map(split) {
        if name.starts_with('/') {
            rows.insert(format!("{resource}{name}"), rest.to_owned());
        } else if let [group, version, rest] = rest.splitn(3, ' ').collect::<Vec<_>>()[..] {
            resource = format!("{group}/{version}/{name}");
            rows.insert(resource.clone(), rest.to_owned());
        }
    }
    rows
}

fn field_rows(table: &str, minor: u32) -> Rows {
    let mut rows = Rows::new();
    let mut package = "";
    let mut owner = String::new();

    for line in versions::rows_of(table, minor) {
        if let Some(name) = line.strip_prefix("package ") {
            package = name;
        } else if let Some((name, rest)) = line.strip_prefix("type ").map(split) {
            owner = format!("{package}.{name}");
            rows.insert(owner.clone(), rest.to_owned());
        } else {
            let (name, rest) = split(line);
            rows.insert(format!("{owner}.{name}"), rest.to_owned());
        }
    }
    rows
}

/// A line per added (`+`), changed (`~`) and removed (`-`) row.
fn differences(before: &Rows, after: &Rows) -> Vec<String> {
    let changed = after.iter().filter_map(|(name, new)| match before.get(name) {
        None => Some(format!("+ {name} {new}")),
        Some(old) => (old != new).then(|| format!("~ {name} {old} => {new}")),
    });
    let removed = before.keys().filter(|name| !after.contains_key(*name));
    changed.chain(removed.map(|name| format!("- {name}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differences_name_fields_and_subresources_with_their_owner() {
        let before = "# Header\npackage p\ntype A\n type 1 string ?\n old 2 bool *\n";
        let after = "package p\ntype A\n type 1 string ! \n new 3 bool * gate=G\n";
        let wanted =
            ["+ p.A.new 3 bool * gate=G", "~ p.A.type 1 string ? => 1 string !", "- p.A.old"];
        assert_eq!(differences(&field_rows(before, 36), &field_rows(after, 36)), wanted);
        let before = "jobs batch v1 Job\n";
        let after = "jobs batch v1 Job\n  /status batch/v1.Job get\n";
        let wanted = ["+ batch/v1/jobs/status batch/v1.Job get"];
        assert_eq!(differences(&kind_rows(before, 36), &kind_rows(after, 36)), wanted);
    }
}
