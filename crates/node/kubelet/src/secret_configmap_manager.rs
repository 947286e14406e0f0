//! The watch-based cache of the ConfigMaps and Secrets that Pods reference, and requests for
//! service account tokens.
//!
//! Each ConfigMap and Secret has one watch, by name, shared by all Pods of the node that reference
//! it; the watch ends with the last of them. Nothing is polled: a token carries its own refresh
//! time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use knarr_api_core::{Features, ObjectKey, Resource};
use knarr_client::{
    Backoff, Client, ClientError, EventType, KnownVersion, StreamItem, WatchStream,
};
use knarr_json_core::{Value, json};
use knarr_kubelet_core::pod_certificates::Credential;
use knarr_kubelet_core::tokens::Token;
use knarr_kubelet_core::trust_bundles::{self, TrustBundles};
use knarr_kubelet_core::volumes::Need;
use knarr_os::sync::lock;
use knarr_typed_core::Pod;
use tokio::sync::watch;
use tracing::debug;

use crate::agent::Node;
use crate::now;

const CONFIG_MAPS: Resource = Resource::new("v1", "configmaps");
pub(crate) const SECRETS: Resource = Resource::new("v1", "secrets");
pub(crate) const ACCOUNTS: Resource = Resource::new("v1", "serviceaccounts");

const FIRST_RETRY: Duration = Duration::from_millis(50);
const LAST_RETRY: Duration = Duration::from_secs(10);

/// The cached state of an object.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum CachedObject {
    /// Not fetched yet.
    Unknown,
    /// The API server denies the node access.
    Refused(String),
    /// It does not exist.
    Absent,
    Here(Arc<Value>),
    /// All ClusterTrustBundles.
    TrustBundles(TrustBundles),
    /// The newest credential of a `podCertificate` source.
    Certificate(Credential),
}

/// The objects that the node's Pods refer to, by namespace and name.
#[derive(Default)]
pub(crate) struct ObjectCache(Mutex<BTreeMap<(String, Need), watch::Sender<CachedObject>>>);

impl ObjectCache {
    /// Subscribes to an object. Its watch ends with the last subscriber.
    pub(crate) fn subscribe(
        self: &Arc<Self>,
        node: &Node,
        key: (String, Need),
    ) -> watch::Receiver<CachedObject> {
        let mut watches = lock(&self.0);
        if let Some(existing) = watches.get(&key) {
            return existing.subscribe();
        }

        let (send, receive) = watch::channel(CachedObject::Unknown);
        watches.insert(key.clone(), send.clone());
        tokio::spawn(self.clone().run_watch(node.client.clone(), node.config.features, key, send));
        receive
    }

    async fn run_watch(
        self: Arc<Self>,
        client: Client,
        features: Features,
        key: (String, Need),
        send: watch::Sender<CachedObject>,
    ) {
        loop {
            tokio::select! {
                () = send.closed() => {}
                never = watch_one(&client, features, &key, &send) => match never {},
            }

            // Check again under the lock: another Pod may have subscribed meanwhile.
            let mut watches = lock(&self.0);
            if send.receiver_count() == 0 {
                watches.remove(&key);
                return;
            }
        }
    }
}

async fn watch_one(
    client: &Client,
    features: Features,
    (namespace, need): &(String, Need),
    send: &watch::Sender<CachedObject>,
) -> std::convert::Infallible {
    let (resource, fields) = match need {
        Need::Secret(name) => (SECRETS, format!("metadata.name%3D{name}")),
        Need::ConfigMap(name) => (CONFIG_MAPS, format!("metadata.name%3D{name}")),
        Need::TrustBundles => (trust_bundles::resource(features), String::new()),
        Need::Token(..) | Need::Volume(_) | Need::Certificate(..) => std::future::pending().await,
    };
    watch_selected(client, (resource, namespace), &fields, send).await
}

/// Publishes the object that a percent-encoded field selector names, or all ClusterTrustBundles.
pub(crate) async fn watch_selected(
    client: &Client,
    (resource, namespace): (Resource, &str),
    fields: &str,
    send: &watch::Sender<CachedObject>,
) -> std::convert::Infallible {
    let query = format!(
        "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true\
         &fieldSelector={fields}"
    );
    let initial_backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
    let mut backoff = initial_backoff.clone();
    let mut known = KnownVersion::default();

    loop {
        match client.watch(resource, namespace, &format!("{query}{}", known.begin())).await {
            Ok(stream) => {
                backoff = initial_backoff.clone();
                match resource.plural == trust_bundles::PLURAL {
                    true => crate::trust_bundles::follow(stream, send).await,
                    false => follow_one(stream, &mut known, send).await,
                }
            }
            Err(error) => {
                debug!(%resource, namespace, fields, %error, "failed to start a watch");
                publish(send, CachedObject::Refused(error.to_string()));
            }
        }
        backoff.sleep().await;
    }
}

/// Publishes a watch's events until it ends. An immutable object needs no further watch.
async fn follow_one(
    mut stream: WatchStream,
    known: &mut KnownVersion,
    send: &watch::Sender<CachedObject>,
) {
    let mut exists = false;
    while let Ok(item) = stream.next().await {
        match &item {
            StreamItem::Event { event: EventType::Deleted, .. } => {
                publish(send, CachedObject::Absent)
            }
            StreamItem::Event { object, .. } => {
                exists = true;
                // The cached version stays: an empty one would empty the Pods' volumes.
                let Ok(object) = serde_json::from_slice::<Value>(object) else { return };
                let immutable = object["immutable"] == true;
                publish(send, CachedObject::Here(Arc::new(object)));
                if immutable {
                    drop(stream);
                    return std::future::pending().await;
                }
            }
            StreamItem::Bookmark { initial_end: true, .. } if !exists => {
                publish(send, CachedObject::Absent)
            }
            StreamItem::Bookmark { .. } => {}
        }
        known.observe(&item);
    }
}

/// The cached version stays while the API server is unreachable.
pub(crate) fn publish(send: &watch::Sender<CachedObject>, now: CachedObject) {
    send.send_if_modified(|seen| {
        let is_changed = match (&*seen, &now) {
            (CachedObject::Unknown | CachedObject::Refused(_), now) => *seen != *now,
            (_, CachedObject::Refused(_)) => false,
            (seen, now) => *seen != *now,
        };
        if is_changed {
            *seen = now;
        }
        is_changed
    });
}

/// A per-Pod jitter seed, so that renewals are spread out.
pub(crate) fn seed(pod: &Pod) -> u64 {
    pod.metadata.uid.iter().flat_map(|uid| uid.bytes()).map(u64::from).sum()
}

/// Asks for a service account token.
pub(crate) async fn request_token(
    node: &Node,
    pod: &Pod,
    need: &Need,
) -> Result<Token, ClientError> {
    let Need::Token(audience, seconds) = need else {
        return Err(ClientError::Unknown("no token is needed".to_owned()));
    };

    let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone());
    let key = crate::key(pod);
    let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": key.name,
        "uid": pod.metadata.uid});
    let audiences = if audience.is_empty() { Vec::new() } else { vec![audience.as_str()] };
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "spec": {"audiences": audiences, "expirationSeconds": seconds, "boundObjectRef": bound}});

    let account = ObjectKey::new(key.namespace, account.unwrap_or("default".to_owned()));
    let answer = node.client.create_sub(ACCOUNTS, &account, "token", &request).await?;

    let field = |pointer: &str| {
        answer.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned()
    };
    let expires = field("/status/expirationTimestamp").parse();
    let expires = expires.map_err(|error| ClientError::Unknown(format!("{error}")))?;
    Ok(Token { text: field("/status/token"), granted: now(), expires, seconds: *seconds })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_without_the_api_version_does_not_erase_trust_bundles() {
        let mut bundles = TrustBundles::default();
        bundles.put(&json!({"metadata": {"name": "a"}, "spec": {"trustBundle": ""}}));
        let unserved = CachedObject::Refused("no such resource".to_owned());
        let (send, receive) = watch::channel(CachedObject::Unknown);

        publish(&send, unserved.clone());
        assert_eq!(*receive.borrow(), unserved);

        publish(&send, CachedObject::TrustBundles(bundles.clone()));
        publish(&send, unserved);
        assert_eq!(*receive.borrow(), CachedObject::TrustBundles(bundles));
    }
}
