//! The result of a reconcile: the reads and writes that a controller requests, as a value.
//!
//! Invariant: controllers keep fields that this build does not know: they write patches, or a whole
//! object at the resourceVersion that it was read at.

use alloc::borrow::{Cow, ToOwned};
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::{ApiRequest, Method, ObjectKey, PatchType, Resource, encoded};
use knarr_json_core::{Value, json};

use crate::measurement::Measurement;
use crate::object::CachedObject;

const REVIEWS: Resource = Resource::new("authorization.k8s.io/v1", "subjectaccessreviews");
const ACCOUNTS: Resource = Resource::new("v1", "serviceaccounts");
/// The maximum `expirationSeconds` of a TokenRequest.
const LONGEST_LIFE: u64 = 1 << 32;
/// The retry delay after a live read showed that the cache is stale.
const STALE_CACHE_DELAY: Duration = Duration::from_secs(1);

/// A query for something that the informer cache cannot answer.
#[derive(Clone, Debug, PartialEq)]
pub enum Ask {
    /// A live read of an object or subresource; null if it does not exist. One resource's cache may
    /// lag behind another's.
    Get {
        /// The target resource.
        resource: Resource,
        /// The object's namespace and name.
        object: ObjectKey,
        /// The subresource; empty for the object itself.
        subresource: &'static str,
    },
    /// A live read of an object of a watched resource; null if it does not exist. It is a list with
    /// the informers' credentials, so the controller's own role need not allow it.
    Watched {
        /// The target resource.
        resource: Resource,
        /// The object's namespace and name.
        object: ObjectKey,
    },
    /// Any one object in a namespace; null if there is none.
    Any {
        /// The target resource.
        resource: Resource,
        /// The namespace.
        namespace: String,
    },
    /// A live list of a namespace's objects.
    All {
        /// The target resource.
        resource: Resource,
        /// The namespace.
        namespace: String,
    },
    /// A GET of this path. An error is returned as its Status.
    Path(String),
    /// A DELETE of a collection, or of an aggregated API's object, which need not be in the cache.
    /// An error is returned as its Status.
    Delete(String),
    /// An empty patch, with which the API server stores an object again if its storage version or
    /// its encryption is outdated. An error is returned as its Status.
    Rewrite {
        /// The target resource.
        resource: Resource,
        /// The object's namespace and name.
        object: ObjectKey,
    },
    /// A POST that the API server proxies and that changes no cluster state. An error is returned
    /// as its Status. It may be slow, and is repeated after a restart.
    Post {
        /// The request path.
        path: String,
        /// The request body. It may hold secrets: never log it.
        body: Value,
    },
    /// Whether the API server lets a user do something: `status` of a SubjectAccessReview with this
    /// `spec`.
    Access(Value),
    /// A service account token that is valid while a Secret exists.
    Token {
        /// The account.
        account: ObjectKey,
        /// The Secret's name and uid.
        secret: (String, String),
    },
    /// The certificate (PEM) that the cluster CA issues for a request.
    Certificate {
        /// The request, PKCS#10 in PEM.
        request_pem: String,
        /// The certificate's usage.
        usage: Usage,
        /// The lifetime, in seconds.
        seconds: u64,
    },
}

/// The extended key usage of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// Client authentication.
    Client,
    /// Server authentication.
    Server,
}

impl Ask {
    /// A live read of an object.
    pub fn get(resource: Resource, object: impl Into<ObjectKey>) -> Self {
        Self::Get { resource, object: object.into(), subresource: "" }
    }

    /// The API request for this query; `None` if the API server does not answer it.
    pub fn request(&self) -> Option<ApiRequest> {
        let get = |target| ApiRequest::new(Method::Get, target, None);

        Some(match self {
            Self::Get { resource, object, subresource } => {
                get(resource.object_path(object, subresource))
            }
            Self::Watched { resource, object } => {
                let path = resource.path(&object.namespace);
                let name = encoded(&object.name);
                get(alloc::format!("{path}?fieldSelector=metadata.name%3D{name}"))
            }
            Self::Any { resource, namespace } => {
                get(alloc::format!("{}?limit=1", resource.path(namespace)))
            }
            Self::All { resource, namespace } => get(resource.path(namespace)),
            Self::Path(path) => get(path.clone()),
            Self::Delete(path) => {
                let options = json!({"kind": "DeleteOptions", "apiVersion": "v1",
                    "propagationPolicy": "Background"});
                ApiRequest::new(Method::Delete, path.clone(), Some(options))
            }
            Self::Rewrite { resource, object } => {
                ApiRequest::patch(*resource, object, "", PatchType::Merge, json!({}))
            }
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

    /// The time limit of a POST whose path ends in `?timeout=Ns`. The API server does not apply
    /// that parameter to what it proxies, and the key cannot run again until the answer comes.
    pub fn timeout(&self) -> Option<Duration> {
        let Self::Post { path, .. } = self else { return None };
        path.rsplit_once("?timeout=")?.1.strip_suffix('s')?.parse().ok().map(Duration::from_secs)
    }

    /// Whether an error is an ordinary answer to this query.
    pub fn expects_errors(&self) -> bool {
        matches!(self, Self::Path(_) | Self::Delete(_) | Self::Rewrite { .. } | Self::Post { .. })
    }

    /// Extracts the requested part of a successful response.
    pub fn read(&self, mut answer: Value) -> Value {
        let part = match self {
            Self::Get { .. } | Self::Path(_) | Self::Delete(_) => "",
            Self::Post { .. } | Self::Certificate { .. } => "",
            Self::Watched { .. } | Self::Any { .. } => "/items/0",
            Self::All { .. } => "/items",
            Self::Rewrite { .. } => "/metadata/resourceVersion",
            Self::Access(_) => "/status",
            Self::Token { .. } => "/status/token",
        };
        answer.pointer_mut(part).map(Value::take).unwrap_or_default()
    }
}

/// The error in the answer to a rejected query; `None` for any other answer.
pub fn error_message(answer: &Value) -> Option<&str> {
    let is_error = answer["kind"] == "Status" && answer["status"] == "Failure";
    is_error.then(|| answer["message"].as_str().unwrap_or_default())
}

/// One API write. A patch touches only the fields that it names. An update is conditional on the
/// version it was made from, so fields unknown to this build survive.
#[derive(Clone, Debug, PartialEq)]
pub enum Write {
    /// Creates an object.
    Create {
        /// The target resource.
        resource: Resource,
        /// The namespace; empty for cluster-scoped kinds.
        namespace: String,
        /// The object to create.
        object: Value,
    },
    /// Changes an object or a part of it.
    Patch {
        /// The target resource.
        resource: Resource,
        /// The object's namespace and name.
        object: ObjectKey,
        /// The subresource; empty for the object itself.
        subresource: &'static str,
        /// The patch type of `body`.
        form: PatchType,
        /// The change.
        body: Value,
    },
    /// Posts to a subresource (`eviction`).
    Post {
        /// The target resource.
        resource: Resource,
        /// The object's namespace and name.
        object: ObjectKey,
        /// The subresource.
        subresource: &'static str,
        /// The body.
        body: Value,
    },
    /// Puts a whole object or subresource (`status`, `finalize`), with its resourceVersion inside.
    Put {
        /// The target resource.
        resource: Resource,
        /// The object's namespace and name.
        object: ObjectKey,
        /// The subresource, or empty.
        subresource: &'static str,
        /// The body.
        body: Value,
    },
    /// Deletes an object.
    Delete {
        /// The target resource.
        resource: Resource,
        /// The object's namespace and name.
        object: ObjectKey,
        /// DeleteOptions.
        options: Value,
    },
}

impl Write {
    /// Creates an object. `namespace` is empty for cluster-scoped kinds.
    pub fn create(resource: Resource, namespace: &str, object: Value) -> Self {
        Self::Create { resource, namespace: namespace.to_owned(), object }
    }

    /// Deletes the object with the cached UID, with background propagation.
    pub fn delete(resource: Resource, cached: &CachedObject) -> Self {
        Self::delete_with(resource, cached, json!({"propagationPolicy": "Background"}))
    }

    /// Deletes the object with the cached UID, with these DeleteOptions.
    pub fn delete_with(resource: Resource, object: &CachedObject, mut options: Value) -> Self {
        options["preconditions"] = json!({"uid": object.meta.uid});
        Self::Delete { resource, object: (*object.key).clone(), options }
    }

    /// Makes a write conditional on the cached resourceVersion, for a decision that rests on
    /// mutable fields. A later stage that writes the same object cannot use it again.
    #[must_use]
    pub fn if_unchanged(mut self, object: &CachedObject) -> Self {
        let preconditions = match &mut self {
            Self::Delete { options, .. } => &mut options["preconditions"],
            Self::Create { object: body, .. }
            | Self::Patch { body, .. }
            | Self::Post { body, .. }
            | Self::Put { body, .. } => &mut body["metadata"],
        };
        preconditions["resourceVersion"] = alloc::format!("{}", object.revision).into();
        self
    }

    /// Updates the status of the cached version with `change` (RFC 7396); `None` if nothing
    /// changes. It is a PUT because most controllers may not patch a status.
    pub fn status(resource: Resource, cached: &CachedObject, change: &Value) -> Option<Self> {
        let mut tree = cached.tree();
        let before = tree["status"].take();
        tree["status"] = before.clone();
        merge(&mut tree["status"], change);
        (tree["status"] != before).then(|| Self::put_exact(resource, cached, "status", tree))
    }

    /// Updates an object, on condition that it is still at the cached version.
    pub fn put_exact(
        resource: Resource,
        cached: &CachedObject,
        subresource: &'static str,
        mut body: Value,
    ) -> Self {
        body["metadata"]["resourceVersion"] = alloc::format!("{}", cached.revision).into();
        Self::Put { resource, object: (*cached.key).clone(), subresource, body }
    }

    /// A merge patch that is conditional on the cached version.
    pub fn patch_exact(resource: Resource, cached: &CachedObject, mut body: Value) -> Self {
        body["metadata"]["uid"] = (*cached.meta.uid).into();
        body["metadata"]["resourceVersion"] = alloc::format!("{}", cached.revision).into();
        let object = (*cached.key).clone();
        Self::Patch { resource, object, subresource: "", form: PatchType::Merge, body }
    }

    /// A strategic merge patch of the cached object, regardless of its current version.
    pub fn patch(
        resource: Resource,
        cached: &CachedObject,
        subresource: &'static str,
        mut body: Value,
    ) -> Self {
        body["metadata"]["uid"] = (*cached.meta.uid).into();
        let object = (*cached.key).clone();
        Self::Patch { resource, object, subresource, form: PatchType::Strategic, body }
    }

    /// The resource that it writes.
    pub fn resource(&self) -> Resource {
        match self {
            Self::Create { resource, .. }
            | Self::Patch { resource, .. }
            | Self::Post { resource, .. }
            | Self::Put { resource, .. }
            | Self::Delete { resource, .. } => *resource,
        }
    }

    /// The resourceVersion on which it is conditional, if any.
    pub(crate) fn required_version(&self) -> Option<u64> {
        let preconditions = match self {
            Self::Delete { options, .. } => &options["preconditions"],
            Self::Create { object: body, .. }
            | Self::Patch { body, .. }
            | Self::Post { body, .. }
            | Self::Put { body, .. } => &body["metadata"],
        };
        preconditions["resourceVersion"].as_str()?.parse().ok()
    }

    /// The resource, object and subresource that it writes.
    pub(crate) fn target(&self) -> (Resource, ObjectKey, &'static str) {
        match self {
            Self::Create { resource, namespace, object } => {
                let name = object["metadata"]["name"].as_str().unwrap_or_default();
                (*resource, ObjectKey::new(&**namespace, name), "")
            }
            Self::Patch { resource, object, subresource, .. }
            | Self::Post { resource, object, subresource, .. }
            | Self::Put { resource, object, subresource, .. } => {
                (*resource, object.clone(), *subresource)
            }
            Self::Delete { resource, object, .. } => (*resource, object.clone(), ""),
        }
    }

    /// The Event that reports this write's success, for [`Plan::write_events`].
    pub fn reported_by(&self, event: Event) -> WriteEvent {
        WriteEvent { target: self.target(), event }
    }

    /// The request that carries it out.
    pub fn request(&self) -> ApiRequest {
        let request =
            |method, target, body: &Value| ApiRequest::new(method, target, Some(body.clone()));

        match self {
            Self::Create { resource, namespace, object } => {
                request(Method::Post, resource.path(namespace), object)
            }
            Self::Patch { resource, object, subresource, form, body } => {
                ApiRequest::patch(*resource, object, subresource, *form, body.clone())
            }
            Self::Post { resource, object, subresource, body } => {
                request(Method::Post, resource.object_path(object, subresource), body)
            }
            Self::Put { resource, object, subresource, body } => {
                request(Method::Put, resource.object_path(object, subresource), body)
            }
            Self::Delete { resource, object, options } => {
                request(Method::Delete, resource.object_path(object, ""), options)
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
    /// The human-readable message.
    pub message: String,
    /// An ObjectReference to the involved object.
    pub regarding: Value,
}

impl Event {
    /// An event about the object in `object`.
    pub fn about(
        object: &CachedObject,
        api_version: &str,
        kind: &str,
        event: EventKind,
        reason: &'static str,
        message: impl Into<String>,
    ) -> Self {
        let mut regarding = json!({"apiVersion": api_version, "kind": kind, "name": object.key.name,
            "uid": object.meta.uid, "resourceVersion": alloc::format!("{}", object.revision)});
        if !object.key.namespace.is_empty() {
            regarding["namespace"] = object.key.namespace.to_owned().into();
        }
        Self { kind: event, reason: reason.into(), message: message.into(), regarding }
    }
}

/// An Event that reports the success of one write.
#[derive(Clone, Debug, PartialEq)]
pub struct WriteEvent {
    pub(crate) target: (Resource, ObjectKey, &'static str),
    /// The Event.
    pub event: Event,
}

/// The result of a reconcile: queries, writes, Events and requeueing.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Queries to run first. The key then runs again immediately, with the results in its
    /// [`Ctx`](crate::Ctx). A plan with queries has nothing else.
    pub asks: Vec<Ask>,
    /// Whether every rejected query is answered with its Status, instead of failing the plan.
    pub reports_query_errors: bool,
    /// Writes of one stage may run together; the next stage runs only if all of them succeeded.
    pub stages: Vec<Vec<Write>>,
    /// One entry for each of the leading stages whose failure does not stop the later ones: the
    /// stage's own [`Plan::on_refusal`].
    pub independent_stages: Vec<Option<Event>>,
    /// Events to record if all writes succeed.
    pub events: Vec<Event>,
    /// Events to record if their own write succeeds, even if another write fails.
    pub write_events: Vec<WriteEvent>,
    /// The Event to record if a write is rejected other than by a conflict. The server's error is
    /// appended to its message.
    pub on_refusal: Option<Event>,
    /// When to requeue the key even if nothing changes.
    pub retry_after: Option<Duration>,
    /// Retry with exponential back-off from this initial delay. Enqueueing the key ends the wait.
    pub back_off: Option<Duration>,
    /// Passed to the key's next reconcile, and lost in a restart. The key stays in memory as long
    /// as its plans have one.
    pub soft_state: Option<Value>,
    /// What the writes add to metrics.
    pub measurements: Vec<Measurement>,
}

impl Plan {
    /// Nothing to do.
    pub fn none() -> Self {
        Self::default()
    }

    /// A plan that only makes queries.
    pub fn ask(asks: Vec<Ask>) -> Self {
        Self { asks, ..Self::default() }
    }

    /// Like [`Plan::ask`], for a controller that reports errors: see [`error_message`].
    pub fn try_ask(asks: Vec<Ask>) -> Self {
        Self { reports_query_errors: true, ..Self::ask(asks) }
    }

    /// An empty plan, for when a live read showed that the cache is stale.
    pub fn cache_is_stale() -> Self {
        Self::none().again_after(STALE_CACHE_DELAY)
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

    /// One more write, after those so far, and the Event that reports its success.
    #[must_use]
    pub fn then_reported(mut self, write: Write, event: Event) -> Self {
        self.write_events.push(write.reported_by(event));
        self.then([write].into())
    }

    /// Runs the writes of `other` first, as one stage. Neither plan's failure stops the other.
    /// Apply it last: merging plans stage by stage loses the independence.
    #[must_use]
    pub fn after_independent(mut self, other: Self) -> Self {
        let writes: Vec<Write> = other.stages.into_iter().flatten().collect();
        if !writes.is_empty() {
            self.stages.insert(0, writes);
            self.independent_stages.insert(0, other.on_refusal);
        }

        self.events.extend(other.events);
        self.measurements.extend(other.measurements);
        self.write_events.splice(..0, other.write_events);
        other.retry_after.into_iter().fold(self, Self::again_after)
    }

    /// Puts a write first if the previous plan was rejected. A controller that writes its status
    /// last uses this to keep the status current while its other writes fail.
    #[must_use]
    pub fn first_if_refused(
        self,
        ctx: &crate::Ctx<'_>,
        write: impl FnOnce() -> Option<Write>,
    ) -> Self {
        let write = ctx.refused.and_then(|_| write());
        self.after_independent(Self::writes(write.into_iter().collect()))
    }

    /// Adds an Event.
    #[must_use]
    pub fn with_event(mut self, event: Event) -> Self {
        self.events.push(event);
        self
    }

    /// Requeues the key after `wait`, unless an earlier time is already set.
    #[must_use]
    pub fn again_after(mut self, wait: Duration) -> Self {
        self.retry_after = Some(self.retry_after.map_or(wait, |old| old.min(wait)));
        self
    }

    /// Retries after `first`, doubling the delay on each consecutive back-off.
    #[must_use]
    pub fn back_off(self, first: Duration) -> Self {
        Self { back_off: Some(first), ..self }
    }

    /// Whether it waits for a request that the API server proxies.
    pub fn waits_for_others(&self) -> bool {
        self.asks.iter().any(|ask| matches!(ask, Ask::Post { .. }))
    }

    /// Whether it has queries or writes. Events do not count.
    pub fn has_requests(&self) -> bool {
        !self.asks.is_empty() || !self.stages.is_empty()
    }
}
