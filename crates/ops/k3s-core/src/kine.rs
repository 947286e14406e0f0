//! Reads the table of kine, the etcd API over SQL that k3s uses by default.
//!
//! The table is a log: each write appends a row, whose ID is its revision. A key's row with the
//! highest ID is its current version, or its tombstone.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use crate::sqlite::{Column, Database, Error};

const COLUMNS: [&str; 8] =
    ["id", "name", "created", "deleted", "create_revision", "prev_revision", "lease", "value"];

/// The current version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The revision that created the key.
    pub create_revision: i64,
    /// The revision of this version.
    pub mod_revision: i64,
    /// The value.
    pub value: Vec<u8>,
}

/// The keys that exist.
#[derive(Debug, Default)]
pub struct State {
    /// The newest revision.
    pub revision: i64,
    /// Includes kine's own keys, which are outside `/registry/`.
    pub entries: BTreeMap<Vec<u8>, Entry>,
}

/// Reads the current state from `state.db` and `state.db-wal`.
///
/// # Errors
/// The database is damaged, or not kine's.
pub fn read(file: &[u8], wal: &[u8]) -> Result<State, Error> {
    use Column::{Bytes, Integer};

    let database = Database::open(file, wal)?;
    let (root, sql) = database.table("kine")?.ok_or(Error("it has no table named kine"))?;
    let sql = String::from_utf8_lossy(&sql);
    // In `CREATE TABLE`, each column's definition begins with its name.
    let names = sql.split(['(', ',']).skip(1).filter_map(|it| it.split_whitespace().next());
    if !names.take(COLUMNS.len()).eq(COLUMNS) {
        return Err(Error("its table kine has unknown columns"));
    }

    let mut state = State::default();
    database.scan(root, |id, columns| {
        let [_, Bytes(name), Integer(created), Integer(deleted), Integer(first), _, _, value, ..] =
            columns
        else {
            return Err(Error("a row of its table kine has unknown types"));
        };

        state.revision = id;
        if *deleted != 0 {
            state.entries.remove(*name);
            return Ok(());
        }

        let value = if let Bytes(value) = value { value.to_vec() } else { Vec::new() };
        let is_creation = *created != 0 || *first <= 0;
        let create_revision = if is_creation { id } else { *first };
        state.entries.insert(name.to_vec(), Entry { create_revision, mod_revision: id, value });
        Ok(())
    })?;
    Ok(state)
}
