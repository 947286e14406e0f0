//! The installed files below a prefix, and the previous release that an upgrade keeps.
//!
//! ```text
//! PREFIX/bin/knarr                             the binary
//! PREFIX/libexec/knarr/lock                    private, as any reader could hold the lock
//! PREFIX/libexec/knarr/release-url             written by get.sh, as is release-public-key
//! PREFIX/libexec/knarr/staging/                the work of a running upgrade
//! PREFIX/libexec/knarr/previous/knarr          the previous binary
//! PREFIX/libexec/knarr/previous/files/         its other files, by absolute path
//! PREFIX/libexec/knarr/previous/upgrade.json   the record
//! ```
//!
//! `previous` counts only while it has a record, which is written last and removed first.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use knarr_upgrade_core::Error;
use knarr_upgrade_core::plan::Record;
use tokio::process::Command;

use crate::{Package, failed, files, program};

const BINARY: &str = "bin/knarr";
/// Marks an installation by `install.sh`.
const UNINSTALLER: &str = "bin/knarr-uninstall";
const OWN_DIR: &str = "libexec/knarr";
const PREVIOUS: &str = "libexec/knarr/previous";
const PREVIOUS_BINARY: &str = "libexec/knarr/previous/knarr";
const RECORD: &str = "libexec/knarr/previous/upgrade.json";
/// Each package manager's query for a file's owner, and its command to upgrade.
const PACKAGE_MANAGERS: [(&str, &str, &str); 2] =
    [("dpkg-query", "--search", "dpkg -i"), ("rpm", "-qf", "rpm -U")];

/// An installation that this process has locked.
#[derive(Debug)]
pub struct Installation {
    prefix: PathBuf,
    _lock: File,
}

/// A private directory, removed on drop. It is below the prefix, as `/tmp` may be `noexec`.
#[derive(Debug)]
pub struct Staging(PathBuf);

impl Staging {
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// The new content of an installed file.
    fn staged(&self, file: &str) -> PathBuf {
        self.path("root").join(file.trim_start_matches('/'))
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // The next upgrade removes what is left.
        let _ = files::remove(&self.0);
    }
}

impl Installation {
    /// Locks the installation that a program belongs to, as its binary or its previous binary.
    /// Fails if a package manager owns it.
    pub async fn open(program: &Path) -> Result<Self, Error> {
        let is_prefix =
            |dir: &&Path| [BINARY, PREVIOUS_BINARY].iter().any(|it| dir.join(it) == program);
        let prefix = program.ancestors().find(is_prefix).ok_or_else(|| {
            Error(format!(
                "{} is not an installed binary (PREFIX/{BINARY}): run the installed one, or the \
                 tarball's install.sh",
                program.display()
            ))
        })?;
        refuse_package(prefix).await?;

        let dir = prefix.join(OWN_DIR);
        fs::create_dir_all(&dir).map_err(failed("create", &dir))?;
        let lock_path = dir.join("lock");
        let lock = OpenOptions::new().append(true).create(true).mode(0o600).open(&lock_path);
        let lock = lock.map_err(failed("open", &lock_path))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => Error("another upgrade is running: wait for it".to_owned()),
            TryLockError::Error(error) => failed("lock", &lock_path)(error),
        })?;

        Ok(Self { prefix: prefix.to_owned(), _lock: lock })
    }

    /// The installed binary.
    pub fn binary(&self) -> PathBuf {
        self.prefix.join(BINARY)
    }

    /// The binary that the last upgrade replaced.
    pub fn previous_binary(&self) -> PathBuf {
        self.prefix.join(PREVIOUS_BINARY)
    }

    /// The value that `get.sh` has recorded for a flag.
    pub fn recorded(&self, flag: &str) -> Result<Option<String>, Error> {
        let text = read(&self.prefix.join(OWN_DIR).join(flag))?;
        Ok(text.map(|text| text.trim().to_owned()))
    }

    /// The record of the last upgrade, if its previous release is kept.
    pub fn record(&self) -> Result<Option<Record>, Error> {
        let file = self.prefix.join(RECORD);
        let parse = |text: String| {
            let why = |error| format!("{error}; delete it to give up the rollback");
            serde_json::from_str(&text).map_err(why).map_err(failed("read", &file))
        };
        read(&file)?.map(parse).transpose()
    }

    /// Replaces the record.
    pub fn write_record(&self, record: &Record) -> Result<(), Error> {
        let file = self.prefix.join(RECORD);
        let json = serde_json::to_vec_pretty(record).map_err(failed("write", &file))?;
        knarr_pki::write_private(&file, &json)
            .map_err(|why| Error(format!("failed to write {why}")))
    }

    /// Creates an empty staging directory.
    pub fn staging(&self) -> Result<Staging, Error> {
        let dir = self.prefix.join(OWN_DIR).join("staging");
        files::remove(&dir)
            .and_then(|()| DirBuilder::new().mode(0o700).create(&dir))
            .map_err(failed("create", &dir))?;
        Ok(Staging(dir))
    }

    /// Prepares the files to install, and returns their paths. That is only the binary, unless
    /// `install.sh` made this installation.
    pub async fn stage(&self, package: &Package, staging: &Staging) -> Result<Vec<String>, Error> {
        let root = staging.path("root");
        let binary = self.binary().display().to_string();

        if self.prefix.join(UNINSTALLER).exists() {
            let mut command = Command::new("sh");
            command.arg(package.dir.join("install.sh"));
            command.env("DESTDIR", &root).env("PREFIX", &self.prefix);
            let installed = program::output(command).await;
            installed
                .map_err(|error| Error(format!("the tarball's install.sh failed: {error}")))?;
        } else {
            files::replace(&package.binary(), &staging.staged(&binary), files::link_or_copy)
                .map_err(failed("write to", &root))?;
        }

        let staged = files::list(&root).map_err(failed("read", &root))?;
        let paths = staged.iter().filter_map(|file| file.strip_prefix(&root).ok());
        // A link is the administrator's, such as a masked unit.
        let paths = paths.map(|path| Path::new("/").join(path)).filter(|path| !path.is_symlink());
        let paths: Vec<_> = paths.map(|path| path.display().to_string()).collect();

        if !paths.contains(&binary) {
            return Err(Error(format!("the tarball's install.sh does not install {binary}")));
        }
        Ok(paths)
    }

    /// Keeps the current content of the record's files, in place of an earlier upgrade's.
    pub fn keep_previous(&self, record: &Record) -> Result<(), Error> {
        self.discard_previous()?;
        for file in record.files.iter().map(Path::new).filter(|file| file.exists()) {
            files::replace(file, &self.previous_copy(file), files::link_or_copy)
                .map_err(failed("keep a copy of", file))?;
        }
        self.write_record(record)
    }

    /// Installs the staged files.
    pub fn install(&self, record: &Record, staging: &Staging) -> Result<(), Error> {
        record.files.iter().try_for_each(|file| {
            files::replace(&staging.staged(file), file.as_ref(), files::copy)
                .map_err(failed("replace", file.as_ref()))
        })
    }

    /// Puts the previous files back, and removes those that the new release has added. The caller
    /// has run the previous binary, so that one exists.
    pub fn restore(&self, record: &Record) -> Result<(), Error> {
        record.files.iter().map(Path::new).try_for_each(|file| {
            let kept = self.previous_copy(file);
            let restored = kept.try_exists().and_then(|is_kept| match is_kept {
                // A file that the upgrade could not replace cannot be restored either.
                true if files::is_equal(&kept, file) => Ok(()),
                true => files::replace(&kept, file, files::link_or_copy),
                false => files::remove(file),
            });
            restored.map_err(failed("restore", file))
        })
    }

    /// Removes the previous release and the record.
    pub fn discard_previous(&self) -> Result<(), Error> {
        let paths = [RECORD, PREVIOUS].map(|path| self.prefix.join(path));
        paths.iter().try_for_each(|path| files::remove(path).map_err(failed("remove", path)))
    }

    fn previous_copy(&self, file: &Path) -> PathBuf {
        match file == self.binary() {
            true => self.previous_binary(),
            false => {
                let relative = file.strip_prefix("/").unwrap_or(file);
                self.prefix.join(PREVIOUS).join("files").join(relative)
            }
        }
    }
}

fn read(file: &Path) -> Result<Option<String>, Error> {
    match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text.map(Some).map_err(failed("read", file)),
    }
}

async fn refuse_package(prefix: &Path) -> Result<(), Error> {
    let binary = prefix.join(BINARY);
    let refused = |owner: &str| Err(Error(format!("{} belongs to {owner}", binary.display())));
    let path = std::env::var_os("PATH").unwrap_or_default();

    for (query, flag, upgrade) in PACKAGE_MANAGERS {
        let dirs = std::env::split_paths(&path).chain(["/usr/bin".into()]);
        let Some(query) = dirs.map(|dir| dir.join(query)).find(|it| it.exists()) else { continue };

        let mut command = Command::new(&query);
        command.arg(flag).arg(&binary);
        let output = knarr_os::exec::run(command, &[], program::TIMEOUT).await;
        let output = output.map_err(|error| Error(error.to_string()))?;

        // The query exits with 1 if no package owns the file.
        match output.status.code() {
            Some(0) => return refused(&format!("a package: install the new one with `{upgrade}`")),
            Some(1) => {}
            _ => {
                let stderr = String::from_utf8_lossy(&output.stderr);
                return Err(failed("find the package of", &binary)(stderr.trim()));
            }
        }
    }

    if prefix == Path::new("/usr") && !prefix.join(UNINSTALLER).exists() {
        return refused("the distribution or a container image: upgrade that instead");
    }
    Ok(())
}
