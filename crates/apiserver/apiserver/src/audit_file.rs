//! The audit log file, rotated by size, with upstream's file names and limits.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::server::now;

/// The audit log file and its rotation limits.
#[derive(Clone, Debug)]
pub struct AuditLog {
    /// `-` is the standard output.
    pub path: PathBuf,
    /// The output format.
    pub format: Format,
    /// Size at which the file is rotated, in bytes.
    pub max_size: u64,
    /// Maximum age of rotated files; zero means no limit.
    pub max_age: Duration,
    /// Maximum number of rotated files; zero means no limit.
    pub max_backups: usize,
}

/// The audit log format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// One JSON object per line.
    Json,
    /// A line of text.
    Legacy,
}

pub(crate) struct AuditFile {
    log: AuditLog,
    /// `None` is the standard output.
    file: Option<File>,
    size: u64,
}

impl AuditFile {
    pub(crate) fn open(log: AuditLog) -> io::Result<Self> {
        if log.path.as_os_str() == "-" {
            return Ok(Self { log, file: None, size: 0 });
        }
        if let Some(dir) = log.path.parent() {
            fs::create_dir_all(dir)?;
        }
        let file = append(&log.path)?;
        let size = file.metadata()?.len();
        Ok(Self { log, file: Some(file), size })
    }

    pub(crate) fn write(&mut self, line: &str) -> io::Result<()> {
        let Some(file) = &mut self.file else { return io::stdout().write_all(line.as_bytes()) };
        let len = line.len() as u64;
        if self.size > 0 && self.size + len > self.log.max_size {
            match fs::rename(&self.log.path, self.log.backup()) {
                // Already rotated: externally, or here when the new file could not be opened.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                renamed => renamed?,
            }
            *file = append(&self.log.path)?;
            self.size = 0;
            self.log.delete_old_backups()?;
        }

        file.write_all(line.as_bytes())?;
        self.size += len;
        Ok(())
    }
}

fn append(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o600).open(path)
}

impl AuditLog {
    /// The prefix and suffix of rotated files' names.
    fn around(&self) -> (String, String) {
        let part = |part: Option<&std::ffi::OsStr>| part.map(|part| part.to_string_lossy().into());
        let stem: String = part(self.path.file_stem()).unwrap_or_default();
        let ending: Option<String> = part(self.path.extension());
        (stem + "-", ending.map(|ending| format!(".{ending}")).unwrap_or_default())
    }

    fn backup(&self) -> PathBuf {
        let (before, after) = self.around();
        let time = now().strftime("%Y-%m-%dT%H-%M-%S.%3f");
        self.path.with_file_name(format!("{before}{time}{after}"))
    }

    /// Deletes rotated files beyond the age or count limit.
    fn delete_old_backups(&self) -> io::Result<()> {
        let (prefix, suffix) = self.around();
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty());
        let mut backups: Vec<PathBuf> = fs::read_dir(dir.unwrap_or(Path::new(".")))?
            .filter_map(|entry| Some(entry.ok()?.path()))
            .filter(|path| {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                let time = name.strip_prefix(&*prefix).and_then(|rest| rest.strip_suffix(&*suffix));
                time.is_some_and(is_backup_time)
            })
            .collect();

        // Newest first: the names sort by time.
        backups.sort_unstable_by(|a, b| b.cmp(a));
        let max_count = if self.max_backups == 0 { usize::MAX } else { self.max_backups };
        for (index, path) in backups.iter().enumerate() {
            let written = fs::metadata(path).and_then(|file| file.modified());
            let age = written.ok().and_then(|time| SystemTime::now().duration_since(time).ok());
            let is_old = !self.max_age.is_zero() && age.is_some_and(|age| age > self.max_age);
            if index >= max_count || is_old {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

/// Whether a text has the form of the time in a backup's name.
fn is_backup_time(text: &str) -> bool {
    text.len() == "2006-01-02T15-04-05.000".len() && text.as_bytes()["2006-01-02".len()] == b'T'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_log_is_rotated_and_old_backups_are_deleted() {
        let dir = tempfile::tempdir().expect("a folder");
        fs::write(dir.path().join("audit-notes.log"), "").expect("written");
        let path = dir.path().join("audit.log");
        let log = AuditLog {
            path,
            format: Format::Json,
            max_size: 10,
            max_age: Duration::ZERO,
            max_backups: 2,
        };

        let mut file = AuditFile::open(log).expect("open");
        for line in ["1111\n", "2222\n", "3333\n", "44444444444\n", "5\n", "6\n"] {
            file.write(line).expect("written");
            std::thread::sleep(Duration::from_millis(2));
        }

        let mut texts: Vec<String> = fs::read_dir(dir.path())
            .expect("a folder")
            .map(|entry| fs::read_to_string(entry.expect("an entry").path()).expect("a text"))
            .collect();
        texts.sort();
        assert_eq!(texts, ["", "3333\n", "44444444444\n", "5\n6\n"]);
    }
}
