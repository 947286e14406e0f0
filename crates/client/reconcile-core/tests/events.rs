//! Which Events are written: counted, combined, or not at all.

use jiff::{SignedDuration, Timestamp};
use knarr_api_core::Method;
use knarr_json_core::json;
use knarr_reconcile_core::{Event, EventCorrelator, EventKind, EventSource, Recording};

struct Source {
    correlator: EventCorrelator,
    now: Timestamp,
}

impl Source {
    fn new() -> Self {
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        Self { correlator: EventCorrelator::default(), now }
    }

    /// Records a Pod's event, a millisecond after the last.
    fn emit(&mut self, pod: &str, message: &str) -> Option<Recording> {
        self.now += SignedDuration::from_millis(1);
        let regarding = json!({"kind": "Pod", "namespace": "a", "name": pod, "uid": pod});
        let event = Event {
            kind: EventKind::Warning,
            reason: "Failed".into(),
            message: message.into(),
            regarding,
        };
        let source = EventSource { component: "kubelet", host: "n1".into() };
        self.correlator.correlate(&source, &event, self.now)
    }
}

#[test]
fn repeated_event_increments_its_count() {
    let mut source = Source::new();
    let first = source.emit("p", "no image").unwrap();
    assert_eq!(first.request().method, Method::Post);
    assert_eq!((&first.event["count"], &first.event["source"]["host"]), (&json!(1), &json!("n1")));

    source.emit("q", "no image").unwrap();
    source.now += SignedDuration::from_mins(1);
    let again = source.emit("p", "no image").unwrap();
    assert_eq!(again.object, first.object);
    assert_eq!(again.event["firstTimestamp"], first.event["firstTimestamp"]);

    let request = again.request();
    assert_eq!(request.method, Method::Patch);
    let wanted =
        json!({"count": 2, "lastTimestamp": "2026-01-01T00:01:00Z", "message": "no image"});
    assert_eq!(request.body.unwrap(), wanted);
    assert_eq!(again.creation().body.unwrap()["count"], 2);
}

#[test]
fn similar_events_are_aggregated() {
    let mut source = Source::new();
    let names: Vec<_> =
        (0..9).map(|at| source.emit("p", &at.to_string()).unwrap().object).collect();
    let combined = source.emit("p", "9").unwrap();
    assert_eq!(combined.event["message"], "(combined from similar events): 9");
    assert!(!names.contains(&combined.object));
    let next = source.emit("p", "10").unwrap();
    assert_eq!((next.object, &next.event["count"]), (combined.object, &json!(2)));
    source.now += SignedDuration::from_mins(11);
    assert_eq!(source.emit("p", "11").unwrap().event["message"], "11", "the others are long ago");
}

#[test]
fn events_are_rate_limited_per_object() {
    let mut source = Source::new();
    let written = (0..30).filter(|_| source.emit("p", "no image").is_some()).count();
    assert_eq!(written, 25);
    assert!(source.emit("q", "no image").is_some(), "another object is another matter");
    source.now += SignedDuration::from_mins(5);
    assert_eq!(source.emit("p", "no image").unwrap().event["count"], 31, "all of them count");
    assert!(source.emit("p", "no image").is_none());
}

#[test]
fn progress_is_one_event_and_leaves_the_burst_to_others() {
    let mut source = Source::new();
    let kubelet = EventSource { component: "kubelet", host: "n1".into() };
    for count in 1..=30 {
        let regarding = json!({"kind": "Pod", "namespace": "a", "name": "p", "uid": "p"});
        let event = Event {
            kind: EventKind::Warning,
            reason: "PullProgress".into(),
            message: format!("{count} bytes"),
            regarding,
        };
        let written = source.correlator.correlate_progress(&kubelet, &event, source.now).event;
        assert_eq!(
            (&written["count"], &written["message"]),
            (&json!(count), &json!(event.message))
        );
    }

    assert!(source.emit("p", "no image").is_some());
}
