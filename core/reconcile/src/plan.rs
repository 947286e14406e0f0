//! The result of a reconcile: the reads and writes that a controller requests, as a value.

use alloc::borrow::{Cow, ToOwned};
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::{ApiRequest, Method, ObjectKey, PatchType, Resource};
use serde_json::{Value, json};

use crate::object::CachedObject;

const REVIEWS: Resource = Resource::new("authorization.k8s.io/v1", "subjectaccessreviews");
const ACCOUNTS: Resource = Resource::new("v1", "serviceaccounts");
/// The longest that a token may be asked for, in seconds.
const LONGEST_LIFE: u64 = 1 << 32;
/// How long a view may take to show what an answer of the API server said.
const VIEW_IS_BEHIND: Duration = Duration::from_secs(1);

/// What a controller has to know and no view can tell.
#[derive(Clone, Debug, PartialEq)]
pub enum Ask {
    /// An object as it is now, or a part of it; null when there is none. The view of one resource
    /// may be behind that of another.
    Get {
        /// Where.
        resource: Resource,
        /// Which.
        object: ObjectKey,
        /// A part with an endpoint of its own (`scale`), or empty.
        subresource: &'static str,
    },
    /// Some object of a namespace; null when there is none.
    Any {
        /// Of what.
        resource: Resource,
        /// In which namespace.
        namespace: String,
    },
    /// All objects of a namespace as they are now.
    All {
        /// Of what.
        resource: Resource,
        /// In which namespace.
        namespace: String,
    },
    /// What the API server answers to a GET of this path; a refusal is its Status.
    Path(String),
    /// What somebody behind the API server answers to a POST, which changes nothing in the cluster;
    /// a refusal is its Status. It may take long, and is asked again after a restart.
    Post {
        /// Where.
        path: String,
        /// What. It may hold secrets: never log it.
        body: Value,
    },
    /// Whether the API server lets a user do something: `status` of a SubjectAccessReview with this
    /// `spec`.
    Access(Value),
    /// A token of a ServiceAccount that works as long as a Secret is there.
    Token {
        /// The account.
        account: ObjectKey,
        /// The Secret's name and uid.
        secret: (String, String),
    },
    /// The certificate (PEM) that the cluster's CA gives for a request.
    Certificate {
        /// The request, PKCS#10 in PEM.
        request_pem: String,
        /// What the certificate is good for.
        usage: Usage,
        /// How long it is good for.
        seconds: u64,
    },
}

/// What a certificate is good for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// Telling a server who the client is.
    Client,
    /// Telling clients who the server is.
    Server,
}

impl Ask {
    /// An object as it is now.
    pub fn get(resource: Resource, object: impl Into<ObjectKey>) -> Self {
        Self::Get { resource, object: object.into(), subresource: "" }
    }

    /// The request that answers it; `None` when the API server is not who knows.
    pub fn request(&self) -> Option<ApiRequest> {
        let get = |target| ApiRequest::new(Method::Get, target, None);
        Some(match self {
            Self::Get { resource, object, subresource } => {
                get(resource.object_path(object, subresource))
            }
            Self::Any { resource, namespace } => {
                get(alloc::format!("{}?limit=1", resource.path(namespace)))
            }
            Self::All { resource, namespace } => get(resource.path(namespace)),
            Self::Path(path) => get(path.clone()),
            Self::Post { path, body } => {
                ApiRequest::new(Method::Post, path.clone(), Some(body.clone()))
            }
            Self::Access(spec) => {
                ApiRequest::new(Method::Post, REVIEWS.path(""), Some(json!({"spec": spec})))
            }
            Self::Token { account, secret: (name, uid) } => {
                let secret =
                    json!({"apiVersion": "v1", "kind": "Secret", "name": name, "uid": uid});
                let spec = json!({"boundObjectRef": secret, "expirationSeconds": LONGEST_LIFE});
                let path = ACCOUNTS.object_path(account, "token");
                ApiRequest::new(Method::Post, path, Some(json!({"spec": spec})))
            }
            Self::Certificate { .. } => return None,
        })
    }

    /// The part of a successful answer that was asked for.
    pub fn read(&self, mut answer: Value) -> Value {
        let part = match self {
            Self::Get { .. } | Self::Path(_) | Self::Post { .. } | Self::Certificate { .. } => "",
            Self::Any { .. } => "/items/0",
            Self::All { .. } => "/items",
            Self::Access(_) => "/status",
            Self::Token { .. } => "/status/token",
        };
        answer.pointer_mut(part).map(Value::take).unwrap_or_default()
    }
}

/// One write. A patch touches only what it names; what is put back whole is put over the version
/// that it was made from, so fields that this build does not know survive.
#[derive(Clone, Debug, PartialEq)]
pub enum Write {
    /// Makes an object.
    Create {
        /// Where.
        resource: Resource,
        /// In which namespace; empty for cluster-wide kinds.
        namespace: String,
        /// What.
        object: Value,
    },
    /// Changes an object or a part of it.
    Patch {
        /// Where.
        resource: Resource,
        /// Which.
        object: ObjectKey,
        /// A part with an endpoint of its own (`status`), or empty.
        subresource: &'static str,
        /// How `body` is meant.
        form: PatchType,
        /// The change.
        body: Value,
    },
    /// Posts to a subresource (`eviction`).
    Post {
        /// Where.
        resource: Resource,
        /// Which.
        object: ObjectKey,
        /// The subresource.
        subresource: &'static str,
        /// The body.
        body: Value,
    },
    /// Puts a whole object or subresource (`status`, `finalize`), with its resourceVersion inside.
    Put {
        /// Where.
        resource: Resource,
        /// Which.
        object: ObjectKey,
        /// The subresource, or empty.
        subresource: &'static str,
        /// The body.
        body: Value,
    },
    /// Deletes an object.
    Delete {
        /// Where.
        resource: Resource,
        /// Which.
        object: ObjectKey,
        /// DeleteOptions.
        options: Value,
    },
}

impl Write {
    /// Makes an object in a namespace, or in none.
    pub fn create(resource: Resource, namespace: &str, object: Value) -> Self {
        Self::Create { resource, namespace: namespace.to_owned(), object }
    }

    /// Deletes exactly the object that the view shows, in the background.
    pub fn delete(resource: Resource, row: &CachedObject) -> Self {
        let preconditions = json!({"uid": row.meta.uid});
        let options = json!({"preconditions": preconditions, "propagationPolicy": "Background"});
        Self::Delete { resource, object: (*row.key).clone(), options }
    }

    /// Puts the status of the version the view shows, with `change` (RFC 7396) made to it. Most
    /// controllers may update a status but not patch it. `None` when that changes nothing.
    pub fn status(resource: Resource, row: &CachedObject, change: &Value) -> Option<Self> {
        let mut tree = row.tree();
        let before = tree["status"].take();
        tree["status"] = before.clone();
        merge(&mut tree["status"], change);
        (tree["status"] != before).then(|| Self::put_exact(resource, row, "status", tree))
    }

    /// Puts a changed tree of the object over the version the view shows.
    pub fn put_exact(
        resource: Resource,
        row: &CachedObject,
        subresource: &'static str,
        mut body: Value,
    ) -> Self {
        body["metadata"]["resourceVersion"] = alloc::format!("{}", row.revision).into();
        Self::Put { resource, object: (*row.key).clone(), subresource, body }
    }

    /// A merge patch that holds only for the version the view shows.
    pub fn patch_exact(resource: Resource, row: &CachedObject, mut body: Value) -> Self {
        body["metadata"]["uid"] = (*row.meta.uid).into();
        body["metadata"]["resourceVersion"] = alloc::format!("{}", row.revision).into();
        let (object, form) = ((*row.key).clone(), PatchType::Merge);
        Self::Patch { resource, object, subresource: "", form, body }
    }

    /// A strategic merge patch of the object that the view shows, whatever its version is by now.
    pub fn patch(
        resource: Resource,
        row: &CachedObject,
        subresource: &'static str,
        mut body: Value,
    ) -> Self {
        body["metadata"]["uid"] = (*row.meta.uid).into();
        let (object, form) = ((*row.key).clone(), PatchType::Strategic);
        Self::Patch { resource, object, subresource, form, body }
    }

    /// What it writes to.
    pub fn resource(&self) -> Resource {
        match self {
            Self::Create { resource, .. }
            | Self::Patch { resource, .. }
            | Self::Post { resource, .. }
            | Self::Put { resource, .. }
            | Self::Delete { resource, .. } => *resource,
        }
    }

    /// The request that carries it out.
    pub fn request(&self) -> ApiRequest {
        let with =
            |method, target, body: &Value| ApiRequest::new(method, target, Some(body.clone()));
        match self {
            Self::Create { resource, namespace, object } => {
                with(Method::Post, resource.path(namespace), object)
            }
            Self::Patch { resource, object, subresource, form, body } => {
                ApiRequest::patch(*resource, object, subresource, *form, body.clone())
            }
            Self::Post { resource, object, subresource, body } => {
                with(Method::Post, resource.object_path(object, subresource), body)
            }
            Self::Put { resource, object, subresource, body } => {
                with(Method::Put, resource.object_path(object, subresource), body)
            }
            Self::Delete { resource, object, options } => {
                with(Method::Delete, resource.object_path(object, ""), options)
            }
        }
    }
}

/// A JSON merge patch (RFC 7396).
fn merge(target: &mut Value, change: &Value) {
    let Value::Object(change) = change else {
        *target = change.clone();
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    for (key, value) in change {
        match value {
            Value::Null => drop(target.as_object_mut().map(|object| object.remove(key))),
            value => merge(&mut target[key], value),
        }
    }
}

/// Normal or Warning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are the values that go over the wire")]
pub enum EventKind {
    Normal,
    Warning,
}

/// An Event to record about an object.
#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    /// Normal or Warning.
    pub kind: EventKind,
    /// Upstream's reason, such as `ScalingReplicaSet`.
    pub reason: Cow<'static, str>,
    /// What a person reads.
    pub message: String,
    /// ObjectReference of what it is about.
    pub regarding: Value,
}

impl Event {
    /// An event about the object in `row`.
    pub fn about(
        row: &CachedObject,
        api_version: &str,
        kind: &str,
        event: EventKind,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        let mut regarding = json!({"apiVersion": api_version, "kind": kind, "name": row.key.name,
            "uid": row.meta.uid, "resourceVersion": alloc::format!("{}", row.revision)});
        if !row.key.namespace.is_empty() {
            regarding["namespace"] = row.key.namespace.to_owned().into();
        }
        Self { kind: event, reason: reason.into(), message: message.into(), regarding }
    }
}

/// What a controller wants.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// What it has to know first: the key runs again at once, with the answers in its
    /// [`Ctx`](crate::Ctx). Such a plan has nothing else.
    pub asks: Vec<Ask>,
    /// Writes of one stage may run together; the next stage runs only if all of them succeeded.
    pub stages: Vec<Vec<Write>>,
    /// What to tell people, once the writes are done.
    pub events: Vec<Event>,
    /// What to tell people if a write is refused for another reason than a conflict; what the
    /// server said is put behind the message.
    pub on_refusal: Option<Event>,
    /// When to look again although nothing changes.
    pub retry_after: Option<Duration>,
    /// It did not come to what it was for: how long to wait after the first time, and twice as long
    /// each further time. What wakes the key ends that.
    pub back_off: Option<Duration>,
}

impl Plan {
    /// Nothing to do.
    pub fn none() -> Self {
        Self::default()
    }

    /// Questions.
    pub fn ask(asks: Vec<Ask>) -> Self {
        Self { asks, ..Self::default() }
    }

    /// Nothing to do on this view: an answer showed that it is behind.
    pub fn view_is_behind() -> Self {
        Self::none().again_after(VIEW_IS_BEHIND)
    }

    /// Writes that may run together.
    pub fn writes(writes: Vec<Write>) -> Self {
        Self::none().then(writes)
    }

    /// More writes, after those so far.
    #[must_use]
    pub fn then(mut self, writes: Vec<Write>) -> Self {
        if !writes.is_empty() {
            self.stages.push(writes);
        }
        self
    }

    /// With an event.
    #[must_use]
    pub fn with_event(mut self, event: Event) -> Self {
        self.events.push(event);
        self
    }

    /// Looks again after `wait`, or earlier if it was to be earlier already.
    #[must_use]
    pub fn again_after(mut self, wait: Duration) -> Self {
        self.retry_after = Some(self.retry_after.map_or(wait, |old| old.min(wait)));
        self
    }

    /// Tries again after `first`, and later each time that this comes to nothing again.
    #[must_use]
    pub fn back_off(self, first: Duration) -> Self {
        Self { back_off: Some(first), ..self }
    }

    /// Whether it waits for somebody behind the API server.
    pub fn waits_for_others(&self) -> bool {
        self.asks.iter().any(|ask| matches!(ask, Ask::Post { .. }))
    }

    /// Whether there is anything to ask or to write; Events are told in passing.
    pub fn has_requests(&self) -> bool {
        !self.asks.is_empty() || !self.stages.is_empty()
    }
}
