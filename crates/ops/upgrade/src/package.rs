//! Unpacks a verified tarball, and checks that it is a release that runs on this machine.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;
use knarr_http_client::BoxError;
use knarr_upgrade_core::Error;
use knarr_upgrade_core::archive::{Contents, Kind};
use knarr_upgrade_core::release::{Build, version_of_directory};
use tar::EntryType;

use crate::{Source, Staging, Trust, program};

/// An unpacked release.
#[derive(Debug)]
pub struct Package {
    pub(crate) dir: PathBuf,
    /// The version that its binary reports.
    pub build: Build,
}

impl Package {
    /// Fetches, verifies and unpacks a release. Nothing of it runs before it is verified.
    pub async fn fetch(
        source: &Source,
        trust: &Trust,
        arch: &str,
        staging: &Staging,
    ) -> Result<Self, Error> {
        let tarball = staging.path("tarball");
        let unpacked = staging.path("unpacked");
        source.fetch(trust, arch, &tarball).await?;
        let name = unpack(&tarball, &unpacked)
            .map_err(|error| Error(format!("failed to unpack the tarball: {error}")))?;

        let version = version_of_directory(&name, arch)?;
        let dir = unpacked.join(&name);
        let build = program::build_of(&dir.join("knarr")).await.map_err(|error| {
            Error(format!("the binary of knarr {version} does not run on this machine: {error}"))
        })?;

        let expected = if let Source::Release(_, wanted) = source { wanted } else { &version };
        if build.version != *expected {
            return Err(Error(format!(
                "the tarball of knarr {expected} contains version {}: tell its publisher",
                build.version
            )));
        }
        Ok(Self { dir, build })
    }

    /// The new binary.
    pub fn binary(&self) -> PathBuf {
        self.dir.join("knarr")
    }
}

/// Returns the name of the only directory. Owners, times and special mode bits are dropped.
fn unpack(tarball: &Path, out: &Path) -> Result<String, BoxError> {
    let mut archive = tar::Archive::new(GzDecoder::new(File::open(tarball)?));
    let mut contents = Contents::default();

    // Otherwise the crate would read extension headers of any size into memory.
    for entry in archive.entries()?.raw(true) {
        let mut entry = entry?;
        let kind = match entry.header().entry_type() {
            EntryType::Regular => Kind::File,
            EntryType::Directory => Kind::Directory,
            _ => Kind::Other,
        };

        let path = out.join(contents.add(&entry.path_bytes(), kind, entry.size())?);
        if kind == Kind::Directory {
            fs::create_dir_all(&path)?;
            continue;
        }

        fs::create_dir_all(path.parent().unwrap_or(out))?;
        let mode = entry.header().mode()? & 0o755;
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&path)?;
        if io::copy(&mut entry, &mut file)? != entry.size() {
            return Err("it is truncated".into());
        }
    }
    Ok(contents.directory)
}
