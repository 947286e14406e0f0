//! Events on a real API server in this process.

use std::collections::BTreeMap;

use knarr_api_core::Resource;
use knarr_informer::Recorder;
use knarr_json_core::json;
use knarr_reconcile_core::{Event, EventKind, EventSource};

use crate::cluster;

#[tokio::test]
async fn pending_events_are_flushed_and_counted_on_shutdown() {
    let client = cluster::cluster().await;
    let (recorder, task) = Recorder::start();
    for message in ["one", "two", "one", "one"] {
        let regarding =
            json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "namespace": "default"});
        let event = Event {
            kind: EventKind::Normal,
            reason: "Told".into(),
            message: message.into(),
            regarding,
        };
        recorder.record(&client, EventSource::default(), event);
    }

    drop(recorder);
    task.finish().await;

    let list = client.list(Resource::new("v1", "events"), "default", "").await.unwrap();
    let events = list["items"].as_array().unwrap().iter();
    let counts = events.map(|event| (event["message"].as_str().unwrap(), &event["count"]));
    assert_eq!(counts.collect::<BTreeMap<_, _>>(), [("one", &json!(3)), ("two", &json!(1))].into());
}
