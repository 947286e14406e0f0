//! Compares the reader with SQLite itself, through Python, on seeded databases.

use std::fs;
use std::path::Path;
use std::process::Command;

use knarr_k3s_core::kine;
use knarr_test_runner::seeds;

/// Writes, deletes and compacts at random, and exits in an open transaction whose pages have
/// spilled into the WAL. Prints what SQLite finds before that transaction.
const WRITER: &str = r#"
import os, random, sqlite3, sys
random.seed(int(sys.argv[2]))
db = sqlite3.connect(sys.argv[1], isolation_level=None)
db.executescript(f"""PRAGMA page_size={random.choice([512, 1024, 4096, 65536])};
  PRAGMA auto_vacuum={random.choice([0, 1])}; PRAGMA synchronous=OFF; PRAGMA journal_mode=WAL;
  PRAGMA wal_autocheckpoint={random.choice([0, 50, 1000])};
  CREATE TABLE kine (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT, created INTEGER,
    deleted INTEGER, create_revision INTEGER, prev_revision INTEGER, lease INTEGER, value BLOB,
    old_value BLOB);
  CREATE INDEX kine_name_index ON kine (name);""")
def put(id, size):
    db.execute("INSERT INTO kine VALUES (?, ?, 0, ?, ?, -1, 0, ?, NULL)", (id,
        f"/registry/{random.randrange(80)}", random.random() < 0.2, id // 2 + 1,
        random.randbytes(size)))
id = 0
for _ in range(300):
    id += random.choice([1, 1, 1, 200, 1 << random.randrange(54)])
    put(id, random.randrange(random.choice([1, 100, 600, 5000, 5000, 70000])))
    if random.random() < 0.02:
        db.execute("DELETE FROM kine WHERE id NOT IN (SELECT MAX(id) FROM kine GROUP BY name)")
for row in db.execute("""SELECT name, create_revision, id, lower(hex(value)) FROM kine
        WHERE id IN (SELECT MAX(id) FROM kine GROUP BY name) AND deleted = 0 ORDER BY name"""):
    print(*row, flush=True)
db.executescript("PRAGMA cache_size=1; BEGIN")
for n in range(20):
    put(id + 1 + n, 40000)
os._exit(0)
"#;

/// The database, its WAL, and the expected state.
fn write(dir: &Path, seed: u64) -> (Vec<u8>, Vec<u8>, String) {
    let file = dir.join(seed.to_string());
    let mut python = Command::new("python3");
    let output = python.args(["-c", WRITER]).arg(&file).arg(seed.to_string()).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let wal = fs::read(dir.join(format!("{seed}-wal"))).unwrap();
    (fs::read(file).unwrap(), wal, String::from_utf8(output.stdout).unwrap())
}

#[test]
fn kine_database_is_read_at_its_last_commit() {
    let dir = tempfile::tempdir().unwrap();
    seeds::for_each(8, |seed| {
        let (file, wal, expected) = write(dir.path(), seed);
        let state = kine::read(&file, &wal).unwrap();
        let lines = state.entries.iter().map(|(key, entry)| {
            let value: String = entry.value.iter().map(|byte| format!("{byte:02x}")).collect();
            let key = String::from_utf8_lossy(key);
            format!("{key} {} {} {value}\n", entry.create_revision, entry.mod_revision)
        });
        assert!(expected.lines().count() > 40 && lines.collect::<String>() == expected);
    });
}

#[test]
fn corrupt_kine_database_does_not_panic_or_hang() {
    let dir = tempfile::tempdir().unwrap();
    let mut errors = 0;
    seeds::for_each(2, |seed| {
        write(dir.path(), seed);
        // Closing the last connection moves the WAL into the file, where no checksum protects it.
        let script = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).execute('VACUUM')";
        let path = dir.path().join(seed.to_string());
        assert!(
            Command::new("python3").args(["-c", script]).arg(&path).status().unwrap().success()
        );

        let intact = fs::read(path).unwrap();
        let mut generator = knarr_random_core::Random(seed);
        let mut random = |end| generator.index(end);

        for _ in 0..300 {
            let mut file = intact.clone();
            for _ in 0..=random(20) {
                let offset = random(file.len() / 512) * 512 + [random(16), random(512)][random(2)];
                file[offset] = [0, 1, 0xff, random(256) as u8][random(4)];
            }
            errors += usize::from(kine::read(&file, &[]).is_err());
        }

        assert!(kine::read(&intact[..intact.len() / 8], &[]).is_err());
    });
    assert!(errors > 10, "only {errors} damaged files were refused");
}
