//! Event deduplication, aggregation and spam filtering: upstream's `EventCorrelator` with its
//! defaults. Unlike upstream's, it also drops expired entries from caches that are not full.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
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
/// The default of `--event-ttl`. An Event that has not recurred for this long starts a new count.
const EVENT_TTL: SignedDuration = SignedDuration::from_hours(1);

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
    entries: BTreeMap<Arc<str>, (u64, V)>,
    by_use: BTreeMap<u64, Arc<str>>,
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
        let known_key = self.entries.get(key).and_then(|(used, _)| self.by_use.remove(used));
        if known_key.is_none() && self.entries.len() >= MAX_ENTRIES {
            self.remove_oldest();
        }

        let key = known_key.unwrap_or_else(|| key.into());
        self.uses += 1;
        self.by_use.insert(self.uses, key.clone());

        let (used, value) = self.entries.entry(key).or_insert_with(|| (0, new()));
        *used = self.uses;
        value
    }

    /// Removes the least recently used entries, up to the first that has not expired.
    fn expire(&mut self, is_expired: impl Fn(&V) -> bool) {
        while let Some((_, oldest)) = self.by_use.first_key_value()
            && is_expired(&self.entries[oldest].1)
        {
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        if let Some((_, oldest)) = self.by_use.pop_first() {
            self.entries.remove(&oldest);
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct EventLog {
    count: u32,
    first: Timestamp,
    last: Timestamp,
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
    fn is_refilled(&self, now: Timestamp) -> bool {
        now.duration_since(self.since) >= REFILL * (BURST - self.left).cast_signed()
    }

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
        self.expire(now);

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

        let log = self.count(&key, now);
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
        let log = self.count(&key, now);
        record(source, event, event.message.clone(), log, now)
    }

    fn expire(&mut self, now: Timestamp) {
        self.logs.expire(|log| now.duration_since(log.last) > EVENT_TTL);
        self.aggregates.expire(|aggregate| now.duration_since(aggregate.last) > AGGREGATE_WITHIN);
        self.allowances.expire(|allowance| allowance.is_refilled(now));
    }

    /// Counts an occurrence of the Event with this key.
    fn count(&mut self, key: &str, now: Timestamp) -> EventLog {
        let log = self.logs.get(key, || EventLog { count: 0, first: now, last: now });
        log.count += 1;
        log.last = now;
        *log
    }

    /// Whether to aggregate an event: it is at least the tenth of a series that differs only in its
    /// message.
    fn should_aggregate(&mut self, aggregate_key: &str, message: &str, now: Timestamp) -> bool {
        let new = || Aggregate { messages: Vec::with_capacity(1), last: now };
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
    let EventLog { count, first, .. } = log;
    let text_of = |field: &str| event.regarding[field].as_str().unwrap_or_default();
    let object = name_of(text_of("namespace"), text_of("name"), first);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::EventKind;

    #[test]
    fn entries_are_dropped_once_they_have_no_effect() {
        let mut correlator = EventCorrelator::default();
        let mut sizes_after = |pod: &str, minute: i64| {
            let regarding = json!({"kind": "Pod", "namespace": "a", "name": pod});
            let event = Event {
                kind: EventKind::Normal,
                reason: "Started".into(),
                message: "Started".into(),
                regarding,
            };
            let now = Timestamp::UNIX_EPOCH + SignedDuration::from_mins(minute);
            correlator.correlate(&EventSource::default(), &event, now);

            let EventCorrelator { logs, aggregates, allowances } = &correlator;
            [allowances.entries.len(), aggregates.entries.len(), logs.entries.len()]
        };

        sizes_after("a", 0);
        assert_eq!(sizes_after("b", 4), [2, 2, 2]);
        assert_eq!(sizes_after("b", 6), [1, 2, 2]);
        assert_eq!(sizes_after("b", 11), [1, 1, 2]);
        assert_eq!(sizes_after("b", 61), [1, 1, 1]);
    }
}
