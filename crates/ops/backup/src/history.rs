//! Reads a store's history from its data directory, without changing it. A server may be running;
//! every acknowledged write is visible.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;
use knarr_apiserver_core::{Moment, is_of_namespace, pieces};
use knarr_history_core::{Author, fields};
use knarr_json_core::Value;
use knarr_os::clock::resolve_time_of_day;
use knarr_store::mvcc::{Event, Item, KeyRange, KeyValue, Revision};
use knarr_store::{Clock as _, ExpiredRenewals, OpenError, Past, PastError, ReadDisk, SystemClock};

use crate::Error;

/// The key prefix of objects. A key argument without a leading `/` is relative to it.
const REGISTRY: &str = "/registry/";
/// The key prefix of Leases, whose renewals have a retention of their own.
pub const LEASES: &str = "/registry/leases/";
/// How many bytes of changes are read at a time.
const BATCH: usize = 1 << 20;
/// A gap in the history this long causes a warning: a running control plane renews Leases far more
/// often.
const GAP_MS: u64 = 120_000;

/// Opens the store of a data directory read-only, with its history. A server may be running.
pub fn past(data: &Path) -> Result<Past, Error> {
    let dir = knarr_os::paths::store(data);
    let unreadable = |why: &dyn std::fmt::Display| {
        Error::History(format!("failed to read the store in {}: {why}", dir.display()))
    };
    let disk = ReadDisk::open(&dir).map_err(|error| unreadable(&error))?;
    Past::open(Arc::new(disk)).map_err(|error| unreadable(&error))
}

/// Whether a data directory has a store whose files contradict its acknowledged writes.
pub fn is_damaged(data: &Path) -> bool {
    let disk = ReadDisk::open(knarr_os::paths::store(data));
    disk.is_ok_and(|disk| matches!(Past::open(Arc::new(disk)), Err(OpenError::Corrupt { .. })))
}

/// Whether the newest state has any key. That of a server that has not joined its group has none.
pub fn has_keys(past: &Past) -> Result<bool, Error> {
    let first = past.page(&KeyRange::prefix(""), past.newest(), 1, ExpiredRenewals::Skip)?;
    Ok(!first.kvs.is_empty())
}

/// The state that a restore goes back to.
#[derive(Debug)]
pub struct Selection {
    /// The complete state, as items for a new store.
    pub items: Vec<Item>,
    /// Lines, each with its line break, that name the revision and its time, or warn.
    pub description: String,
}

impl Selection {
    /// The state at the time of a backup, with a warning if it has no keys.
    pub fn latest(items: Vec<Item>) -> Self {
        let is_key = |item: &Item| matches!(item, Item::Base(_) | Item::Change { .. });

        let mut description = String::new();
        if !items.iter().any(is_key) {
            description += "WARNING: the backup holds no cluster data, as if its server had not \
                            joined its group yet. The restored cluster will be empty.\n";
        }
        Self { items, description }
    }
}

/// Selects the state at a point in time.
pub fn select(past: &Past, at: &str) -> Result<Selection, Error> {
    let (revision, requested_ms) = resolve_moment(past, at)?;
    // The revision of a store before its first write.
    if revision <= Revision(1) {
        let start = past.time_of(Revision(2)).ok().flatten();
        let start = start.map_or(String::new(), |ms| format!(", {}", format_time(Some(ms))));
        let message = format!("--at {at} is before the first start{start}: nothing existed then");
        return Err(Error::History(message));
    }

    let items = past.items(revision)?;
    let time = past.time_of(revision)?;
    let written =
        time.map_or(String::new(), |ms| format!(", written at {}", format_time(Some(ms))));
    let mut description = format!("--at {at} selects revision {}{written}.\n", revision.0);

    let is_in_gap = revision < past.newest()
        && requested_ms
            .zip(time)
            .is_some_and(|(requested_ms, time)| requested_ms > time.saturating_add(GAP_MS));
    if is_in_gap {
        description += "WARNING: no write is dated between that time and the requested one. If the \
                        server was running then, its clock was ahead, and the writes of that \
                        period are lost too: choose a revision from `knarr store log` instead.\n";
    }
    Ok(Selection { items, description })
}

/// Resolves a revision, timestamp or relative time to a revision.
fn resolve(past: &Past, text: &str) -> Result<Revision, Error> {
    Ok(resolve_moment(past, text)?.0)
}

/// Like [`resolve`], but also returns the requested time in milliseconds since 1970, if it is a
/// time.
fn resolve_moment(past: &Past, text: &str) -> Result<(Revision, Option<u64>), Error> {
    let now_ms = SystemClock::default().wall();
    let now = i64::try_from(now_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    match Moment::parse(&resolve_time_of_day(text), now.unwrap_or(Timestamp::MAX))
        .map_err(Error::History)?
    {
        Moment::Revision(at) if at > past.newest() => Err(PastError::Future(past.newest()).into()),
        Moment::Revision(at) => Ok((at, None)),
        Moment::Time(time) => {
            let wall_ms = u64::try_from(time.as_millisecond()).unwrap_or(0);
            Ok((past.revision_at(wall_ms, now_ms)?, Some(wall_ms)))
        }
    }
}

/// Resolves `FROM..TO`, `FROM` (until now), or an empty text (all history).
fn resolve_range(past: &Past, text: &str) -> Result<(Revision, Revision), Error> {
    let (from, to) = text.split_once("..").unwrap_or((text, ""));
    let from = if from.is_empty() { past.oldest() } else { resolve(past, from)? };
    let to = if to.is_empty() { past.newest() } else { resolve(past, to)? };
    if from > to {
        return Err(Error::History(format!(
            "invalid range: revision {} is after {}",
            from.0, to.0
        )));
    }
    Ok((from, to))
}

/// The keys that a query reads.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyFilter<'a> {
    /// Keys, and prefixes that end in `/`; empty for all.
    pub keys: &'a [String],
    /// Narrows them to a Namespace and its contents.
    pub namespace: Option<&'a str>,
}

impl KeyFilter<'_> {
    fn is_in_namespace(&self, key: &[u8]) -> bool {
        self.namespace.is_none_or(|namespace| is_of_namespace(key, namespace))
    }
}

/// The key ranges for the arguments; a trailing `/` makes a prefix.
fn ranges(keys: &[String]) -> Vec<KeyRange> {
    if keys.is_empty() {
        return vec![KeyRange::prefix("")];
    }
    let whole = |key: &str| match key.starts_with('/') {
        true => key.to_owned(),
        false => format!("{REGISTRY}{key}"),
    };
    let ranges = keys.iter().map(|key| match key.ends_with('/') {
        true => KeyRange::prefix(whole(key)),
        false => KeyRange::single(whole(key)),
    });
    ranges.collect()
}

/// For each key argument, whether it produced output.
pub type Matched = Vec<bool>;

/// Notes the ranges that contain `key`, and returns whether any does.
fn mark_matches(matched: &mut Matched, ranges: &[KeyRange], key: &[u8]) -> bool {
    let containing = ranges.iter().zip(matched).filter(|(range, _)| range.contains(key));
    containing.fold(false, |_, (_, matched)| {
        *matched = true;
        true
    })
}

/// Writes one line per change in the range `at`: revision, time, verb and key.
pub fn log(
    data: &Path,
    filter: KeyFilter<'_>,
    at: &str,
    users: Users,
    out: &mut impl Write,
) -> Result<Matched, Error> {
    let past = past(data)?;
    let (from, to) = resolve_range(&past, at)?;
    let ranges = ranges(filter.keys);
    let every_key = KeyRange::prefix("");

    // Without `at`, the range is whatever is retained.
    let needs_all_renewals = !at.is_empty() && ranges.iter().any(is_of_leases);
    let has_leases = ranges.iter().any(|range| range.overlaps_prefix(LEASES.as_bytes()));
    let mut expired = if has_leases { ExpiredRenewals::Refuse } else { ExpiredRenewals::Skip };

    let mut cursor = from;
    let mut matched = vec![false; ranges.len()];
    while cursor < to {
        let batch = match past.events_with(&every_key, cursor, to, BATCH, expired) {
            Err(error @ PastError::RenewalsExpired { .. }) if !needs_all_renewals => {
                tracing::warn!(%error, "skipping Lease renewals that have expired");
                expired = ExpiredRenewals::Skip;
                continue;
            }
            batch => batch?,
        };

        for event in batch.events.iter().filter(|it| filter.is_in_namespace(&it.key)) {
            if !mark_matches(&mut matched, &ranges, &event.key) {
                continue;
            }
            let time = format_time(past.time_of(event.revision)?);
            let key = String::from_utf8_lossy(&event.key);
            write!(out, "{:<10} {time:<20} {:<6} {key}", event.revision.0, verb(event))?;
            if users == Users::Show {
                let author = past.author_of(event.revision)?;
                write!(out, " {}", Author::parse(author.as_deref().unwrap_or("-")))?;
            }
            writeln!(out)?;
        }
        cursor = batch.next;
    }
    Ok(matched)
}

/// Writes the [`log`] of all changes after a revision, and returns their number.
pub fn changes_after(data: &Path, since: u64, out: &mut impl Write) -> Result<usize, Error> {
    let mut lines = Vec::new();
    if past(data)?.newest().0 > since {
        log(data, KeyFilter::default(), &since.to_string(), Users::Hide, &mut lines)?;
    }
    out.write_all(&lines)?;
    Ok(lines.iter().filter(|byte| **byte == b'\n').count())
}

fn verb(event: &Event) -> &'static str {
    match &event.new {
        None => "delete",
        Some(kv) if kv.create_revision == kv.mod_revision => "create",
        Some(_) => "update",
    }
}

/// Formats a time with a resolution of seconds.
fn format_time(ms: Option<u64>) -> String {
    let seconds = ms.and_then(|ms| i64::try_from(ms / 1000).ok());
    let time = seconds.and_then(|seconds| Timestamp::from_second(seconds).ok());
    time.map_or("-".to_owned(), |time| time.to_string())
}

fn is_of_leases(range: &KeyRange) -> bool {
    range.start.starts_with(LEASES.as_bytes())
}

/// The key-values at a revision. Fails for a range of Leases whose renewals were not kept. In a
/// wider range, such a Lease has a `mod_revision` above `at`.
fn state(
    past: &Past,
    filter: KeyFilter<'_>,
    at: Revision,
) -> Result<BTreeMap<Bytes, KeyValue>, Error> {
    let mut state = BTreeMap::new();
    for range in &ranges(filter.keys) {
        let expired =
            if is_of_leases(range) { ExpiredRenewals::Refuse } else { ExpiredRenewals::Skip };
        let kvs = past.page(range, at, usize::MAX, expired)?.kvs;
        let selected = kvs.into_iter().filter(|kv| filter.is_in_namespace(&kv.key));
        state.extend(selected.map(|kv| (kv.key.clone(), kv)));
    }

    let leases = state.values().filter(|kv| kv.mod_revision > at).count();
    if leases > 0 {
        tracing::warn!(revision = at.0, leases, "skipping Leases whose renewals have expired");
    }
    Ok(state)
}

/// Writes the selected objects as of `at`, or as of the newest revision.
pub fn show(
    data: &Path,
    filter: KeyFilter<'_>,
    at: Option<&str>,
    form: Encoding,
    out: &mut impl Write,
) -> Result<Matched, Error> {
    let past = past(data)?;
    let at = at.map_or(Ok(past.newest()), |at| resolve(&past, at))?;
    let ranges = ranges(filter.keys);
    let kvs = state(&past, filter, at)?;

    let mut matched = vec![false; ranges.len()];
    // A later revision marks a Lease whose renewals have expired: see `state`.
    for kv in kvs.values().filter(|kv| kv.mod_revision <= at) {
        mark_matches(&mut matched, &ranges, &kv.key);
        let text = match (object(kv), form) {
            (Some(tree), Encoding::Json) => tree.to_string() + "\n",
            (Some(tree), Encoding::Yaml) => format!("---\n{}", knarr_yaml_core::to_string(&tree)),
            (None, _) => format!("# {}\n{}\n", lossy(&kv.key), lossy(&kv.value)),
        };
        out.write_all(text.as_bytes())?;
    }
    Ok(matched)
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The object as the API served it, with its resourceVersion.
fn object(kv: &KeyValue) -> Option<Value> {
    let mut chunks = Vec::new();
    pieces(&kv.value, kv.mod_revision, &mut chunks);
    serde_json::from_slice(&chunks.concat()).ok()
}

/// Writes the field-level differences between the two ends of the range `at`.
pub fn diff(
    data: &Path,
    filter: KeyFilter<'_>,
    at: &str,
    managed: ManagedFields,
    out: &mut impl Write,
) -> Result<Matched, Error> {
    let past = past(data)?;
    let (from, to) = resolve_range(&past, at)?;
    let ranges = ranges(filter.keys);
    let mut before = state(&past, filter, from)?;
    let after = state(&past, filter, to)?;

    let mut matched = vec![false; ranges.len()];
    for (key, new) in &after {
        match before.remove(key) {
            None => writeln!(out, "+ {}", lossy(key))?,
            Some(old) if old.mod_revision == new.mod_revision => continue,
            // A Lease whose renewals have expired: see `state`.
            Some(old) if old.mod_revision > from || new.mod_revision > to => continue,
            Some(old) => {
                writeln!(out, "~ {}", lossy(key))?;
                write_changes(&old, new, managed, out)?;
            }
        }
        mark_matches(&mut matched, &ranges, key);
    }

    for key in before.keys() {
        writeln!(out, "- {}", lossy(key))?;
        mark_matches(&mut matched, &ranges, key);
    }
    Ok(matched)
}

fn write_changes(
    old: &KeyValue,
    new: &KeyValue,
    managed: ManagedFields,
    out: &mut impl Write,
) -> io::Result<()> {
    let (Some(old_tree), Some(new_tree)) = (object(old), object(new)) else {
        return writeln!(out, "    {} bytes -> {} bytes", old.value.len(), new.value.len());
    };

    let is_shown = |line: &&String| {
        managed == ManagedFields::Show || !line.starts_with("metadata.managedFields")
    };
    let lines = fields::lines(&old_tree, &new_tree);
    lines.iter().filter(is_shown).try_for_each(|line| writeln!(out, "    {line}"))
}

/// Whether [`log`] ends each line with the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Users {
    /// It does, or with `-` if none was recorded.
    Show,
    /// The line ends with the key.
    Hide,
}

/// Whether [`diff`] includes `metadata.managedFields`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ManagedFields {
    /// Its changes are listed.
    Show,
    /// Its changes are left out.
    Hide,
}

/// The output format of [`show`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    /// One YAML document per object.
    Yaml,
    /// One JSON object per line.
    Json,
}

#[cfg(test)]
mod tests {
    use knarr_store::mvcc::{Mark, Meta};

    use super::*;

    #[test]
    fn restore_to_a_time_without_writes_is_flagged() {
        let floor = Revision(1);
        let revision = Revision(3);
        let meta = Item::Meta(Meta { index: 1, revision, compacted: floor, floor });
        let mark = |revision, wall_ms| Item::Mark(Mark { revision: Revision(revision), wall_ms });
        let past = Past::restored([meta, mark(1, 0), mark(2, 86_400_000)], []).unwrap();

        for (at, is_in_gap) in [
            ("1970-01-01T00:00:30Z", false),
            ("1970-01-01T12:00:00Z", true),
            ("1970-01-09T00:00:00Z", false),
            ("2", false),
        ] {
            assert_eq!(
                select(&past, at).unwrap().description.contains("WARNING"),
                is_in_gap,
                "{at}"
            );
        }

        let line = "--at 2 selects revision 2, written at 1970-01-01T00:00:00Z.\n";
        assert_eq!(select(&past, "2").unwrap().description, line);
    }

    #[test]
    fn restore_of_a_backup_without_keys_is_flagged() {
        let revision = Revision(1);
        let meta = Item::Meta(Meta { index: 0, revision, compacted: revision, floor: revision });
        let empty = Selection::latest(vec![meta.clone()]);
        assert!(empty.description.contains("holds no cluster data"));

        let change = Item::Change { revision: revision.next(), key: "a".into(), new: None };
        assert_eq!(Selection::latest(vec![meta, change]).description, "");
    }
}
