//! A server's scheduled backups in a directory or an S3 bucket.
//!
//! A backup's name holds its time, and appears only once it is complete. The destination is
//! therefore the only state, and a file with another name is never deleted.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::{fs, io};

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use crate::Error;
use crate::s3::Object;

const SUFFIX: &str = "%Y%m%dT%H%M%SZ.knarr";

/// The backups `DESTINATION/NAME-TIME.knarr`.
#[derive(Clone, Debug)]
pub struct Series {
    /// The part of a backup's location before its timestamp.
    stem: String,
    endpoint: Option<String>,
}

impl Series {
    /// `destination` is a directory or `s3://BUCKET[/FOLDER]`; `endpoint` overrides AWS's.
    pub fn new(destination: &str, name: &str, endpoint: Option<String>) -> Self {
        Self { stem: format!("{}/{name}-", destination.trim_end_matches('/')), endpoint }
    }

    /// Adds a store's cluster ID to the name. A new, empty cluster on the same host must not prune
    /// the backups of the one that was lost.
    #[must_use]
    pub fn of_cluster(self, id: u64) -> Self {
        Self { stem: format!("{}{id:016x}-", self.stem), endpoint: self.endpoint }
    }

    /// The path or URL of the backup of a time.
    pub fn location(&self, time: Timestamp) -> String {
        format!("{}{}", self.stem, time.strftime(SUFFIX))
    }

    fn object(&self, url: &str) -> Result<Option<Object>, Error> {
        Object::from_url(url, self.endpoint.as_deref())
    }

    /// The times of the existing backups, oldest first.
    pub fn list(&self) -> Result<Vec<Timestamp>, Error> {
        let suffixes = match self.object(&self.stem)? {
            Some(object) => object.suffixes()?,
            None => self.local_suffixes()?,
        };
        let mut times: Vec<_> = suffixes.iter().filter_map(|suffix| time(suffix)).collect();
        times.sort();
        Ok(times)
    }

    fn dir(&self) -> &Path {
        Path::new(&self.stem).parent().unwrap_or(Path::new("."))
    }

    fn local_suffixes(&self) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(self.dir()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?.collect::<io::Result<Vec<_>>>()?,
        };
        let prefix = self.stem.rsplit('/').next().unwrap_or_default();
        let names = entries.into_iter().filter_map(|entry| entry.file_name().into_string().ok());
        Ok(names.filter_map(|name| Some(name.strip_prefix(prefix)?.to_owned())).collect())
    }

    /// Adds a backup. `write` creates the file or object that it is given.
    pub fn add(
        &self,
        time: Timestamp,
        write: impl FnOnce(&str) -> io::Result<()>,
    ) -> io::Result<()> {
        if self.stem.starts_with("s3://") {
            return write(&self.location(time));
        }

        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.dir())?;
        let partial = format!("{}partial", self.stem);
        // Left by a server that was stopped during a backup.
        match fs::remove_file(&partial) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => write(&partial)?,
        }

        fs::rename(partial, self.location(time))?;
        fs::File::open(self.dir())?.sync_all()
    }

    /// Deletes the oldest backups beyond `retention`. `latest` stays even if the clock went back.
    pub fn prune(&self, latest: Timestamp, retention: usize) -> Result<(), Error> {
        let mut others = self.list()?;
        others.retain(|time| time.as_second() != latest.as_second());
        for time in others.iter().rev().skip(retention.saturating_sub(1)) {
            let location = self.location(*time);
            match self.object(&location)? {
                Some(object) => object.delete()?,
                None => fs::remove_file(location)?,
            }
        }
        Ok(())
    }
}

fn time(suffix: &str) -> Option<Timestamp> {
    let time = TimeZone::UTC.to_timestamp(DateTime::strptime(SUFFIX, suffix).ok()?).ok()?;
    (time.strftime(SUFFIX).to_string() == suffix).then_some(time)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;

    #[test]
    fn only_complete_backups_of_the_series_count_and_are_pruned() {
        let dir = tempfile::tempdir().unwrap();
        let series = Series::new(dir.path().to_str().unwrap(), "a", None);
        let foreign = ["a-b-19700101T000001Z.knarr", "a-notes.knarr", "a-19700101T000001Z.knarr~"];
        foreign.iter().for_each(|name| fs::write(dir.path().join(name), "").unwrap());

        let at = |second| Timestamp::from_second(second).unwrap();
        for second in [20, 30, 40, 10] {
            series.add(at(second), |path| fs::write(path, "")).unwrap();
        }
        let interrupted = |path: &str| fs::write(path, "").and(Err(io::Error::other("full")));
        series.add(at(50), interrupted).unwrap_err();

        series.prune(at(10), 2).unwrap();
        assert_eq!(series.list().unwrap(), [at(10), at(40)]);
        assert!(dir.path().join("a-19700101T000040Z.knarr").exists());
        assert!(foreign.iter().all(|name| dir.path().join(name).exists()));
    }

    #[test]
    fn another_cluster_on_the_same_host_has_its_own_series() {
        let dir = tempfile::tempdir().unwrap();
        let of = |id| Series::new(dir.path().to_str().unwrap(), "a", None).of_cluster(id);
        let at = |second| Timestamp::from_second(second).unwrap();
        of(1).add(at(10), |path| fs::write(path, "")).unwrap();
        of(2).add(at(20), |path| fs::write(path, "")).unwrap();
        of(2).prune(at(20), 1).unwrap();
        assert_eq!(of(1).list().unwrap(), [at(10)]);
    }
}
