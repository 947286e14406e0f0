//! Fuzzes the SQLite reader.

use std::fs;
use std::process::Command;

use knarr_fuzz::with_memory_limit;
use knarr_k3s_core::kine;
use knarr_k3s_core::sqlite::{Database, Error};

/// Small pages, so that a few rows need an interior page and overflow pages. The last rows stay in
/// the WAL.
const WRITER: &str = r#"
import os, sqlite3, sys
db = sqlite3.connect(sys.argv[1], isolation_level=None)
db.executescript("""PRAGMA page_size=512; PRAGMA synchronous=OFF;
  CREATE TABLE kine (id INTEGER PRIMARY KEY, name TEXT, created INTEGER, deleted INTEGER,
    create_revision INTEGER, prev_revision INTEGER, lease INTEGER, value BLOB)""")
for id in range(1, 31):
    if id == 29:
        db.execute("PRAGMA journal_mode=WAL")
    db.execute("INSERT INTO kine VALUES (?, ?, 0, ?, ?, -1, 0.5, ?)", (id ** 3, f"/{id % 20}",
        id % 7 == 0, id ** 9, b"v" * (1100 if id == 5 else id)))
os._exit(0)
"#;

/// An input is the database, and its WAL from the first page that starts with the WAL's magic.
fn fuzz_sqlite(seeds: u64) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    assert!(Command::new("python3").args(["-c", WRITER]).arg(&path).status().unwrap().success());
    let [file, wal] = ["db", "db-wal"].map(|name| fs::read(dir.path().join(name)).unwrap());

    knarr_fuzz::run(seeds, &[[&file[..], &wal].concat(), file], None, |input| {
        let pages = input.chunks(512).position(|page| page.starts_with(b"\x37\x7f\x06"));
        let (file, wal) = input.split_at(pages.map_or(input.len(), |pages| pages * 512));
        let read = with_memory_limit(4096 + 64 * input.len(), || kine::read(file, wal));
        let Ok(state) = read else { return false };
        let sizes = state.entries.iter().map(|(key, entry)| key.len() + entry.value.len());
        assert!(sizes.sum::<usize>() <= input.len());
        true
    });
}

#[test]
fn sqlite_reader_survives_mutated_databases() {
    fuzz_sqlite(30);
}

/// Cells that share their bytes would multiply the size of a page by their number.
#[test]
fn overlapping_sqlite_cells_are_rejected() {
    let mut file = [0; 1024];
    file[..18].copy_from_slice(b"SQLite format 3\0\x02\0");
    file[59] = 1;
    file[512..517].copy_from_slice(&[13, 0, 0, 0, 20]);
    for (index, id) in (0..20).zip(1..) {
        let cell = 100 + 3 * index;
        file[521 + 2 * index] = cell as u8;
        file[512 + cell..][..3].copy_from_slice(&[127, id, 1]);
    }
    let scanned = Database::open(&file, &[]).unwrap().scan(2, |_, _| Ok(()));
    assert_eq!(scanned, Err(Error("the cells of a page overlap")));
}

mod long {
    #[test]
    fn sqlite_reader_survives_mutated_databases() {
        super::fuzz_sqlite(1500);
    }
}
