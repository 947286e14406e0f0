//! Decides which test groups CI runs. A group that passes leaves a record in the user's cache
//! directory: a digest of the group's files.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;
use std::{env, fs};

use sha2::{Digest, Sha256};

use super::table::{Group, Table};

/// Without a record, commits count as new if they are this close to `HEAD`.
const RECENT_SECONDS: usize = 6 * 3600;

struct State<'a> {
    name: &'a str,
    is_changed: bool,
    passed_at: Option<SystemTime>,
}

/// The groups to run in order, each with the reason.
pub(super) fn select<'a>(
    root: &Path,
    table: &'a Table,
) -> Result<Vec<(&'a str, &'static str)>, String> {
    let number = |args| git(root, args, &[])?.trim().parse::<usize>().map_err(|it| it.to_string());
    let committed = number("log -1 --format=%ct")?;
    let before = committed.saturating_sub(RECENT_SECONDS);
    let base = git(root, &format!("rev-list -1 --min-age={before} HEAD"), &[])?;
    if base.is_empty() {
        println!("the git history is too short to compare: all groups without a record are due");
    }
    let mut states = Vec::new();
    for (name, group) in &table.groups {
        let record = record_path(name);
        let is_changed = match fs::read_to_string(&record) {
            Ok(passed) => passed != digest(root, group)?,
            Err(_) if base.is_empty() => true,
            Err(_) => !git(root, &format!("diff --name-only {base}"), &group.paths())?.is_empty(),
        };
        let passed_at = fs::metadata(&record).and_then(|metadata| metadata.modified()).ok();
        states.push(State { name, is_changed, passed_at });
    }
    Ok(order(states, committed))
}

/// Orders the changed groups and then one more, least recently passed first. `offset` rotates the
/// groups without a record, as on a fresh CI machine.
fn order(mut states: Vec<State<'_>>, offset: usize) -> Vec<(&str, &'static str)> {
    let first = offset.checked_rem(states.len()).unwrap_or(0);
    states.rotate_left(first);
    states.sort_by_key(|state| state.passed_at);
    let changed = states.iter().filter(|state| state.is_changed);
    let next = states.iter().find(|state| !state.is_changed);
    let changed = changed.map(|state| (state.name, "its files changed"));
    changed.chain(next.map(|state| (state.name, "next in the rotation"))).collect()
}

/// A digest of the names and contents of the group's files in the working tree.
pub(super) fn digest(root: &Path, group: &Group) -> Result<String, String> {
    let files = git(root, "ls-files -z --cached --others --exclude-standard", &group.paths())?;
    let mut files = Vec::from_iter(files.split_terminator('\0'));
    files.sort_unstable();
    let mut digest = Sha256::new();
    for file in files {
        if let Ok(contents) = fs::read(root.join(file)) {
            digest.update(format!("{file}\0{}\0", contents.len()));
            digest.update(contents);
        }
    }
    Ok(format!("{:x}", digest.finalize()))
}

/// Records that a group has passed. Without a record it is only run more often.
pub(super) fn record(name: &str, digest: Result<String, String>) {
    let path = record_path(name);
    path.parent().map(fs::create_dir_all);
    let written = digest.and_then(|digest| fs::write(&path, digest).map_err(|it| it.to_string()));
    if let Err(error) = written {
        eprintln!("failed to record in {} that the group passed: {error}", path.display());
    }
}

fn record_path(name: &str) -> PathBuf {
    let set = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let home = || set("HOME").unwrap_or("/root".into()).join(".cache");
    set("XDG_CACHE_HOME").unwrap_or_else(home).join("knarr/passed-groups").join(name)
}

fn git(root: &Path, args: &str, paths: &[String]) -> Result<String, String> {
    let mut git = Command::new("git");
    git.current_dir(root).args(args.split_whitespace()).arg("--").args(paths);
    let output = git.output().map_err(|error| format!("failed to run git: {error}"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(format!("git {args}: {}", String::from_utf8_lossy(&output.stderr))),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn names(states: &[(&'static str, bool, Option<u64>)], offset: usize) -> Vec<&'static str> {
        let state = |&(name, is_changed, at): &(_, _, Option<u64>)| {
            let passed_at = at.map(|at| SystemTime::UNIX_EPOCH + Duration::from_secs(at));
            State { name, is_changed, passed_at }
        };
        order(states.iter().map(state).collect(), offset).into_iter().map(|it| it.0).collect()
    }

    #[test]
    fn changed_groups_run_before_the_one_that_waited_longest() {
        let states =
            [("a", false, Some(2)), ("b", true, Some(4)), ("c", false, Some(1)), ("d", true, None)];
        assert_eq!(names(&states, 0), ["d", "b", "c"]);
    }

    #[test]
    fn groups_without_records_rotate_with_the_offset() {
        let states = ["a", "b", "c"].map(|name| (name, false, None));
        assert_eq!([0, 1, 2, 3].map(|offset| names(&states, offset)), [["a"], ["b"], ["c"], ["a"]]);
    }
}
