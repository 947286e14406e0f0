//! Fetches what a Pod's volumes and environment refer to: ConfigMaps and Secrets through one watch
//! per node and name, service account tokens, and PersistentVolumes. Nothing is written to disk.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{ObjectKey, Resource};
use knarr_client::{ClientError, EventType, Method};
use knarr_informer::now;
use knarr_json_core::{Value, json};
use knarr_kubelet_core::env::Sources;
use knarr_kubelet_core::tokens::Token;
use knarr_kubelet_core::volumes::{Need, needs};
use knarr_os::sync::lock;
use knarr_typed_core::Pod;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::Task;
use super::worker::key;
use crate::api::Request;
use crate::node::Node;
use crate::watcher::{Item, Watcher};

const CONFIG_MAPS: Resource = Resource::new("v1", "configmaps");
const SECRETS: Resource = Resource::new("v1", "secrets");
const CLAIMS: Resource = Resource::new("v1", "persistentvolumeclaims");
const VOLUMES: Resource = Resource::new("v1", "persistentvolumes");
const ACCOUNTS: Resource = Resource::new("v1", "serviceaccounts");
/// How long a Pod waits for its ConfigMaps and Secrets.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);
const TOKEN_RETRY: SignedDuration = SignedDuration::from_secs(10);

enum State {
    Unknown,
    Refused(String),
    Absent,
    Present(Bytes),
}

/// A watched object. The watch ends with the last Pod that holds this.
struct CachedObject {
    state: watch::Receiver<State>,
    _watch: Task,
}

/// The ConfigMaps and Secrets that a node's Pods refer to.
#[derive(Default)]
pub(super) struct ObjectCache(Mutex<BTreeMap<(Resource, ObjectKey), Weak<CachedObject>>>);

fn subscribe(node: &Arc<Node>, resource: Resource, key: ObjectKey) -> Arc<CachedObject> {
    let mut objects = lock(&node.kubelet.objects.0);
    if let Some(existing) = objects.get(&(resource, key.clone())).and_then(Weak::upgrade) {
        return existing;
    }

    objects.retain(|_, object| object.strong_count() > 0);
    let (send, state) = watch::channel(State::Unknown);
    let watcher = Box::new(Watcher::of_volume(node, resource, key.clone()));
    let object = Arc::new(CachedObject { state, _watch: Task::spawn(follow(watcher, send)) });
    objects.insert((resource, key), Arc::downgrade(&object));
    object
}

/// Publishes an object's state. Returns, which closes the watch, once the object is immutable.
async fn follow(mut watcher: Box<Watcher>, send: watch::Sender<State>) {
    // A list that ends without the object means that it is absent.
    let mut is_listed = false;
    loop {
        let state = match watcher.next().await {
            Ok(Item::Listing) => {
                is_listed = false;
                continue;
            }
            Ok(Item::Synced(_)) if is_listed => continue,
            Ok(Item::Synced(_) | Item::Event(EventType::Deleted, ..)) => State::Absent,
            Ok(Item::Event(_, json, _)) => State::Present(json),
            Err(_) if matches!(*send.borrow(), State::Present(_) | State::Absent) => continue,
            Err(error) => State::Refused(error.to_string()),
        };

        is_listed = matches!(state, State::Present(_));
        let is_final = matches!(&state, State::Present(json) if is_immutable(json));
        send.send_replace(state);
        if is_final {
            return;
        }
    }
}

fn is_immutable(json: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Object {
        immutable: Option<bool>,
    }
    serde_json::from_slice(json).is_ok_and(|object: Object| object.immutable == Some(true))
}

/// The cached state of one object or token that a Pod refers to.
enum Source {
    Watched(Arc<CachedObject>),
    /// When the token is to be replaced. The token itself is not used.
    Token(Timestamp),
    Volume(Box<Value>),
    Failed(String),
}

/// The sources of a Pod's volumes and environment.
#[derive(Default)]
pub(super) struct PodSources(Vec<(Need, Source)>);

impl PodSources {
    /// Fetches what is missing. Failures show in [`Self::current`].
    pub(super) async fn gather(&mut self, node: &Arc<Node>, pod: &Pod) {
        let namespace = key(pod).namespace;
        let mut missing = needs(pod);
        // Keep the sources that work and are still needed, and strike them from `missing`.
        self.0
            .retain(|(need, source)| !matches!(source, Source::Failed(_)) && missing.remove(need));

        let mut requested = Vec::new();
        for need in missing {
            let (resource, name) = match &need {
                Need::ConfigMap(name) => (CONFIG_MAPS, name),
                Need::Secret(name) => (SECRETS, name),
                _ => {
                    requested.push(need);
                    continue;
                }
            };
            let object = subscribe(node, resource, ObjectKey::new(&namespace, name));
            self.0.push((need, Source::Watched(object)));
        }

        self.wait_for_watches().await;
        for need in requested {
            let source = request(node, pod, &need).await;
            self.0.push((need, source.unwrap_or_else(Source::Failed)));
        }
    }

    async fn wait_for_watches(&self) {
        let deadline = Instant::now() + SYNC_TIMEOUT;
        for (_, source) in &self.0 {
            if let Source::Watched(object) = source {
                let mut state = object.state.clone();
                let known = state.wait_for(|state| !matches!(state, State::Unknown));
                timeout_at(deadline, known).await.ok();
            }
        }
    }

    /// The input of the kubelet's decisions on volumes and environment variables.
    pub(super) fn current(&self) -> Sources {
        let mut sources = Sources::default();
        for (need, source) in &self.0 {
            match (need, source) {
                (_, Source::Watched(object)) => {
                    add_object(&mut sources, need, &object.state.borrow())
                }
                (_, Source::Failed(message)) => {
                    drop(sources.unknown.insert(need.clone(), message.clone()))
                }
                (Need::Token(audience, seconds), _) => {
                    sources.tokens.insert((audience.clone(), *seconds), String::new());
                }
                (Need::Volume(claim), Source::Volume(volume)) => {
                    sources.volumes.insert(claim.clone(), Value::clone(volume));
                }
                _ => {}
            }
        }
        sources
    }

    /// When the next token is to be replaced.
    pub(super) fn next_renewal(&self) -> Option<Timestamp> {
        let renewals = self.0.iter().filter_map(|(_, source)| match source {
            Source::Token(at) => Some(*at),
            _ => None,
        });
        renewals.min()
    }

    /// Replaces the tokens that are due.
    pub(super) async fn renew_tokens(&mut self, node: &Node, pod: &Pod) {
        for (need, source) in &mut self.0 {
            if matches!(source, Source::Token(at) if *at <= now()) {
                let renewed = request(node, pod, need).await;
                *source = renewed.unwrap_or_else(|_| Source::Token(now() + TOKEN_RETRY));
            }
        }
    }
}

fn add_object(sources: &mut Sources, need: &Need, state: &State) {
    let parse = |json: &[u8]| serde_json::from_slice::<Value>(json).unwrap_or_default();
    match (need, state) {
        (Need::ConfigMap(name), State::Present(json)) => {
            sources.config_maps.insert(name.clone(), parse(json));
        }
        (Need::Secret(name), State::Present(json)) => {
            sources.secrets.insert(name.clone(), parse(json));
        }
        (_, State::Refused(message)) => drop(sources.unknown.insert(need.clone(), message.clone())),
        (_, State::Unknown) => {
            sources.unknown.insert(need.clone(), "timed out waiting for the watch".to_owned());
        }
        _ => {}
    }
}

/// Fetches a token or a PersistentVolume. The error is the text of a FailedMount Event.
async fn request(node: &Node, pod: &Pod, need: &Need) -> Result<Source, String> {
    let fetched = match need {
        Need::Token(audience, seconds) => {
            let token = request_token(node, pod, audience, *seconds).await;
            token.map_err(|error| format!("failed to fetch token: {error}"))
        }
        Need::Volume(claim) => get_volume(node, &ObjectKey::new(key(pod).namespace, claim)).await,
        Need::ConfigMap(_) | Need::Secret(_) => Err("it is watched, not requested".to_owned()),
        Need::TrustBundles | Need::Certificate(..) => {
            Err("hollow nodes project no trust bundles or certificates".to_owned())
        }
    };
    fetched.inspect_err(|error| node.api.stats.fail(&format!("prepare Pod {}", key(pod)), error))
}

async fn request_token(
    node: &Node,
    pod: &Pod,
    audience: &str,
    seconds: i64,
) -> Result<Source, ClientError> {
    let ObjectKey { namespace, name } = key(pod);
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    let audiences: Vec<&str> = [audience].into_iter().filter(|it| !it.is_empty()).collect();
    let body = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {
        "audiences": audiences, "expirationSeconds": seconds,
        "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid},
    }});

    let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
    let account = ObjectKey::new(namespace, account.unwrap_or("default"));
    let request = Request::write(Method::Post, ACCOUNTS.object_path(&account, "token"), &body);
    let response = node.api.json_once(&request).await?;

    let expires = response["status"]["expirationTimestamp"].as_str().unwrap_or_default().parse();
    let expires = expires.map_err(|error| ClientError::Unknown(format!("{error}")))?;
    let token = Token { text: String::new(), granted: now(), expires, seconds };
    let jitter_seed = uid.bytes().map(u64::from).sum();
    Ok(Source::Token(token.renew_at(jitter_seed)))
}

async fn get_volume(node: &Node, claim: &ObjectKey) -> Result<Source, String> {
    let claim = node.api.json_once(&Request::get(CLAIMS, claim)).await;
    let claim = claim.map_err(|error| format!("failed to fetch PVC from API server: {error}"))?;
    if claim["status"]["phase"] != "Bound" {
        return Err("PVC is not bound".to_owned());
    }
    let name = claim["spec"]["volumeName"].as_str().unwrap_or_default();
    let volume = node.api.json_once(&Request::get(VOLUMES, &ObjectKey::new("", name))).await;
    let volume = volume.map_err(|error| format!("failed to get PV {name}: {error}"))?;
    Ok(Source::Volume(Box::new(volume)))
}
