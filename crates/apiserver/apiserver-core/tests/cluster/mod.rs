//! A test cluster without IO: the request pipeline over an in-memory keyspace, with a manual clock
//! and deterministic randomness.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use base64::Engine as _;
use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{Feature, Features, KubernetesVersion, ObjectKey};
use knarr_apiserver_core::{
    Answer, Ask, Body, Call, ChangeBatch, ChangeQuery, Claims, Config, Context, Credential, Method,
    Moment, PastRange, PastRefusal, Question, Request, ResourceMetrics, Response, Snapshot, Step,
    Storage, Usage, User, Verdict, Views, WatchSpec, WatchStart, WebhookRequest, WebhookResponse,
    bootstrap, choose_plugins, default_roles,
};
use knarr_audit_core::{Origin, Trail};
use knarr_json_core::{Value, json};
use knarr_mvcc_core::{
    Command, Compacted, Event, KeyRange, KeyValue, Keyspace, LeaseId, Op, ReadError, Revision, Txn,
};
use knarr_random_core::{GAMMA, mix};
use knarr_schema_core::Schema;

pub mod pod_life;

/// The revision of the first write of every script.
const FIRST_REVISION: u64 = 1001;

thread_local! {
    /// How many keys requests have read or counted.
    pub static KEYS_READ: Cell<usize> = const { Cell::new(0) };
}

/// A request as a golden script describes it.
#[derive(Clone)]
pub struct ScriptRequest {
    pub method: Method,
    pub target: String,
    /// Name, groups and extras (`key=value`); `-` is anonymous, and `token:…` a bearer token.
    pub user: String,
    pub accept: String,
    pub content_type: String,
    pub user_agent: String,
    pub body: String,
    /// Headers `impersonate-…`.
    pub impersonate: Vec<(String, String)>,
    /// The JSON pointers of the response fields to show; `None` shows all.
    pub show: Option<Vec<String>>,
}

impl ScriptRequest {
    pub fn new(method: Method, target: &str) -> ScriptRequest {
        let json = || "application/json".to_owned();
        ScriptRequest {
            method,
            target: target.into(),
            user: "admin system:masters".into(),
            accept: json(),
            content_type: json(),
            user_agent: String::new(),
            body: String::new(),
            impersonate: Vec::new(),
            show: None,
        }
    }

    fn credential(&self) -> Credential {
        if let Some(token) = self.user.strip_prefix("token:") {
            return Credential::Token(token.into());
        }
        let (extra, words): (Vec<&str>, Vec<&str>) =
            self.user.split_whitespace().partition(|word| word.contains('='));
        let [name, groups @ ..] = &words[..] else { return Credential::None };
        let mut user = User::new(*name, groups);
        for (key, value) in extra.iter().filter_map(|pair| pair.split_once('=')) {
            user.extra.insert(key.into(), vec![value.into()]);
        }
        if *name == "-" { Credential::None } else { Credential::Component(user) }
    }

    pub fn request(&self) -> Request {
        let (path, query) = self.target.split_once('?').unwrap_or((&self.target, ""));
        let mut request = Request::new(self.method, path, self.credential());
        request.query = query.into();
        request.accept = self.accept.clone();
        request.content_type = self.content_type.clone();
        request.user_agent = self.user_agent.clone();
        request.body = None;
        request.impersonate = self.impersonate.clone();
        request
    }
}

/// The shared keyspace, and the number of keys that requests have counted.
#[derive(Clone)]
struct Shared(Arc<Mutex<Keyspace>>, Arc<AtomicUsize>);

impl Shared {
    fn get(&self) -> MutexGuard<'_, Keyspace> {
        self.0.lock().unwrap()
    }

    fn snapshot(&self) -> Snapshot {
        Snapshot::new(Arc::new(self.clone()), self.get().revision())
    }
}

impl Storage for Shared {
    fn range(
        &self,
        range: &KeyRange,
        at: Revision,
        limit: usize,
    ) -> Result<Vec<KeyValue>, ReadError> {
        let found = Storage::range(&*self.get(), range, at, limit);
        found.inspect(|found| KEYS_READ.set(KEYS_READ.get() + found.len()))
    }

    fn count(&self, range: &KeyRange, at: Revision, limit: usize) -> Result<usize, ReadError> {
        let count = Storage::count(&*self.get(), range, at, limit)?;
        self.1.fetch_add(count, Ordering::Relaxed);
        KEYS_READ.set(KEYS_READ.get() + count);
        Ok(count)
    }

    fn events(
        &self,
        range: &KeyRange,
        after: Revision,
        upto: Revision,
    ) -> Result<Vec<Event>, Compacted> {
        Storage::events(&*self.get(), range, after, upto)
    }

    fn oldest_readable(&self) -> Revision {
        Storage::oldest_readable(&*self.get())
    }
}

pub struct Cluster {
    keyspace: Shared,
    pub views: Arc<Views>,
    config: Arc<Config>,
    now: Timestamp,
    seed: u64,
    index: u64,
    watch: Option<(WatchSpec, Revision)>,
    asked: Vec<String>,
    /// The author of the call that was stepped last.
    author: Option<Arc<str>>,
    /// False acts like an external etcd.
    pub records_authors: bool,
    /// Webhook responses, by URL prefix.
    pub webhooks: Vec<(String, Value)>,
    /// The number of request bodies that were read.
    pub bodies: usize,
    /// A separate keyspace for reads of the past.
    pub archive: Option<Keyspace>,
    /// The number of keys that reads of the past have returned.
    pub past_keys: usize,
    /// The audit policy.
    pub audit: Option<Arc<knarr_audit_core::Policy>>,
}

impl Cluster {
    /// The live keyspace.
    #[allow(dead_code, reason = "the golden scripts look at answers only")]
    pub fn keyspace(&self) -> MutexGuard<'_, Keyspace> {
        self.keyspace.get()
    }

    pub fn counted_keys(&self) -> usize {
        self.keyspace.1.load(Ordering::Relaxed)
    }

    /// A cluster with its bootstrap objects and a default ServiceAccount.
    pub fn new() -> Cluster {
        Self::with_features(Features::default())
    }

    pub fn with_features(features: Features) -> Cluster {
        let mut cluster = Cluster {
            keyspace: Shared(Arc::new(Mutex::new(Keyspace::new())), Arc::default()),
            views: Arc::new(
                Views::with_features(Schema::enabled(features), features).with_local_storage(),
            ),
            config: Arc::new(Config {
                features,
                // The scripts forge a signature by zeroing its end.
                verify_signature: |signed| !signed.signature.ends_with(&[0; 4]),
                ..Config::new("10.0.0.1:6443", vec!["10.96.0.0/16".parse().unwrap()])
            }),
            now: "2026-01-01T00:00:00Z".parse().unwrap(),
            seed: 0,
            index: 0,
            watch: None,
            asked: Vec::new(),
            author: None,
            records_authors: true,
            webhooks: Vec::new(),
            bodies: 0,
            archive: None,
            past_keys: 0,
            audit: None,
        };

        bootstrap::objects(&cluster.config).iter().for_each(|object| cluster.create(object));
        cluster.begin_at(FIRST_REVISION - 1);
        cluster.create(&json!({"apiVersion": "v1", "kind": "ServiceAccount",
            "metadata": {"name": "default", "namespace": "default"}}));
        cluster
    }

    /// Skips revisions and seeds, so that scripts do not depend on the number of bootstrap objects.
    fn begin_at(&mut self, revision: u64) {
        while self.keyspace.get().revision() < Revision(revision - 1) {
            self.index += 1;
            let range = KeyRange::single(Bytes::from_static(b"/passing"));
            let key = Bytes::from_static(b"/passing");
            let value = Bytes::from(self.index.to_string());
            let put = Op::Put { key, value, lease: LeaseId(0) };
            let success = match self.keyspace.get().revision() == Revision(revision - 2) {
                true => vec![Op::Delete { range }],
                false => vec![put],
            };

            let txn = Txn { compare: vec![], success, failure: vec![] };
            self.keyspace.get().apply(self.index, &Command::Txn(txn)).unwrap();
        }

        self.seed = revision;
    }

    /// Stores a value that cannot be decrypted.
    pub fn encrypt(&mut self, key: &str) {
        self.put(key, Bytes::from_static(b"k8s:enc:aesgcm:v1:old:?"));
    }

    /// Writes a value directly to the store, bypassing validation.
    pub fn put(&mut self, key: &str, value: Bytes) {
        self.index += 1;
        let success = vec![Op::Put { key: key.to_owned().into(), value, lease: LeaseId(0) }];
        let txn = Txn { compare: vec![], success, failure: vec![] };
        self.keyspace.get().apply(self.index, &Command::Txn(txn)).unwrap();
    }

    /// Enables (`+Name`) and disables (`-Name`) admission plugins.
    pub fn admit_by(&mut self, words: &str) {
        let named = |sign| {
            words
                .split_whitespace()
                .filter_map(move |word| word.strip_prefix(sign))
                .map(str::to_owned)
        };
        let plugins =
            choose_plugins(&named('+').collect::<Vec<_>>(), &named('-').collect::<Vec<_>>());
        Arc::make_mut(&mut self.config).plugins = plugins.unwrap();
    }

    /// Switches a gate that serves no kind, as a restart would.
    pub fn set_gate(&mut self, name: &str, is_enabled: bool) {
        let features = &mut Arc::make_mut(&mut self.config).features;
        *features = features.with(Feature::of_gate(name).unwrap(), is_enabled);
    }

    /// Restarts with another Kubernetes version, and the same objects and explicit settings.
    pub fn set_version(&mut self, version: KubernetesVersion) {
        let features = self.config.features.at(version);
        Arc::make_mut(&mut self.config).features = features;
        self.views = Arc::new(
            Views::with_features(Schema::enabled(features), features).with_local_storage(),
        );

        for wanted in default_roles::objects(features) {
            self.reconcile(&wanted);
        }
    }

    /// Creates or extends a bootstrap object, as a server does when it starts.
    fn reconcile(&mut self, wanted: &Value) {
        let name = wanted["metadata"]["name"].as_str().unwrap();
        let path = format!("{}/{name}", self.collection(wanted));
        if self.respond(&ScriptRequest::new(Method::Get, &path)).code == 404 {
            return self.create(wanted);
        }

        if let Some(updated) = bootstrap::updated(&self.get(&path), wanted) {
            let mut sent = ScriptRequest::new(Method::Put, &path);
            sent.body = updated.to_string();
            assert_eq!(self.respond(&sent).code, 200, "{path}");
        }
    }

    /// Allows `externalIPs` in these ranges, with Pods in 10.42.0.0/16 and a virtual IP 10.0.0.9.
    pub fn allow_external_ips(&mut self, ranges: &str) {
        Arc::make_mut(&mut self.config).external_ips = knarr_apiserver_core::ExternalIps {
            allowed: ranges.split_whitespace().map(|range| range.parse().unwrap()).collect(),
            cluster_cidrs: vec!["10.42.0.0/16".parse().unwrap()],
            virtual_ip: Some([10, 0, 0, 9].into()),
        };
    }

    /// Sets the authorizer chain.
    pub fn ask(&mut self, authorizers: Vec<knarr_auth_core::Authorizer>) {
        Arc::make_mut(&mut self.config).access.authorizers = authorizers;
    }

    pub fn wait(&mut self, seconds: i64) {
        self.now += SignedDuration::from_secs(seconds);
    }

    /// The object at a path.
    pub fn get(&mut self, path: &str) -> Value {
        let response = self.call(ScriptRequest::new(Method::Get, path).request(), "");
        assert_eq!(response.code, 200, "{path}");
        serde_json::from_slice(&response.bytes().unwrap()).unwrap()
    }

    /// The path of an object's collection.
    fn collection(&self, object: &Value) -> String {
        let text_at = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).unwrap_or("");
        let api_version = text_at("/apiVersion");
        let namespace = text_at("/metadata/namespace");
        let plural = self.views.catalog.kind(api_version, text_at("/kind")).unwrap().plural.clone();
        let root = if api_version.contains('/') { "apis" } else { "api" };
        match namespace {
            "" => format!("/{root}/{api_version}/{plural}"),
            namespace => format!("/{root}/{api_version}/namespaces/{namespace}/{plural}"),
        }
    }

    /// Creates an object as an administrator.
    pub fn create(&mut self, object: &Value) {
        let mut sent = ScriptRequest::new(Method::Post, &self.collection(object));
        sent.body = object.to_string();
        let response = self.call(sent.request(), &sent.body);
        assert_eq!(response.code, 201, "{}", String::from_utf8_lossy(&response.bytes().unwrap()));
    }

    /// Runs a request through the pipeline and formats the response.
    pub fn send(&mut self, sent: &ScriptRequest) -> String {
        let mut request = sent.request();
        let trail = self.trail(sent);
        request.audit = trail.clone();
        let response = self.call(request, &sent.body);
        trail.responded(response.code);
        trail.completed(self.now);

        let mut lines = core::mem::take(&mut self.asked);
        lines.extend(trail.take().iter().map(|event| format!("audit: {}", event.to_json())));
        lines.extend(response.warnings.iter().map(|warning| format!("warning: {warning}")));
        lines.push(match &response.body {
            Body::Watch(spec) => self.open(spec.clone()),
            Body::WatchStream => format!("{} watch stream", response.code),
            Body::Proxy(proxied) => format!("{} {proxied:?}", response.code),
            Body::Tunnel(offer) => format!("{} {offer:?}", response.code),
            Body::Own(path) => format!("{} own {path}", response.code),
            Body::Chunks(_) => format_response(&response, sent.show.as_deref()),
        });
        lines.join("\n")
    }

    fn trail(&self, sent: &ScriptRequest) -> Trail {
        let Some(policy) = &self.audit else { return Trail::default() };
        let origin = Origin {
            id: "1".into(),
            uri: sent.target.clone(),
            user_agent: sent.user_agent.clone(),
            source_ips: vec!["10.0.0.2".into()],
            received: self.now,
        };
        Trail::new(policy.clone(), origin)
    }

    pub fn call(&mut self, request: Request, body: &str) -> Response {
        self.drive(Call::new(request), body)
    }

    fn drive<T>(&mut self, mut call: Call<T>, body: &str) -> T {
        let mut answer = None;
        self.seed += 1;

        loop {
            match self.step(&mut call, answer) {
                Step::Reply(reply) => return reply,
                Step::Ask(ask) => {
                    self.seed += u64::from(!matches!(
                        ask,
                        Ask::Body | Ask::Seat(..) | Ask::Pause | Ask::Yield | Ask::QuotaTurn(_)
                    ));
                    answer = Some(self.answer(ask, body));
                }
            }
        }
    }

    fn step<T>(&mut self, call: &mut Call<T>, answer: Option<Answer>) -> Step<T> {
        let snapshot = self.keyspace.snapshot();
        Arc::make_mut(&mut self.views).advance(&snapshot);

        let views = self.views.clone();
        let config = self.config.clone();
        let seed = scattered(self.seed);
        let step = call.step(
            Context {
                snapshot,
                views,
                config,
                now: self.now,
                seed,
                object_seed: 0,
                audit: <_>::default(),
                verdicts: <_>::default(),
            },
            answer,
        );

        self.author = call.author().filter(|_| self.records_authors);
        step
    }

    fn commit(&mut self, txn: Txn) -> Answer {
        self.index += 1;
        let command = match self.author.clone() {
            Some(author) => Command::Authored { author, txn },
            None => Command::Txn(txn),
        };
        match self.keyspace.get().apply(self.index, &command).unwrap() {
            knarr_mvcc_core::Answer::Txn(response) => Answer::Committed(response),
            other => panic!("{other:?}"),
        }
    }

    /// Races two requests: both plan their write on the same state with the same seed, and then the
    /// second commits first.
    pub fn race(&mut self, first: &ScriptRequest, second: &ScriptRequest) -> [(u16, Value); 2] {
        let mut calls = [first, second].map(|sent| Call::new(sent.request()));
        self.seed += 1;

        let mut txns = [(0, first), (1, second)].map(|(index, sent)| {
            self.step(&mut calls[index], None);
            self.step(&mut calls[index], Some(Answer::Seat(Ok(()))));
            let body = Answer::Body(Ok(Bytes::from(sent.body.clone()).into()));
            match self.step(&mut calls[index], Some(body)) {
                Step::Ask(Ask::Commit(txn)) => Some(txn),
                other => panic!("{other:?} is no decision"),
            }
        });

        let mut finish = |cluster: &mut Cluster, index: usize| {
            let mut answer = cluster.commit(txns[index].take().unwrap());
            loop {
                cluster.seed += 1;
                answer = match cluster.step(&mut calls[index], Some(answer)) {
                    Step::Ask(ask) => cluster.answer(ask, ""),
                    Step::Reply(response) => {
                        let body = serde_json::from_slice(&response.bytes().unwrap()).unwrap();
                        return (response.code, body);
                    }
                };
            }
        };

        let late = finish(self, 1);
        let early = finish(self, 0);
        [early, late]
    }

    /// Fixed usage for the node `n1` and the Pod `default/p`.
    fn metrics(&self) -> ResourceMetrics {
        let usage = Usage { cpu_nanocores: 250_000_000, memory_bytes: 64 << 20 };
        let containers = [("main".to_owned(), usage)].into();
        ResourceMetrics {
            timestamp: self.now,
            window: 15.0,
            nodes: [("n1".to_owned(), usage)].into(),
            pods: [(ObjectKey::new("default", "p"), containers)].into(),
        }
    }

    /// The token `namespace/name/uid` authenticates as that service account.
    fn answer(&mut self, ask: Ask, body: &str) -> Answer {
        if !matches!(
            ask,
            Ask::Body
                | Ask::Commit(_)
                | Ask::Seat(..)
                | Ask::Pause
                | Ask::Yield
                | Ask::QuotaTurn(_)
                | Ask::Webhooks(_)
        ) {
            self.asked.push(format!("ask: {ask:?}"));
        }

        match ask {
            Ask::Body => {
                self.bodies += 1;
                Answer::Body(Ok(Bytes::from(body.to_owned()).into()))
            }
            Ask::Commit(txn) => self.commit(txn),
            Ask::Seat(..) => Answer::Seat(Ok(())),
            Ask::Pause | Ask::Yield | Ask::QuotaTurn(_) => Answer::Paused,
            Ask::Authorize(questions) => {
                Answer::Authorized(questions.iter().map(webhook_verdict).collect())
            }
            Ask::Past { range, at, limit, .. } => Answer::Past(self.look_back(&range, at, limit)),
            Ask::Revision(at) => {
                let past = self.look_back(&KeyRange::single("none"), at, 1);
                Answer::Revision(past.map(|past| past.revision))
            }
            Ask::Changes(query) => Answer::Changes(Ok(self.changes(&query))),
            Ask::ResourceMetrics(_) => Answer::ResourceMetrics(self.metrics().into()),
            Ask::Webhooks(requests) => Answer::Webhooks(
                requests.iter().map(|request| Ok(self.ask_webhook(request)?)).collect(),
            ),
            Ask::SignToken { .. } => Answer::Signed("a-signed-token".into()),
            Ask::VerifyToken { token, audiences } => {
                let parts: Vec<&str> = token.split('/').collect();
                Answer::Verified(match parts[..] {
                    [namespace, name, uid] => {
                        let credential = Credential::ServiceAccount(Claims {
                            namespace: namespace.into(),
                            name: name.into(),
                            uid: uid.into(),
                            ..Claims::default()
                        });
                        Some((credential, audiences.into_iter().take(1).collect()))
                    }
                    _ => None,
                })
            }
        }
    }

    /// Answers with the script's response or `error` for this URL. An unknown URL gives a
    /// connection error.
    fn ask_webhook(&mut self, request: &WebhookRequest) -> Result<WebhookResponse, String> {
        let WebhookRequest { address, url, ca_bundle, timeout, body, .. } = request;
        let review: Value = serde_json::from_slice(body).unwrap();
        let ca = if ca_bundle.is_empty() { "the system's CAs" } else { "its CA" };
        self.asked.push(format!("POST {url} at {address} by {ca} within {timeout:?}: {review}"));

        let scripted = self.webhooks.iter().rev().find(|(start, _)| url.starts_with(start));
        let mut response =
            scripted.map_or(json!({"error": "connection refused"}), |(_, r)| r.clone());
        if let Some(error) = response["error"].as_str() {
            return Err(error.into());
        }
        if review["kind"] == "ConversionReview" {
            return Ok(WebhookResponse { code: 200, body: convert(&review, response) });
        }

        if let Some(patch) = response["patch"].as_array() {
            let patch = serde_json::to_vec(patch).unwrap();
            response["patch"] = base64::prelude::BASE64_STANDARD.encode(patch).into();
            response["patchType"] = "JSONPatch".into();
        }

        let code = response["code"].as_u64().unwrap_or(200) as u16;
        response["uid"] = review["request"]["uid"].clone();
        let answer = json!({"kind": "AdmissionReview", "apiVersion": review["apiVersion"],
            "response": response});
        Ok(WebhookResponse { code, body: answer.to_string().into() })
    }

    fn changes(&self, query: &ChangeQuery) -> ChangeBatch {
        let piece =
            self.keyspace.get().events_backwards(query.upto, &|key| query.keys.matches(key));
        let Some(mut piece) = piece else { return ChangeBatch::default() };

        piece.events.retain(|change| query.selects(change));
        ChangeBatch { changes: piece.events, next: Some(piece.next), warning: None }
    }

    /// Reads the past. A time maps to the revision that equals its Unix seconds.
    fn look_back(
        &mut self,
        range: &KeyRange,
        at: Moment,
        limit: usize,
    ) -> Result<PastRange, PastRefusal> {
        let (revision, time) = match at {
            Moment::Revision(revision) => (revision, None),
            Moment::Time(time) => (Revision(time.as_second() as u64), Some(time)),
        };

        let memory = self.keyspace.get();
        let keyspace = self.archive.as_ref().unwrap_or(&memory);
        if revision > keyspace.revision() {
            return Err(PastRefusal::Future(keyspace.revision()));
        }
        if revision < keyspace.floor() {
            return Err(PastRefusal::Gone("history begins later".into()));
        }

        let kvs = keyspace.held_at(range, revision, limit);
        self.past_keys += kvs.len();
        Ok(PastRange { revision, time, kvs })
    }

    fn open(&mut self, mut spec: WatchSpec) -> String {
        let current = self.keyspace.get().revision();
        let mut out = vec![Bytes::from_static(b"200 watch\n")];
        let after = match spec.start {
            WatchStart::After(revision) => revision,
            WatchStart::Initial => {
                let mut stored = spec.stored(&self.keyspace.snapshot(), &self.views);
                let placeholders = spec.take_placeholders(&mut stored);
                if let Err(status) = spec.check_initial(&stored) {
                    out.push(spec.failed(&status));
                    return String::from_utf8(out.concat()).unwrap();
                }
                for seen in [placeholders, spec.select(self.served(&spec, stored))].concat() {
                    spec.encode(&seen, self.now, &mut out);
                    spec.event_sent();
                }
                if spec.mark_initial {
                    spec.bookmark(current, true, &mut out);
                }
                current
            }
        };

        self.watch = Some((spec, after));
        String::from_utf8(out.concat()).unwrap()
    }

    /// Converts custom resources to their served version.
    fn served(&mut self, spec: &WatchSpec, stored: Vec<KeyValue>) -> Vec<KeyValue> {
        if !spec.kind().custom {
            return stored;
        }
        // Scripts of custom and of built-in kinds see the same randomness.
        let seed = self.seed;
        let served = self.drive(Call::served(spec.kind().clone(), stored), "").unwrap();
        self.seed = seed;
        served
    }

    /// The watch's events since the last call.
    pub fn events(&mut self) -> String {
        let (spec, after) = self.watch.clone().expect("WATCH comes before EVENTS");
        let upto = self.keyspace.get().revision();

        let mut out = Vec::new();
        let history = self.keyspace.get().events(&spec.range, after, upto, usize::MAX);
        match history {
            Ok(mut batch) => {
                let unreadable = spec.first_unreadable(&batch.events);
                if let Some(change) = &unreadable {
                    batch.events.retain(|event| event.revision < change.revision);
                }

                let objects = spec.extract_objects(&mut batch.events);
                let objects = self.served(&spec, objects);
                spec.restore_objects(&mut batch.events, objects);
                let see = |event| spec.see(event, |stored| spec.decode(stored).into());
                for seen in batch.events.iter().filter_map(see) {
                    spec.encode(&seen, self.now, &mut out);
                }

                if let Some(change) = unreadable {
                    let expired = || spec.expired(change.revision.previous(), change.revision);
                    out.push(change.error.as_ref().map_or_else(expired, |it| spec.failed(it)));
                    return String::from_utf8(out.concat()).unwrap();
                }
            }
            Err(compacted) => out.push(spec.expired(after, compacted.oldest)),
        }

        self.watch = Some((spec.clone(), upto));
        if spec.bookmarks {
            spec.bookmark(upto, false, &mut out);
        }
        String::from_utf8(out.concat()).unwrap()
    }
}

#[allow(dead_code, reason = "not every test that includes this module uses them")]
impl Cluster {
    pub fn now(&self) -> Timestamp {
        self.now
    }

    pub fn snapshot(&self) -> Snapshot {
        self.keyspace.snapshot()
    }

    /// Runs a request through the pipeline.
    pub fn respond(&mut self, sent: &ScriptRequest) -> Response {
        self.call(sent.request(), &sent.body)
    }
}

/// Answers a ConversionReview with the script's response. Without `convertedObjects`, it converts
/// between `hostPort` and `host` with `port`, as upstream's sample webhook does.
fn convert(review: &Value, mut response: Value) -> Bytes {
    let request = &review["request"];
    let convert = |object: &Value| {
        let mut object = object.clone();
        let mut take = |field| object.as_object_mut().unwrap().remove(field);
        if let Some(host_port) = take("hostPort") {
            let (host, port) = host_port.as_str().unwrap().split_once(':').unwrap();
            (object["host"], object["port"]) = (host.into(), port.into());
        } else if let (Some(host), Some(port)) = (take("host"), take("port")) {
            let text = |value: &Value| value.as_str().unwrap().to_owned();
            object["hostPort"] = format!("{}:{}", text(&host), text(&port)).into();
        }
        object["apiVersion"] = request["desiredAPIVersion"].clone();
        object
    };

    if response["convertedObjects"].is_null() {
        let objects = request["objects"].as_array().unwrap();
        response["convertedObjects"] = objects.iter().map(convert).collect();
    }
    if response["result"].is_null() {
        response["result"] = json!({"status": "Success"});
    }
    if response["uid"].is_null() {
        response["uid"] = request["uid"].clone();
    }

    let answer = json!({"kind": "ConversionReview", "apiVersion": review["apiVersion"],
        "response": response});
    answer.to_string().into()
}

/// Deterministic pseudo-random bits for a number (SplitMix64).
pub fn scattered(number: u64) -> u128 {
    let half = |seed: u64| u128::from(mix(seed.wrapping_mul(GAMMA)));
    half(number) << 64 | half(number + 1_000_000)
}

/// Formats the status code and body. An error shows its reason, its message and a line per cause.
fn format_response(response: &Response, show: Option<&[String]>) -> String {
    let bytes = response.bytes().unwrap();
    let Ok(tree) = serde_json::from_slice::<Value>(&bytes) else {
        return format!("{} {}", response.code, String::from_utf8_lossy(&bytes));
    };

    let code = response.code;
    match show {
        Some(pointers) if code < 400 => {
            let parts = pointers.iter().map(|pointer| match tree.pointer(pointer) {
                Some(value) => format!("{pointer} {value}"),
                None => format!("{pointer} -"),
            });
            [code.to_string()].into_iter().chain(parts).collect::<Vec<_>>().join("\n")
        }
        None if code < 400 => format!("{code} {}", String::from_utf8_lossy(&bytes).trim_end()),
        _ => refusal(code, &tree),
    }
}

fn refusal(code: u16, status: &Value) -> String {
    let mut lines = vec![format!("{code} {}", status["reason"].as_str().unwrap_or("-"))];
    let causes = status["details"]["causes"].as_array();
    let named = causes.filter(|causes| causes.iter().all(|cause| cause["field"].is_string()));
    match named.filter(|causes| !causes.is_empty()) {
        Some(causes) => lines.extend(causes.iter().map(|cause| {
            let text_of = |key: &str| cause[key].as_str().unwrap_or_default();
            format!("  {} {}: {}", text_of("reason"), text_of("field"), text_of("message"))
        })),
        None => lines.push(format!("  {}", status["message"].as_str().unwrap_or_default())),
    }

    if let Some(details) = status.get("details").filter(|_| code != 422) {
        lines.push(format!("  {details}"));
    }
    lines.join("\n")
}

/// An authorization webhook that lets `ann` read and create, denies Secrets, and has no opinion
/// otherwise.
fn webhook_verdict(question: &Question) -> Verdict {
    let spec: Value = serde_json::from_str(&question.spec).unwrap();
    let resource = &spec["resourceAttributes"];
    match (resource["resource"].as_str(), spec["user"].as_str(), resource["verb"].as_str()) {
        (Some("secrets"), ..) => Verdict::Deny("no secrets".into()),
        (_, Some("ann"), Some("get" | "create")) => Verdict::Allow,
        _ => Verdict::NoOpinion("never heard of it".into()),
    }
}
