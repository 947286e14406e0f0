//! Watches: event filtering and encoding.
//!
//! A watch is a cursor. The shell feeds store events through [`WatchSpec::encode`]; an object that
//! stops matching the selector is reported as deleted.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use bytes::Bytes;
use jiff::Timestamp;
use knarr_api_core::{EventType, Kind, ObjectKey, Reason, Status};
use knarr_apiserver_context_core::convert::served_builtin;
use knarr_apiserver_context_core::object::{Snapshot, key_of, pieces};
use knarr_apiserver_context_core::stored::readable;
use knarr_apiserver_context_core::views::Views;
use knarr_audit_core::Trail;
use knarr_json_core::{Value, json};
use knarr_mvcc_core::{Event, KeyRange, KeyValue, RangeEnd, Revision};
use knarr_tables_core::{RowObject, table};

use crate::filter::{Filter, selectable_fields};
use crate::read::{Rendering, render};

/// The watch parameter that asks for placeholders, and the annotation that they have.
pub(crate) const UNREADABLE: &str = "knarr.io/unreadable";

/// The starting point of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchStart {
    /// Starts with the changes after this revision.
    After(Revision),
    /// Starts with an ADDED event for every existing object.
    Initial,
}

/// A watch event, before encoding.
#[derive(Clone, Debug)]
pub struct ObservedEvent {
    /// The event type.
    pub event: EventType,
    /// The served form of the object, without resourceVersion. For a deletion, its last state.
    pub value: Bytes,
    /// The revision at which it happened.
    pub revision: Revision,
}

impl ObservedEvent {
    fn new(event: EventType, value: Bytes, revision: Revision) -> Self {
        Self { event, value, revision }
    }
}

/// One version of an object, decoded for all watches of its kind that have selectors.
#[derive(Debug)]
pub struct Selectable {
    served: Bytes,
    /// `None` if the object is unreadable.
    fields: Option<Value>,
}

/// A change with a version that cannot be decrypted or decoded.
#[derive(Clone, Debug)]
pub struct UnreadableChange {
    /// The revision at which it happened.
    pub revision: Revision,
    /// The error of the new version. `None` if only the old one is unreadable: the watch then ends
    /// as expired, because a new list succeeds.
    pub error: Option<Status>,
}

/// Equal for watches that send the same events for every change.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SharingKey {
    /// The address of the kind, because a changed CRD serves its objects differently.
    kind: usize,
    prefix: Bytes,
    selectors: [String; 2],
    allows_coalescing: bool,
}

/// A watch, as decided by the pipeline.
#[derive(Clone, Debug)]
pub struct WatchSpec {
    /// The key range.
    pub range: KeyRange,
    /// The starting point of a watch.
    pub start: WatchStart,
    /// Set if `start` is before the history that the user may see, which begins at this revision.
    /// The watch must end as expired.
    pub hidden_until: Option<Revision>,
    /// Whether to send bookmarks.
    pub bookmarks: bool,
    /// Whether to close the initial events with an annotated bookmark (`sendInitialEvents`).
    pub mark_initial: bool,
    /// Whether the client has the current version of the one object that it lists and watches. The
    /// watch then starts with a plain bookmark instead of initial events.
    pub is_unchanged: bool,
    /// The timeout in seconds; `None` for the server's default.
    pub timeout: Option<u64>,
    /// The audit context, logged when the watch ends.
    pub audit: Trail,
    /// Whether the shell must pass objects through [`project_node`](crate::project_node), and
    /// events through [`project_event`](crate::project_event), before any other step.
    pub is_projected: bool,
    /// Whether the shell may [`coalesce`](crate::coalesce) events. Never with a selector: a client
    /// that resumes after a skipped version would not learn that the object has stopped matching.
    pub allows_coalescing: bool,
    /// Whether the shell compresses the response if the client accepts gzip.
    pub allows_compression: bool,
    /// See [`WatchSpec::take_placeholders`].
    pub(crate) allows_placeholders: bool,
    pub(crate) kind: Arc<Kind>,
    pub(crate) filter: Filter,
    pub(crate) rendering: Rendering,
}

impl WatchSpec {
    /// The kind that is watched.
    pub fn kind(&self) -> &Arc<Kind> {
        &self.kind
    }

    /// The `scope` label in metrics.
    pub fn scope(&self) -> &'static str {
        if !self.filter.name().is_empty() {
            "resource"
        } else if self.range.start == self.kind.prefix().as_bytes() {
            "cluster"
        } else {
            "namespace"
        }
    }

    /// The node, if this watch of several keys selects by `spec.nodeName`.
    pub fn node(&self) -> Option<&str> {
        self.filter.node(&self.kind).filter(|_| self.range.end != RangeEnd::Single)
    }

    /// Whether it has a label or field selector.
    pub fn has_selectors(&self) -> bool {
        !self.filter.is_empty()
    }

    /// The key prefix under which this watch is counted. `None` for a watch of one node's objects:
    /// those are found by an index. Also for a projected watch, which most writes do not wake.
    pub fn place(&self) -> Option<String> {
        let place = String::from_utf8_lossy(&self.range.start);
        let name = if self.range.end == RangeEnd::Single { "" } else { self.filter.name() };
        (self.node().is_none() && !self.is_projected).then(|| [&*place, name].concat())
    }

    /// Valid while this watch exists. `None` for a watch of one name or one node's objects, which
    /// few changes match, and for one that sends projections, tables or metadata.
    pub fn sharing_key(&self) -> Option<SharingKey> {
        let is_narrow = !self.filter.name().is_empty() || self.node().is_some();
        (self.sends_objects() && !self.is_projected && !is_narrow).then(|| SharingKey {
            kind: Arc::as_ptr(&self.kind).addr(),
            prefix: self.range.start.clone(),
            selectors: self.filter.text.clone(),
            allows_coalescing: self.allows_coalescing,
        })
    }

    /// The stored objects that may match.
    pub fn stored(&self, snapshot: &Snapshot, views: &Views) -> Vec<KeyValue> {
        let at = snapshot.revision();
        let keys = self.filter.indexed_keys(views, &self.kind, &self.range, at);
        let found = keys.and_then(|keys| snapshot.pieces(&self.range, at).only(Some(keys)).next());
        found.and_then(Result::ok).unwrap_or_else(|| snapshot.all(&self.range))
    }

    /// Skips the initial events if the watch selects a single object, whose version is `known`.
    pub(crate) fn skip_known(&mut self, snapshot: &Snapshot, known: Revision) {
        if !self.mark_initial || self.range.end != RangeEnd::Single || self.kind.custom {
            return;
        }
        // An object that the selectors exclude must not reveal its version.
        let is_known = |kv: &KeyValue| kv.mod_revision == known && self.selected(kv).is_some();
        if snapshot.first(&self.range).as_ref().is_some_and(is_known) {
            self.start = WatchStart::After(snapshot.revision());
            (self.mark_initial, self.is_unchanged) = (false, true);
        }
    }

    /// The initial ADDED events, filtered by the selectors. Custom resources must be in served form
    /// ([`Call::served`](crate::Call::served)).
    pub fn select(&self, found: Vec<KeyValue>) -> Vec<ObservedEvent> {
        let seen = |kv: &KeyValue| {
            Some(ObservedEvent::new(EventType::Added, self.selected(kv)?, kv.mod_revision))
        };
        found.iter().filter_map(seen).collect()
    }

    /// An object as it is served, if the selector matches it.
    fn selected(&self, kv: &KeyValue) -> Option<Bytes> {
        Some(served_builtin(&self.kind, &kv.value)).filter(|value| self.filter.matches(value))
    }

    /// Extracts the custom resources from events for conversion. Return them with
    /// [`WatchSpec::restore_objects`].
    pub fn extract_objects(&self, events: &mut [Event]) -> Vec<KeyValue> {
        events
            .iter_mut()
            .flat_map(|event| self.filtered_versions(event))
            .map(|kv| kv.clone())
            .collect()
    }

    /// Puts the converted objects from [`WatchSpec::extract_objects`] back into their events.
    pub fn restore_objects(&self, events: &mut [Event], objects: Vec<KeyValue>) {
        let places = events.iter_mut().flat_map(|event| self.filtered_versions(event));
        places.zip(objects).for_each(|(place, object)| *place = object);
    }

    /// Without a selector, only a deletion needs the old version of its object.
    fn needs_old_version(&self, event: &Event) -> bool {
        event.new.is_none() || !self.filter.is_empty()
    }

    fn filtered_versions<'e>(
        &self,
        event: &'e mut Event,
    ) -> impl Iterator<Item = &'e mut KeyValue> + use<'e> {
        let is_old_seen = self.needs_old_version(event);
        let Event { old, new, .. } = event;
        old.as_mut().filter(|_| is_old_seen).into_iter().chain(new.as_mut())
    }

    /// Checks the objects from [`WatchSpec::stored`]. The watch must fail before its first event,
    /// because a client takes an object that the initial events lack for deleted.
    ///
    /// # Errors
    /// One cannot be decrypted or decoded.
    pub fn check_initial(&self, stored: &[KeyValue]) -> Result<(), Status> {
        stored.iter().try_for_each(|kv| readable(&self.kind, kv))
    }

    /// If the client allows it, takes the unreadable objects out of `stored`, and returns an
    /// initial event for each. The selectors cannot be applied to them.
    pub fn take_placeholders(&self, stored: &mut Vec<KeyValue>) -> Vec<ObservedEvent> {
        let is_replaced =
            |kv: &mut KeyValue| self.allows_placeholders && readable(&self.kind, kv).is_err();
        stored.extract_if(.., is_replaced).map(|kv| self.placeholder(&kv)).collect()
    }

    /// Has only a name, a namespace and an annotation. Unlike any stored object, it has no UID.
    fn placeholder(&self, kv: &KeyValue) -> ObservedEvent {
        let ObjectKey { namespace, name } = key_of(&self.kind, &kv.key);
        let (namespace, name) = (json!(namespace), json!(name));
        let (kind, version) = (&self.kind.kind, self.kind.api_version());

        // The order of the fields is canonical, and clients recognise the end.
        let names = format!(r#""name":{name},"namespace":{namespace}"#);
        let metadata = format!(r#"{{{names},"annotations":{{"{UNREADABLE}":"true"}}}}"#);
        let text = format!(r#"{{"kind":"{kind}","apiVersion":"{version}","metadata":{metadata}}}"#);
        ObservedEvent::new(EventType::Added, text.into(), kv.mod_revision)
    }

    /// The first change that the watch cannot report. The watch must end before its revision.
    pub fn first_unreadable(&self, events: &[Event]) -> Option<UnreadableChange> {
        let error_of = |kv: &Option<KeyValue>| readable(&self.kind, kv.as_ref()?).err();
        events.iter().find_map(|event| {
            let error = error_of(&event.new);
            let lacks_old = || self.needs_old_version(event) && error_of(&event.old).is_some();
            (error.is_some() || lacks_old())
                .then_some(UnreadableChange { revision: event.revision, error })
        })
    }

    /// Decodes an object for [`WatchSpec::see`]. The result depends only on the kind and the value.
    pub fn decode(&self, stored: &Bytes) -> Selectable {
        let served = served_builtin(&self.kind, stored);
        Selectable { fields: selectable_fields(&self.kind, &served), served }
    }

    /// Maps a change to a watch event; `None` if the selector excludes it. An object that stops
    /// matching is reported as deleted. `decode` is [`WatchSpec::decode`], or a cache of it. The
    /// change must precede [`WatchSpec::first_unreadable`].
    pub fn see(
        &self,
        event: &Event,
        decode: impl Fn(&Bytes) -> Arc<Selectable>,
    ) -> Option<ObservedEvent> {
        if self.filter.is_empty() {
            let (kind, kv) = match (&event.old, &event.new) {
                (Some(_), Some(new)) => (EventType::Modified, new),
                (None, Some(new)) => (EventType::Added, new),
                (old, None) => (EventType::Deleted, old.as_ref()?),
            };
            return Some(ObservedEvent::new(
                kind,
                served_builtin(&self.kind, &kv.value),
                event.revision,
            ));
        }

        let selected = |kv: &Option<KeyValue>| {
            let object = decode(&kv.as_ref()?.value);
            self.filter.selects(object.fields.as_ref()?).then(|| object.served.clone())
        };

        let (kind, value) = match (selected(&event.old), selected(&event.new)) {
            (Some(_), Some(new)) => (EventType::Modified, new),
            (None, Some(new)) => (EventType::Added, new),
            (Some(old), None) => (EventType::Deleted, old),
            (None, None) => return None,
        };
        Some(ObservedEvent::new(kind, value, event.revision))
    }

    /// Whether events hold the whole object, and not a table or its metadata.
    pub fn sends_objects(&self) -> bool {
        self.rendering == Rendering::Object
    }

    /// Encodes an event for the wire.
    pub fn encode(&self, seen: &ObservedEvent, now: Timestamp, out: &mut Vec<Bytes>) {
        let what = seen.event.name();
        let value = &seen.value;
        out.push(format!("{{\"type\":\"{what}\",\"object\":").into());
        match self.rendering {
            Rendering::Object => pieces(value, seen.revision, out),
            other => out.push(render(&self.kind, other, value, seen.revision, now).into()),
        }
        out.push(Bytes::from_static(b"}\n"));
    }

    /// To be called after each encoded event: only the first Table has column definitions.
    pub fn event_sent(&mut self) {
        if let Rendering::Table(options) = &mut self.rendering {
            options.has_columns = false;
        }
    }

    /// A bookmark: everything up to `at` has been sent.
    pub fn bookmark(&self, at: Revision, initial_end: bool, out: &mut Vec<Bytes>) {
        let mut metadata = json!({"resourceVersion": at.0.to_string(), "creationTimestamp": null});
        if initial_end {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        let object = json!({"kind": self.kind.kind, "apiVersion": self.kind.api_version(),
            "metadata": metadata});

        let object = match self.rendering {
            Rendering::Object => object,
            Rendering::Table(mut options) => {
                // A Table has no annotations, so the row carries them regardless of
                // `includeObject`.
                if initial_end && options.row == RowObject::None {
                    options.row = RowObject::Metadata;
                }
                let list = json!({"resourceVersion": metadata["resourceVersion"]});
                table(&self.kind, [object].into(), options, list, Timestamp::UNIX_EPOCH)
            }
            Rendering::Metadata => json!({"kind": "PartialObjectMetadata",
                "apiVersion": "meta.k8s.io/v1", "metadata": metadata}),
        };

        out.push(event_line("BOOKMARK", &object));
    }

    /// The end of a watch whose cursor fell out of the history.
    pub fn expired(&self, after: Revision, oldest: Revision) -> Bytes {
        let text = format!("too old resource version: {} ({})", after.0, oldest.0);
        self.failed(&Status::new(Reason::Expired, text))
    }

    /// The ERROR event that ends a watch.
    pub fn failed(&self, status: &Status) -> Bytes {
        event_line("ERROR", &status.to_json())
    }
}

fn event_line(what: &str, object: &Value) -> Bytes {
    let line: String = format!("{}\n", json!({"type": what, "object": object}));
    line.into()
}
