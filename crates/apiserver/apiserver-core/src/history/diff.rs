//! Collects the versions that an undo needs, in one pass over the history.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bytes::Bytes;
use knarr_api_core::Status;
use knarr_api_core::json::{elements, items, text};
use knarr_apiserver_context_core::changes::{ChangeQuery, KeyFilter, KeyParts, NAMESPACES};
use knarr_apiserver_context_core::request::Query;
use knarr_apiserver_context_core::{Context, Exchange, object};
use knarr_history_core::{Diff, ObjectRef, ObjectVersions, is_generated};
use knarr_json_core::Value;
use knarr_mvcc_core::{Event, KeyRange, KeyValue, Revision};

use super::reader::Reader;
use super::{TRIMMED, YIELD_EVERY, parse_moment};

const DEFINITIONS: &str = "/registry/apiextensions.k8s.io/customresourcedefinitions/";

/// The stored form of [`ObjectVersions`].
#[derive(Default)]
struct Versions {
    then: Option<KeyValue>,
    next: Option<KeyValue>,
    /// The version that the first deletion removed.
    last: Option<KeyValue>,
    now: Option<KeyValue>,
}

impl Versions {
    /// Whether the history lacks the value of a version that [`decode`] needs.
    fn are_trimmed(&self) -> bool {
        [&self.then, &self.last, &self.now].into_iter().flatten().any(KeyValue::is_trimmed)
    }

    /// The version that gives its UID and owners at the past revision. A later one stands in for a
    /// trimmed one, so that the object is reported as withheld instead of being left out.
    fn for_ownership(&self) -> Option<&KeyValue> {
        let then = self.then.as_ref()?;
        [then].into_iter().chain(&self.last).chain(&self.now).find(|kv| !kv.is_trimmed())
    }
}

type VersionsByKey = BTreeMap<Bytes, Versions>;

pub(super) async fn read(
    reader: &mut Reader<'_>,
    mut keys: KeyFilter,
    query: &Query,
) -> Result<Diff, Status> {
    let exchange = reader.exchange;
    let target_key = Bytes::from(keys.named.clone());
    let incomplete = || Status::bad_request("resource, name and since are required");
    let target = KeyParts::of(&target_key).filter(|_| keys.namespace.is_none());
    let target = target.ok_or_else(incomplete)?;
    let since = parse_moment(exchange, query.get("since"))?.ok_or_else(incomplete)?;

    let first = reader.readable_from(&target_key).await?;
    let since = exchange.revision(since).await?;
    if since < first {
        let message = format!("the history of this namespace begins at revision {}", first.0);
        return Err(Status::expired(message));
    }

    let ctx = exchange.context();
    let revision = ctx.snapshot.revision();
    let mut live = Vec::from_iter(ctx.snapshot.key(&keys.named));
    let is_deleted = live.first().is_none_or(|kv| {
        kv.create_revision > since || !metadata(kv, "deletionTimestamp").is_null()
    });

    let is_namespace = target.prefix == NAMESPACES;
    let namespace = if is_namespace { target.name } else { target.namespace };
    keys.namespace = (is_namespace || is_deleted).then(|| namespace.into());
    // The namespace controller and the garbage collector may not have reached these yet.
    if is_deleted {
        for kind in reader.kinds.values() {
            let objects = ctx.snapshot.prefix(&kind.namespace_prefix(namespace));
            live.extend(objects.into_iter().filter(|kv| keys.matches(&kv.key)));
        }
    }
    drop(ctx);

    let scan = ChangeQuery { keys, only_edits: false, after: since, upto: revision };
    let mut versions = collect(exchange, scan, live).await?;
    if !is_namespace {
        let related = deleted_with(&versions, &target_key, target);
        versions.retain(|key, _| related.contains(key));
    }

    let mut diff = Diff { since: since.0, revision: revision.0, ..Diff::default() };
    if let Some(stored) = versions.remove(&target_key) {
        reader.check_secret(&target_key, since).await?;
        if stored.are_trimmed() || stored.next.as_ref().is_some_and(KeyValue::is_trimmed) {
            return Err(Status::expired(format!("those versions of the object {TRIMMED}")));
        }

        let unreadable = || Status::internal("a version of the object cannot be decrypted");
        let decoded = decode(reader, &target_key, &stored).ok_or_else(unreadable)?;
        let next = reader.decode(stored.next.as_ref()).ok_or_else(unreadable)?;
        diff.target = Some(ObjectVersions { next, ..decoded });
    }
    add_related(&mut diff, reader, versions).await;
    Ok(diff)
}

/// The versions of the keys that changed, and of the `live` ones.
async fn collect(
    exchange: &Exchange,
    mut scan: ChangeQuery,
    live: Vec<KeyValue>,
) -> Result<VersionsByKey, Status> {
    let mut versions = VersionsByKey::new();
    while scan.upto > scan.after {
        let batch = exchange.changes(scan.clone()).await?;
        let expired = || Status::expired("that point has just left the history");
        scan.upto = batch.next.ok_or_else(expired)?;

        for change in batch.changes {
            add_older(&mut versions, change.event, scan.after);
        }
    }

    // The newest change of an object may have been trimmed, but not the object.
    let snapshot = exchange.context().snapshot;
    for now in versions.values_mut().filter_map(|it| it.now.as_mut().filter(|kv| kv.is_trimmed())) {
        let stored = snapshot.first(&KeyRange::single(now.key.clone()));
        if let Some(stored) = stored.filter(|kv| kv.mod_revision == now.mod_revision) {
            *now = stored;
        }
    }

    for kv in live {
        versions.entry(kv.key.clone()).or_insert_with(|| Versions {
            then: Some(kv.clone()),
            next: Some(kv.clone()),
            last: None,
            now: Some(kv),
        });
    }
    Ok(versions)
}

/// Adds a change that is older than all changes so far.
fn add_older(versions: &mut VersionsByKey, event: Event, since: Revision) {
    let Event { revision, key, old, new } = event;
    let newest = || Versions { now: new.clone(), ..Versions::default() };
    let entry = versions.entry(key.clone()).or_insert_with(newest);

    if new.is_none() {
        entry.last.clone_from(&old);
    }
    entry.next = if revision == since.next() { new } else { old.clone() };
    entry.then = old;

    // Short-lived objects must not accumulate.
    if entry.then.is_none() && entry.now.is_none() {
        versions.remove(&key);
    }
}

/// The keys of the target, of a CRD's objects, and of all their dependents at the past revision.
fn deleted_with(
    versions: &VersionsByKey,
    target_key: &Bytes,
    target: KeyParts<'_>,
) -> BTreeSet<Bytes> {
    let definition = target.name.split_once('.').filter(|_| target.prefix == DEFINITIONS);
    let instances = definition.map(|(plural, group)| format!("/registry/{group}/{plural}/"));

    let mut pending = Vec::from([target_key]);
    let mut dependents = BTreeMap::<String, Vec<&Bytes>>::new();
    for (key, stored) in versions {
        let is_instance = instances.as_ref().is_some_and(|it| key.starts_with(it.as_bytes()));
        // Its owners are unknown, so it is reported as withheld.
        let is_unreadable = stored.last.as_ref().is_some_and(|kv| !is_json(kv));
        if is_instance || is_unreadable {
            pending.push(key);
        }

        let Some(then) = stored.for_ownership() else { continue };
        for owner in elements(&metadata(then, "ownerReferences")) {
            dependents.entry(text(owner, "/uid").into()).or_default().push(key);
        }
    }

    let mut related = BTreeSet::new();
    while let Some(key) = pending.pop() {
        related.insert(key.clone());
        if let Some(then) = versions.get(key).and_then(Versions::for_ownership)
            && let Some(uid) = metadata(then, "uid").as_str()
        {
            pending.extend(dependents.remove(uid).unwrap_or_default());
        }
    }
    related
}

fn is_json(kv: &KeyValue) -> bool {
    kv.value.starts_with(b"{")
}

/// A field of a stored object's metadata; null if it is absent or unreadable.
fn metadata(kv: &KeyValue, field: &str) -> Value {
    if is_json(kv) { object::field(&kv.value, &["metadata", field]) } else { Value::Null }
}

/// Adds the objects that the user may read, and names the resources of the others.
async fn add_related(diff: &mut Diff, reader: &mut Reader<'_>, versions: VersionsByKey) {
    for (index, (key, stored)) in versions.into_iter().enumerate() {
        if (index + 1).is_multiple_of(YIELD_EVERY) {
            reader.exchange.yield_now().await;
        }

        let Some(resource) = reader.resource(&key).map(|it| it.to_string()) else { continue };
        let Some(decoded) = decode(reader, &key, &stored) else {
            let why = if stored.are_trimmed() { TRIMMED } else { "cannot be decrypted" };
            diff.withheld.insert(format!("{resource}: some {why}"));
            continue;
        };
        let oldest = if decoded.then.is_null() { &decoded.now } else { &decoded.then };
        if is_generated(oldest) {
            continue;
        }

        if reader.readable_from(&key).await.is_ok_and(|first| diff.since >= first.0)
            && reader.check_secret(&key, Revision(diff.since)).await.is_ok()
        {
            diff.related.push(decoded);
        } else {
            diff.withheld.insert(format!("{resource}: you may not list them at that time"));
        }
    }
}

/// Decodes all versions but `next`; `None` if one is unreadable.
fn decode(reader: &Reader<'_>, key: &[u8], stored: &Versions) -> Option<ObjectVersions> {
    let then = reader.decode(stored.then.as_ref())?;
    let now = reader.decode(stored.now.as_ref())?;
    let last_status = reader.decode(stored.last.as_ref())?["status"].clone();

    let object = reader.object_ref(key, &then, &now)?;
    let owners = owners(&reader.exchange.context(), &then, &object.namespace);
    Some(ObjectVersions { object, then, next: Value::Null, now, last_status, owners })
}

fn owners(ctx: &Context, object: &Value, namespace: &str) -> BTreeMap<String, ObjectRef> {
    let mut owners = BTreeMap::new();
    for reference in items(object, "/metadata/ownerReferences") {
        let kind = ctx.catalog().kind(text(reference, "/apiVersion"), text(reference, "/kind"));
        let Some(kind) = kind else { continue };

        let owner = ObjectRef {
            api_version: kind.api_version(),
            kind: kind.kind.clone(),
            plural: kind.plural.clone(),
            namespace: if kind.namespaced() { namespace.into() } else { String::new() },
            name: text(reference, "/name").into(),
        };
        owners.insert(text(reference, "/uid").into(), owner);
    }
    owners
}

#[cfg(test)]
mod tests {
    use knarr_mvcc_core::LeaseId;

    use super::*;

    #[test]
    fn dependent_whose_earlier_version_was_trimmed_is_not_left_out() {
        let version = |version, value: &'static str| {
            Some(KeyValue {
                key: Bytes::new(),
                value: value.into(),
                create_revision: Revision(1),
                mod_revision: Revision(1),
                version,
                lease: LeaseId::default(),
            })
        };
        let owner =
            Versions { then: version(1, r#"{"metadata":{"uid":"u"}}"#), ..Versions::default() };
        let dependent = Versions {
            then: version(0, ""),
            last: version(2, r#"{"metadata":{"ownerReferences":[{"uid":"u"}]}}"#),
            ..Versions::default()
        };

        let [target, other] =
            ["/registry/secrets/a/owner", "/registry/secrets/a/b"].map(Bytes::from);
        let versions = VersionsByKey::from([(target.clone(), owner), (other.clone(), dependent)]);
        assert!(deleted_with(&versions, &target, KeyParts::of(&target).unwrap()).contains(&other));
    }
}
