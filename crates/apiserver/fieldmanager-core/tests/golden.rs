//! Golden scripts: writes in, field ownership out. `KNARR_BLESS=1` rewrites the results.
//!
//! Blocks are separated by empty lines. `SERVE version` takes an openAPIV3Schema, or no body to
//! stop serving the version. `APPLY`, `FORCE` and `UPDATE manager version` take an object. The
//! result follows in lines that begin with `=> `: the object and its managers' fields, or the
//! error.

use std::fmt::Write as _;
use std::fs;

use knarr_fieldmanager_core::Mode;
use knarr_json_core::Value;
use knarr_test_runner::{golden, test_path};

use crate::object::Object;

fn check(file: &str) {
    let path = test_path!("golden").join(file);
    let script = fs::read_to_string(&path).unwrap();
    let mut object = Object::new();
    let mut out = String::new();
    for block in script.trim_end().split("\n\n") {
        play(&mut object, block, &mut out);
    }
    let out = out.trim_end().to_owned() + "\n";
    golden::check(&path, &out);
}

fn play(object: &mut Object, block: &str, out: &mut String) {
    let lines: Vec<&str> = block.lines().filter(|line| !line.starts_with("=> ")).collect();
    lines.iter().for_each(|line| writeln!(out, "{line}").unwrap());
    let mut request = lines.into_iter().filter(|line| !line.starts_with('#'));
    if let Some(command) = request.next() {
        let body = request.collect::<Vec<_>>().join("\n");
        let answer = answer(object, command, &body);
        answer.lines().for_each(|line| writeln!(out, "=> {line}").unwrap());
    }
    out.push('\n');
}

fn answer(object: &mut Object, command: &str, body: &str) -> String {
    let words: Vec<&str> = command.split(' ').collect();
    let body = (!body.is_empty()).then(|| serde_saphyr::from_str::<Value>(body).unwrap());

    let result = match words[..] {
        ["NEW"] => {
            object.live = None;
            return String::new();
        }
        ["SERVE", version] => {
            object.serve(version, body);
            return String::new();
        }
        ["UPDATE", manager, version] => {
            object.update((manager, version), body.unwrap_or_default());
            Ok(())
        }
        [verb, manager, version] => {
            let mode = if verb == "FORCE" { Mode::Force } else { Mode::Fail };
            object.apply((manager, version), body.unwrap_or_default(), mode)
        }
        _ => panic!("no command {command}"),
    };

    match result {
        Ok(()) => shown(object),
        Err(refusal) => refusal.message(),
    }
}

fn shown(object: &Object) -> String {
    let mut lines = vec![object.content().to_string()];
    for entry in object.managed_fields() {
        let word = |key: &str| entry[key].as_str().unwrap_or("-");
        let version = word("apiVersion").trim_start_matches("example.com/");
        let manager = word("manager");
        let operation = word("operation");
        let fields = &entry["fieldsV1"];
        lines.push(format!("{manager} {operation} {version} {}: {fields}", word("time")));
    }
    lines.join("\n")
}

#[test]
fn leaf_field_ownership_matches_the_golden_script() {
    check("leaves.txt");
}

#[test]
fn list_ownership_matches_the_golden_script() {
    check("lists.txt");
}

#[test]
fn manager_entries_match_the_golden_script() {
    check("managers.txt");
}

#[test]
fn ownership_across_api_versions_matches_the_golden_script() {
    check("versions.txt");
}
