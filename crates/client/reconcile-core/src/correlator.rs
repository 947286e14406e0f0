//! Event deduplication, aggregation and spam filtering: upstream's `EventCorrelator` with its
//! defaults.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{ApiRequest, Method, ObjectKey, PatchType, Resource, names};
use knarr_json_core::{Value, json};

use crate::plan::Event;

const EVENTS: Resource = Resource::new("v1", "events");
/// The capacity of each cache.
const MAX_ENTRIES: usize = 4096;
/// The number of similar events at which aggregation starts, if each follows the last within the
/// interval.
const AGGREGATE_FROM: usize = 10;
const AGGREGATE_WITHIN: SignedDuration = SignedDuration::from_mins(10);
/// The rate limit per source and object: the burst, and the refill interval.
const BURST: u32 = 25;
const REFILL: SignedDuration = SignedDuration::from_mins(5);

/// The component that reports Events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventSource {
    /// `kubelet`, or the name of a controller.
    pub component: &'static str,
    /// The node name, for a component that runs on a node.
    pub host: String,
}

/// An Event ready to be written.
#[derive(Clone, Debug, PartialEq)]
pub struct Recording {
    /// The Event's namespace and name.
    pub object: ObjectKey,
    /// The complete Event, including its count.
    pub event: Value,
    /// The changes since the last write; `None` on the first occurrence.
    pub patch: Option<Value>,
}

impl Recording {
    /// The request that writes the changes. If the Event has been deleted, it is created again.
    pub fn request(&self) -> ApiRequest {
        match &self.patch {
            Some(patch) => {
                let form = PatchType::Strategic;
                ApiRequest::patch(EVENTS, &self.object, "", form, patch.clone())
            }
            None => self.creation(),
        }
    }

    /// The request that creates the Event.
    pub fn creation(&self) -> ApiRequest {
        let target = EVENTS.path(&self.object.namespace);
        ApiRequest::new(Method::Post, target, Some(self.event.clone()))
    }
}

/// An LRU cache.
#[derive(Debug)]
struct Cache<V> {
    entries: BTreeMap<String, (u64, V)>,
    by_use: BTreeMap<u64, String>,
    uses: u64,
}

impl<V> Default for Cache<V> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), by_use: BTreeMap::new(), uses: 0 }
    }
}

impl<V> Cache<V> {
    /// The value of a key, inserted if absent.
    fn get(&mut self, key: &str, new: impl FnOnce() -> V) -> &mut V {
        self.uses += 1;
        match self.entries.get_mut(key) {
            Some((used, _)) => drop(self.by_use.remove(&core::mem::replace(used, self.uses))),
            None => {
                if self.entries.len() >= MAX_ENTRIES
                    && let Some((_, oldest)) = self.by_use.pop_first()
                {
                    self.entries.remove(&oldest);
                }
                self.entries.insert(key.to_string(), (self.uses, new()));
            }
        }

        self.by_use.insert(self.uses, key.to_string());
        &mut self.entries.get_mut(key).expect("it was put there").1
    }
}

#[derive(Clone, Debug)]
struct EventLog {
    count: u32,
    first: Timestamp,
    object: ObjectKey,
}

/// The aggregation state of similar events.
#[derive(Debug)]
struct Aggregate {
    messages: Vec<String>,
    last: Timestamp,
}

/// A token bucket.
#[derive(Debug)]
struct Allowance {
    left: u32,
    since: Timestamp,
}

impl Allowance {
    fn try_spend(&mut self, now: Timestamp) -> bool {
        while self.left < BURST && now.duration_since(self.since) >= REFILL {
            self.left += 1;
            self.since = self.since.saturating_add(REFILL).unwrap_or(now);
        }
        if self.left == BURST {
            self.since = now;
        }
        let allowed = self.left > 0;
        self.left = self.left.saturating_sub(1);
        allowed
    }
}

/// Decides which events are written, and how.
#[derive(Debug, Default)]
pub struct EventCorrelator {
    logs: Cache<EventLog>,
    aggregates: Cache<Aggregate>,
    allowances: Cache<Allowance>,
}

impl EventCorrelator {
    /// Correlates a new event; `None` if nothing is to be written.
    pub fn correlate(
        &mut self,
        source: &EventSource,
        event: &Event,
        now: Timestamp,
    ) -> Option<Recording> {
        let regarding = &event.regarding;
        let text_of = |field: &str| regarding[field].as_str().unwrap_or_default();
        let object = ["kind", "namespace", "name", "uid", "apiVersion"].map(text_of).join(" ");
        let spam_key = format!("{} {} {object} {:?}", source.component, source.host, event.kind);
        let aggregate_key = format!("{spam_key} {}", event.reason);

        let (key, message) = if self.should_aggregate(&aggregate_key, &event.message, now) {
            (aggregate_key, format!("(combined from similar events): {}", event.message))
        } else {
            let event_key = format!("{aggregate_key} {} {}", text_of("fieldPath"), event.message);
            (event_key, event.message.clone())
        };

        let log = self.count(&key, event, now);
        // Events that are not written count, too.
        let allowance = || Allowance { left: BURST, since: now };
        if !self.allowances.get(&spam_key, allowance).try_spend(now) {
            return None;
        }
        Some(record(source, event, message, log, now))
    }

    /// Correlates a progress report, which replaces the message of the previous one with the same
    /// reason. It bypasses the spam filter, so that a slow operation does not suppress the Event
    /// of its end; the caller limits the rate.
    pub fn correlate_progress(
        &mut self,
        source: &EventSource,
        event: &Event,
        now: Timestamp,
    ) -> Recording {
        let key = format!("{source:?} {} {}", event.regarding, event.reason);
        let log = self.count(&key, event, now);
        record(source, event, event.message.clone(), log, now)
    }

    /// Counts an occurrence of the Event with this key.
    fn count(&mut self, key: &str, event: &Event, now: Timestamp) -> EventLog {
        let word = |field: &str| event.regarding[field].as_str().unwrap_or_default();
        let log = self.logs.get(key, || EventLog {
            count: 0,
            first: now,
            object: name_of(word("namespace"), word("name"), now),
        });
        log.count += 1;
        log.clone()
    }

    /// Whether to aggregate an event: it is at least the tenth of a series that differs only in its
    /// message.
    fn should_aggregate(&mut self, aggregate_key: &str, message: &str, now: Timestamp) -> bool {
        let new = || Aggregate { messages: Vec::new(), last: now };
        let aggregate = self.aggregates.get(aggregate_key, new);
        if now.duration_since(aggregate.last) > AGGREGATE_WITHIN {
            aggregate.messages.clear();
        }

        aggregate.last = now;
        if !aggregate.messages.iter().any(|known| known == message) {
            aggregate.messages.push(message.to_string());
        }

        let is_full = aggregate.messages.len() >= AGGREGATE_FROM;
        if is_full {
            aggregate.messages.remove(0);
        }
        is_full
    }
}

/// An Event's name: the object's name, where that is valid, made unique by the time.
fn name_of(namespace: &str, about: &str, now: Timestamp) -> ObjectKey {
    let namespace = if namespace.is_empty() { "default" } else { namespace };
    let nanos = now.as_nanosecond();
    let name = format!("{about}.{nanos:x}");
    match names::dns1123_subdomain(&name) {
        Ok(()) => ObjectKey::new(namespace, name),
        Err(_) => ObjectKey::new(namespace, format!("event.{nanos:x}")),
    }
}

fn record(
    source: &EventSource,
    event: &Event,
    message: String,
    log: EventLog,
    now: Timestamp,
) -> Recording {
    let stamp = |time: Timestamp| time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let EventLog { count, first, object } = log;
    let patch = json!({"count": count, "lastTimestamp": stamp(now), "message": message});

    let mut reporter = json!({"component": source.component});
    if !source.host.is_empty() {
        reporter["host"] = (*source.host).into();
    }
    let event = json!({
        "apiVersion": "v1", "kind": "Event",
        "metadata": {"name": object.name, "namespace": object.namespace},
        "involvedObject": event.regarding, "type": format!("{:?}", event.kind),
        "reason": event.reason, "message": message, "count": count, "source": reporter,
        "reportingComponent": source.component, "reportingInstance": source.host,
        "firstTimestamp": stamp(first), "lastTimestamp": stamp(now),
    });
    Recording { object, event, patch: (count > 1).then_some(patch) }
}
