//! Selects the test groups that CI runs, from the Git history alone. A commit therefore gets the
//! same selection on every machine, with or without a cache.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::table::Table;

/// A clone does not say which of its commits are new, so those this close to `HEAD` count.
const RECENT_SECONDS: u64 = 6 * 3600;
/// The source paths of knarr and of the end-to-end tests.
const CODE: [&str; 6] = [".cargo", "Cargo.lock", "Cargo.toml", "app", "crates", "e2e"];

/// The groups that `files` affect: those with the most of them first, then the shortest.
/// Code that no group lists may affect any, so it selects all.
pub(super) fn groups<'a>(table: &'a Table, files: &[PathBuf]) -> Vec<&'a str> {
    let is_unlisted_code = |file: &PathBuf| {
        CODE.iter().any(|path| file.starts_with(path))
            && !table.groups.values().any(|group| group.covers(file))
    };
    let selects_all = files.iter().any(is_unlisted_code);

    let mut selected = Vec::new();
    for (name, group) in &table.groups {
        let changed = files.iter().filter(|file| group.covers(file)).count();
        if changed > 0 || selects_all {
            selected.push((Reverse(changed), group.duration(), name.as_str()));
        }
    }

    selected.sort();
    selected.into_iter().map(|(_, _, name)| name).collect()
}

/// The files that recent commits or the working tree changed; all files if no commit is older.
pub(super) fn files(root: &Path) -> Result<Vec<PathBuf>, String> {
    let committed = git(root, "log -1 --format=%ct")?;
    let committed = committed.trim().parse::<u64>().map_err(|error| error.to_string())?;
    let before = committed.saturating_sub(RECENT_SECONDS);

    // With --first-parent, a merged branch is as recent as its merge.
    let base = git(root, &format!("rev-list -1 --first-parent --min-age={before} HEAD"))?;
    let files = match base.trim() {
        "" => git(root, "ls-files -z")?,
        base => git(root, &format!("diff -z --name-only --no-renames {base}"))?,
    };
    Ok(files.split_terminator('\0').map(PathBuf::from).collect())
}

fn git(root: &Path, args: &str) -> Result<String, String> {
    let output = Command::new("git").current_dir(root).args(args.split(' ')).output();
    let output = output.map_err(|error| format!("failed to run git: {error}"))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(format!("git {args}: {}", String::from_utf8_lossy(&output.stderr))),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const TABLE: &str = "
        no-rerun = []
        gate = {}
        groups.dns = { minutes = 2, paths = ['crates/dns'], modules = ['names'] }
        groups.host = { minutes = 17, paths = ['crates/net', 'scripts/package'] }
        groups.network = { minutes = 1, paths = ['crates/net', 'crates/dns-core'] }";

    fn selected(files: &[&str]) -> String {
        let table: Table = toml::from_str(TABLE).unwrap();
        groups(&table, &Vec::from_iter(files.iter().map(PathBuf::from))).join(" ")
    }

    #[test]
    fn change_selects_the_groups_that_list_it() {
        assert_eq!(selected(&["crates/dns/src/lib.rs"]), "dns");
        assert_eq!(selected(&["crates/dns-core/src/lib.rs"]), "network");
        assert_eq!(selected(&["e2e/tests/names.rs"]), "dns");
        assert_eq!(selected(&["e2e/tests/names/long.rs"]), "dns");
        assert_eq!(selected(&["CHANGELOG.md", "xtask/src/main.rs"]), "");
    }

    #[test]
    fn group_with_the_most_changes_is_first_and_then_the_shortest() {
        assert_eq!(selected(&["crates/net/src/lib.rs"]), "network host");
        assert_eq!(selected(&["crates/net/src/lib.rs", "scripts/package"]), "host network");
    }

    #[test]
    fn code_that_no_group_lists_selects_all_groups() {
        assert_eq!(selected(&["Cargo.lock"]), "network dns host");
        assert_eq!(selected(&["crates/json/src/lib.rs", "scripts/package"]), "host network dns");
    }

    /// Commits a new file, `hours` after a fixed date.
    fn commit(root: &Path, file: &str, hours: u64) {
        fs::write(root.join(file), file).unwrap();
        git(root, "add --all").unwrap();

        let mut command = Command::new("git");
        command.args("-c user.name=a -c user.email=a@example.com commit -qm a".split(' '));
        command.env("GIT_COMMITTER_DATE", format!("{} +0000", 1_700_000_000 + hours * 3600));
        assert!(command.current_dir(root).status().unwrap().success());
    }

    #[test]
    fn recent_commits_and_uncommitted_edits_count_as_changes() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let assert_changed = |expected: &[&str]| {
            assert_eq!(files(root).unwrap(), Vec::from_iter(expected.iter().map(PathBuf::from)));
        };
        git(root, "init").unwrap();

        commit(root, "a", 0);
        commit(root, "b", 1);
        assert_changed(&["a", "b"]);

        commit(root, "c", 20);
        commit(root, "d", 25);
        assert_changed(&["c", "d"]);

        fs::write(root.join("a"), "edited").unwrap();
        assert_changed(&["a", "c", "d"]);
    }
}
