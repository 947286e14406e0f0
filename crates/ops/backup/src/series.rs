//! A server's scheduled backups in a directory or an S3 bucket.
//!
//! A backup's name holds its time, and appears only once it is complete. A file with another
//! name is never deleted.

use std::collections::BTreeSet;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::{fs, io};

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use crate::Error;
use crate::retention::Index;
use crate::s3::{Credentials, Object};

const SUFFIX: &str = "%Y%m%dT%H%M%SZ.knarr";

/// The backups `DESTINATION/NAME-TIME.knarr`.
#[derive(Clone, Debug)]
pub struct Series {
    /// The part of a backup's location before its timestamp.
    stem: String,
    endpoint: Option<String>,
    credentials: fn() -> Result<Credentials, Error>,
}

impl Series {
    /// `destination` is a directory or `s3://BUCKET[/FOLDER]`; `endpoint` overrides AWS's.
    pub fn new(destination: &str, name: &str, endpoint: Option<String>) -> Self {
        let stem = format!("{}/{name}-", destination.trim_end_matches('/'));
        Self { stem, endpoint, credentials: Credentials::from_environment }
    }

    /// Adds a store's cluster ID to the name. A new, empty cluster on the same host must not prune
    /// the backups of the one that was lost.
    #[must_use]
    pub fn of_cluster(self, id: u64) -> Self {
        Self { stem: format!("{}{id:016x}-", self.stem), ..self }
    }

    /// The backups of the control plane that stand in for failed ones with volumes. They are a
    /// series of their own, so that they never displace the last copies of the volumes. Their names
    /// sort first, because scripts take the last name for the newest backup.
    #[must_use]
    pub fn fallback(&self) -> Self {
        let (directory, name) = self.stem.split_at(self.stem.rfind('/').map_or(0, |at| at + 1));
        Self { stem: format!("{directory}control-plane-{name}"), ..self.clone() }
    }

    /// The path or URL of the backup of a time.
    pub fn location(&self, time: Timestamp) -> String {
        format!("{}{}", self.stem, time.strftime(SUFFIX))
    }

    /// Tells it from other series. Servers record it.
    pub fn id(&self) -> String {
        self.location(Timestamp::UNIX_EPOCH)
    }

    fn object(&self, url: &str) -> Result<Option<Object>, Error> {
        Object::with_credentials(url, self.endpoint.as_deref(), self.credentials)
    }

    /// The times of the existing backups.
    pub fn list(&self) -> Result<BTreeSet<Timestamp>, Error> {
        let suffixes = match self.object(&self.stem)? {
            Some(object) => object.suffixes()?,
            None => self.local_suffixes()?,
        };
        Ok(suffixes.iter().filter_map(|suffix| time(suffix)).collect())
    }

    fn dir(&self) -> &Path {
        Path::new(&self.stem).parent().unwrap_or(Path::new("."))
    }

    fn local_suffixes(&self) -> io::Result<BTreeSet<String>> {
        let entries = match fs::read_dir(self.dir()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
            entries => entries?.collect::<io::Result<Vec<_>>>()?,
        };
        let prefix = self.stem.rsplit('/').next().unwrap_or_default();
        let names = entries.into_iter().filter_map(|entry| entry.file_name().into_string().ok());
        Ok(names.filter_map(|name| Some(name.strip_prefix(prefix)?.to_owned())).collect())
    }

    /// Adds a backup. `write` creates the file or object that it is given.
    pub fn add<T>(
        &self,
        time: Timestamp,
        write: impl FnOnce(&str) -> io::Result<T>,
    ) -> io::Result<T> {
        if self.stem.starts_with("s3://") {
            return write(&self.location(time));
        }

        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.dir())?;
        let partial = format!("{}partial", self.stem);
        // Left by a server that was stopped during a backup.
        let written = match fs::remove_file(&partial) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => write(&partial)?,
        };

        fs::rename(partial, self.location(time))?;
        fs::File::open(self.dir())?.sync_all()?;
        Ok(written)
    }

    /// Deletes the oldest backups beyond `retention`, and the [fallback](Self::fallback) backups
    /// that are older than all that remain. `latest` stays even if the clock went back, and so do
    /// those that `index` protects.
    pub fn prune(&self, latest: Timestamp, retention: usize, index: &Index) -> Result<(), Error> {
        let mut others = self.list()?;
        others.retain(|time| time.as_second() != latest.as_second());
        let others = Vec::from_iter(others);
        let excess = others.len().saturating_sub(retention.saturating_sub(1));
        let (expired, kept) = others.split_at(excess);
        self.delete_all(expired.iter().filter(|time| !index.protects(time.as_second())))?;

        let oldest = kept.first().map_or(latest, |time| latest.min(*time));
        let fallback = self.fallback();
        fallback.delete_all(fallback.list()?.range(..oldest))
    }

    /// Returns the first error. One locked backup must not make the later ones pile up.
    fn delete_all<'a>(&self, times: impl IntoIterator<Item = &'a Timestamp>) -> Result<(), Error> {
        let outcomes: Vec<_> = times.into_iter().map(|time| self.delete(*time)).collect();
        outcomes.into_iter().collect()
    }

    fn delete(&self, time: Timestamp) -> Result<(), Error> {
        let location = self.location(time);
        match self.object(&location)? {
            Some(object) => Ok(object.delete()?),
            None => Ok(fs::remove_file(location)?),
        }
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
    use crate::s3::test_server::{TestServer, credentials};

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn seconds(series: &Series) -> Vec<i64> {
        series.list().unwrap().into_iter().map(Timestamp::as_second).collect()
    }

    /// A series in S3 with backups at these seconds.
    fn in_s3(server: &TestServer, seconds: &[i64]) -> Series {
        let endpoint = Some(server.url.clone());
        let series = Series { credentials, ..Series::new("s3://bucket/folder", "a", endpoint) };
        let upload = |url: &str| series.object(url).unwrap().unwrap().write(0)?.finish();
        seconds.iter().for_each(|second| series.add(at(*second), upload).unwrap());
        series
    }

    #[test]
    fn retention_counts_each_backup_of_a_listing_once() {
        for faults in ["empty-token", "empty-token page-size=2"] {
            let server = TestServer::start(faults);
            let series = in_s3(&server, &[1, 2, 3, 4, 5, 6, 7]);
            series.prune(at(7), 5, &Default::default()).unwrap();
            assert_eq!(seconds(&series), [3, 4, 5, 6, 7], "{faults}");
        }
    }

    #[test]
    fn failed_listing_deletes_nothing_and_failed_deletion_does_not_stop_the_others() {
        let server = TestServer::start("deny-list deny-delete");
        let series = in_s3(&server, &[1, 2, 3, 4]);
        series.prune(at(4), 1, &Default::default()).unwrap_err();
        assert_eq!(seconds(&series), [1, 2, 3, 4]);

        series.prune(at(4), 1, &Default::default()).unwrap_err();
        assert_eq!(seconds(&series), [1, 4]);
    }

    #[test]
    fn fallback_backups_displace_no_others_and_expire_with_them() {
        let dir = tempfile::tempdir().unwrap();
        let series = Series::new(dir.path().to_str().unwrap(), "a", None);
        let fallback = series.fallback();
        let named = Series::new("/backups", "knarr-host", None);
        assert!(named.fallback().location(at(9)) < named.location(at(1)));
        let back_up = |series: &Series, second| {
            series.add(at(second), |path| fs::write(path, "")).unwrap();
            series.prune(at(second), 2, &Default::default()).unwrap();
        };

        back_up(&series, 10);
        [20, 30, 40].into_iter().for_each(|second| back_up(&fallback, second));
        assert_eq!([seconds(&series), seconds(&fallback)], [vec![10], vec![30, 40]]);

        back_up(&series, 40);
        assert_eq!(seconds(&fallback), [30, 40]);
        back_up(&series, 50);
        assert_eq!([seconds(&series), seconds(&fallback)], [vec![40, 50], vec![40]]);
    }

    #[test]
    fn only_complete_backups_of_the_series_count_and_are_pruned() {
        let dir = tempfile::tempdir().unwrap();
        let series = Series::new(dir.path().to_str().unwrap(), "a", None);
        let foreign = ["a-b-19700101T000001Z.knarr", "a-notes.knarr", "a-19700101T000001Z.knarr~"];
        foreign.iter().for_each(|name| fs::write(dir.path().join(name), "").unwrap());

        for second in [20, 30, 40, 10] {
            series.add(at(second), |path| fs::write(path, "")).unwrap();
        }
        let interrupted = |path: &str| fs::write(path, "").and::<()>(Err(io::Error::other("full")));
        series.add(at(50), interrupted).unwrap_err();

        series.prune(at(10), 2, &Default::default()).unwrap();
        assert_eq!(seconds(&series), [10, 40]);
        assert!(dir.path().join("a-19700101T000040Z.knarr").exists());
        assert!(foreign.iter().all(|name| dir.path().join(name).exists()));
    }

    #[test]
    fn missing_directory_has_no_backups_and_an_unreadable_one_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backups");
        let series = Series::new(path.to_str().unwrap(), "a", None);
        assert!(series.list().unwrap().is_empty());

        fs::write(&path, "not a directory").unwrap();
        series.list().unwrap_err();
    }

    #[test]
    fn leftover_that_cannot_be_removed_never_becomes_a_backup() {
        let dir = tempfile::tempdir().unwrap();
        let series = Series::new(dir.path().to_str().unwrap(), "a", None);
        fs::create_dir(dir.path().join("a-partial")).unwrap();

        series.add(at(10), |_| Ok(())).unwrap_err();
        assert!(series.list().unwrap().is_empty());
    }

    #[test]
    fn another_cluster_on_the_same_host_has_its_own_series() {
        let dir = tempfile::tempdir().unwrap();
        let of = |id| Series::new(dir.path().to_str().unwrap(), "a", None).of_cluster(id);
        of(1).add(at(10), |path| fs::write(path, "")).unwrap();
        of(2).add(at(20), |path| fs::write(path, "")).unwrap();
        of(2).prune(at(20), 1, &Default::default()).unwrap();
        assert_eq!(seconds(&of(1)), [10]);
    }
}
