//! Records Warning Events: for the gateway's Service when a pool is full, for an Ingress whose
//! body size limit or timeout has ended a request, and for an Ingress or HTTPRoute whose backend
//! fails or redirects in a loop. Only the client sees that otherwise.
//!
//! Anyone can cause such requests, so a route gets at most one Event a minute for each reason,
//! and the Event has nothing from the request.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use knarr_api_core::ObjectKey;
use knarr_api_core::names::dns1123_subdomain;
use knarr_client::Client;
use knarr_gateway_core::{Kind, ResponseFault, RouteName, gateway_service};
use knarr_informer::Recorder;
use knarr_json_core::json;
use knarr_os::sync::lock;
use knarr_reconcile_core::{Event, EventKind, EventSource};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::exchange::TIMED_OUT;
use crate::proxy::Refusal;
use crate::upload::TOO_LARGE;

const INTERVAL: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_secs(1);
const MAX_MESSAGE_BYTES: usize = 256;
/// The limit on the Events of one interval.
const MAX_PENDING: usize = 100;
/// Each refusal with the reason and the message of its Event.
const EVENTS: [(Refusal, &str, &str); 2] = [
    (TOO_LARGE, "RequestTooLarge", "A request got status 413: its body exceeds proxy-body-size"),
    (TIMED_OUT, "BackendTimeout", "A request got status 504: the backend exceeded a timeout"),
];

#[derive(PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) enum Rejection {
    /// `event` is an index of [`EVENTS`].
    Request {
        namespace: String,
        ingress: String,
        event: usize,
    },
    /// `fault` is an index of [`ResponseFault::ALL`].
    Response {
        namespace: String,
        name: String,
        is_ingress: bool,
        fault: usize,
    },
    FullPool {
        message: String,
    },
}

impl Rejection {
    /// The object, the reason and the message; `None` if the proxy's process has sent nonsense.
    fn describe(&self) -> Option<(Kind, ObjectKey, &'static str, &str)> {
        match self {
            Self::Request { namespace, ingress, event } => {
                dns1123_subdomain(namespace).and(dns1123_subdomain(ingress)).ok()?;
                let (_, reason, message) = EVENTS.get(*event)?;
                Some((Kind::Ingress, ObjectKey::new(namespace, ingress), reason, message))
            }
            Self::Response { namespace, name, is_ingress, fault } => {
                dns1123_subdomain(namespace).and(dns1123_subdomain(name)).ok()?;
                let fault = *ResponseFault::ALL.get(*fault)?;
                let kind = if *is_ingress { Kind::Ingress } else { Kind::HttpRoute };
                Some((kind, ObjectKey::new(namespace, name), fault.reason(), fault.message()))
            }
            Self::FullPool { message } => {
                let key = ObjectKey::new(gateway_service::NAMESPACE, gateway_service::NAME);
                let described = (Kind::Service, key, "GatewayOverloaded", &**message);
                (message.len() <= MAX_MESSAGE_BYTES).then_some(described)
            }
        }
    }
}

static PENDING: LazyLock<Mutex<HashSet<Rejection>>> = LazyLock::new(Mutex::default);

/// Notes a refusal, if it is due to one of a route's limits.
pub(crate) fn note(route: Option<&Arc<RouteName>>, refusal: Refusal) {
    let event = EVENTS.iter().position(|(known, ..)| *known == refusal);
    if let Some((route, event)) = route.filter(|route| route.kind == "Ingress").zip(event) {
        let namespace = route.namespace.to_string();
        extend(vec![Rejection::Request { namespace, ingress: route.name.to_string(), event }]);
    }
}

/// Notes a response that suggests a broken backend.
pub(crate) fn note_fault(route: Option<&Arc<RouteName>>, fault: ResponseFault) {
    if let Some(route) = route.filter(|route| matches!(route.kind, "Ingress" | "HTTPRoute")) {
        extend(vec![Rejection::Response {
            namespace: route.namespace.to_string(),
            name: route.name.to_string(),
            is_ingress: route.kind == "Ingress",
            fault: fault as usize,
        }]);
    }
}

/// Adds to the pending rejections, as far as there is room.
pub(crate) fn extend(rejections: Vec<Rejection>) {
    let mut pending = lock(&PENDING);
    let room = MAX_PENDING - pending.len();
    pending.extend(rejections.into_iter().filter(|it| it.describe().is_some()).take(room));
}

/// The rejections since the last call.
pub(crate) fn take() -> Vec<Rejection> {
    let full_pools = crate::quotas::take_full_pools().into_iter();
    let full_pools = full_pools.map(|message| Rejection::FullPool { message });
    full_pools.chain(lock(&PENDING).drain()).collect()
}

/// Records the Events until it is cancelled.
pub(crate) async fn record(client: Client) {
    let (recorder, _task) = Recorder::start();
    let mut recorded: HashMap<Rejection, Instant> = HashMap::new();
    loop {
        recorded.retain(|_, time| time.elapsed() < INTERVAL);
        for rejection in take() {
            // Failing routes must not crowd out the gateway's own Events.
            let is_pool = matches!(rejection, Rejection::FullPool { .. });
            let limit = if is_pool { 2 * MAX_PENDING } else { MAX_PENDING };
            if recorded.len() >= limit || recorded.contains_key(&rejection) {
                continue;
            }

            // An Event is not worth a retry: the next such request causes another.
            if let Some(event) = event(&client, &rejection).await {
                let source = EventSource { component: "gateway", host: String::new() };
                recorder.record(&client, source, event);
            }
            recorded.insert(rejection, Instant::now());
        }

        tokio::time::sleep(POLL).await;
    }
}

async fn event(client: &Client, rejection: &Rejection) -> Option<Event> {
    let (kind, ObjectKey { namespace, name }, reason, message) = rejection.describe()?;

    // The gateway may list Services, but not get one.
    let by_name = format!("fieldSelector=metadata.name%3D{name}");
    let list = client.list(kind.resource(), &namespace, &by_name).await.ok()?;
    let uid = list["items"][0]["metadata"]["uid"].as_str()?;

    let regarding = json!({"apiVersion": kind.resource().api_version, "kind": kind.name(),
        "namespace": namespace, "name": name, "uid": uid});
    Some(Event {
        kind: EventKind::Warning,
        reason: reason.into(),
        message: message.into(),
        regarding,
    })
}
