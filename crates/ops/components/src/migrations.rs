//! The ordered table of migrations, which convert the state of earlier releases once.
//!
//! Every step is idempotent, and progress is recorded only after it. A crash therefore repeats a
//! step, and never skips one.
//!
//! * Local files are migrated at the start. The directory's [state format](state_format) records
//!   it.
//! * The shared store is migrated once every server knows the step; see [`store`]. Until then,
//!   servers must read both forms.

pub(crate) mod store;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use knarr_api_core::ObjectKey;
use knarr_apiserver_core::{Config, namespace_restriction};
use knarr_process::fatal::Fatal;
use knarr_process::state_format;

use self::store::{Lists, NAMESPACES, StoreStep, Write};

struct Migration {
    /// The first state format that has its result.
    format: u32,
    /// The store records it, so it never changes.
    name: &'static str,
    step: Step,
}

enum Step {
    /// Gets each data directory and each node's state directory, which may be one, or be new.
    Local(fn(&Path) -> io::Result<()>),
    Store(StoreStep),
}

const MIGRATIONS: &[Migration] = &[
    Migration { format: 6, name: "keep-allocatable-memory", step: Step::Local(mark_unreserved) },
    Migration { format: 6, name: "keep-published-ports", step: Step::Local(keep_ports) },
    Migration {
        format: 6,
        name: namespace_restriction::MIGRATION,
        step: Step::Store(StoreStep { reads: namespace_restriction::RESOURCES, plan: host_access }),
    },
];

/// Brings a directory that this process has locked to the current state format.
pub fn migrate_directory(dir: &Path) -> Result<(), Fatal> {
    migrate_with(MIGRATIONS, dir)
}

fn migrate_with(migrations: &[Migration], dir: &Path) -> Result<(), Fatal> {
    let format = state_format::read(dir)?;

    for Migration { name, step, .. } in migrations.iter().filter(|it| it.format > format) {
        let Step::Local(run) = step else { continue };
        run(dir).map_err(|error| {
            let dir = dir.display();
            Fatal(format!(
                "the migration {name} of {dir} failed: {error}; the next start repeats it"
            ))
        })?;
    }
    state_format::write(dir)
}

/// The file of a node that gets no default memory reservation.
pub(crate) fn unreserved_marker(state: &Path) -> PathBuf {
    knarr_node_identity::file(state, "no-default-reservation")
}

/// The file of the published ports that stay open although the host's firewall would close them.
pub(crate) fn kept_ports_file(state: &Path) -> PathBuf {
    knarr_node_identity::file(state, "kept-open-ports")
}

fn has_run_a_node(state: &Path) -> io::Result<bool> {
    Ok(state.join("runtime").try_exists()?
        || state.join("container-runtime-endpoint").try_exists()?)
}

/// Before state format 6, published ports bypassed the host's firewall and needed no rule.
fn keep_ports(state: &Path) -> io::Result<()> {
    if !has_run_a_node(state)? {
        return Ok(());
    }

    let file = kept_ports_file(state);
    std::fs::create_dir_all(knarr_os::files::parent(&file))?;
    knarr_host_network::exposure::keep_ports_in_use(&file)
}

/// With less allocatable memory, an existing node would reject or evict Pods that fit before.
fn mark_unreserved(state: &Path) -> io::Result<()> {
    if !has_run_a_node(state)? {
        return Ok(());
    }

    let marker = unreserved_marker(state);
    let dir = knarr_os::files::parent(&marker);
    std::fs::create_dir_all(dir)?;
    File::create(&marker)?;
    knarr_os::files::sync_dir(dir)
}

fn host_access(config: &Config, lists: &Lists) -> Vec<Write> {
    let patches = namespace_restriction::record_host_access(config, lists).into_iter();
    patches
        .map(|(name, patch)| Write { resource: NAMESPACES, key: ObjectKey::new("", &name), patch })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write as _;

    use super::*;

    fn log(dir: &Path, name: &str) -> io::Result<()> {
        write!(File::options().create(true).append(true).open(dir.join("log"))?, "{name} ")
    }

    #[test]
    fn table_is_ordered_and_its_names_are_unique() {
        assert!(MIGRATIONS.is_sorted_by_key(|it| it.format));
        assert!(MIGRATIONS.iter().all(|it| it.format <= state_format::FORMAT));

        let names = std::collections::BTreeSet::from_iter(MIGRATIONS.iter().map(|it| it.name));
        assert_eq!(names.len(), MIGRATIONS.len());
    }

    #[test]
    fn interrupted_migration_is_repeated_and_a_finished_one_is_not() {
        let local = |format, name, run| Migration { format, name, step: Step::Local(run) };
        let table = [
            local(5, "old", |dir| log(dir, "old")),
            local(6, "first", |dir| log(dir, "first")),
            local(6, "second", |dir| fs::metadata(dir.join("repaired")).and(log(dir, "second"))),
        ];
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::write(dir.join("format"), "5 0.5.0\n").unwrap();

        assert!(migrate_with(&table, dir).unwrap_err().0.contains("the migration second"));
        assert_eq!(state_format::read(dir).unwrap(), 5);

        fs::write(dir.join("repaired"), "").unwrap();
        for _ in 0..2 {
            migrate_with(&table, dir).unwrap();
        }
        assert_eq!(fs::read_to_string(dir.join("log")).unwrap(), "first second first second ");
    }

    #[test]
    fn only_a_node_that_has_run_keeps_its_allocatable_memory_and_its_ports() {
        for (entry, is_marked) in [("runtime", true), ("store", false)] {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join(entry)).unwrap();

            migrate_directory(dir.path()).unwrap();
            assert_eq!(unreserved_marker(dir.path()).exists(), is_marked, "{entry}");
            assert_eq!(kept_ports_file(dir.path()).exists(), is_marked, "{entry}");
        }
    }
}
