//! Records a Warning Event for an Ingress whose body size limit or timeout has ended a request.
//! Only the client sees that otherwise: the backend gets no request, or no error.
//!
//! Anyone can cause such requests, so an Ingress gets at most one Event a minute for each reason,
//! and the Event has nothing from the request.

use std::collections::HashSet;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use knarr_api_core::ObjectKey;
use knarr_client::Client;
use knarr_gateway_core::{Kind, RouteName};
use knarr_informer::Recorder;
use knarr_json_core::json;
use knarr_reconcile_core::{Event, EventKind, EventSource};
use knarr_sync::lock;
use tokio::sync::Notify;

use crate::exchange::TIMED_OUT;
use crate::proxy::Refusal;
use crate::upload::TOO_LARGE;

const INTERVAL: Duration = Duration::from_secs(60);
/// The limit on the Events of one interval.
const MAX_PENDING: usize = 100;
/// Each refusal with the reason and the message of its Event.
const EVENTS: [(Refusal, &str, &str); 2] = [
    (TOO_LARGE, "RequestTooLarge", "A request got status 413: its body exceeds proxy-body-size"),
    (TIMED_OUT, "BackendTimeout", "A request got status 504: the backend exceeded a timeout"),
];

/// An Ingress, and an index of [`EVENTS`].
type Rejection = (Arc<RouteName>, usize);

static PENDING: LazyLock<Mutex<HashSet<Rejection>>> = LazyLock::new(Mutex::default);
static ADDED: Notify = Notify::const_new();

/// Notes that the gateway has answered a request of a route itself.
pub(crate) fn note(route: Option<&Arc<RouteName>>, refusal: Refusal) {
    let at = EVENTS.iter().position(|(known, ..)| *known == refusal);
    if let Some((route, at)) = route.filter(|route| route.kind == "Ingress").zip(at) {
        let mut pending = lock(&PENDING);
        if pending.len() < MAX_PENDING && pending.insert((route.clone(), at)) {
            ADDED.notify_one();
        }
    }
}

/// Records the Events until it is cancelled.
pub(crate) async fn record(client: Client) {
    let (recorder, _task) = Recorder::start();
    loop {
        ADDED.notified().await;
        let pending = std::mem::take(&mut *lock(&PENDING));
        for (route, at) in pending {
            let (resource, (_, reason, message)) = (Kind::Ingress.resource(), EVENTS[at]);
            let key = ObjectKey::new(&*route.namespace, &*route.name);
            // An Event is not worth a retry: the next such request causes another.
            let Ok(live) = client.get(resource, &key).await else { continue };
            let regarding = json!({"apiVersion": resource.api_version, "kind": route.kind,
                "namespace": route.namespace, "name": route.name, "uid": live["metadata"]["uid"]});
            let (reason, message) = (reason.into(), message.into());
            let event = Event { kind: EventKind::Warning, reason, message, regarding };
            let source = EventSource { component: "gateway", host: String::new() };
            recorder.record(&client, source, event);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
