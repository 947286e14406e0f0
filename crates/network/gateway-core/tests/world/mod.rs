//! A test fixture that builds a cluster from script lines and queries its router.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;

use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use knarr_gateway_core::{
    Check, Config, Denial, Kind, Model, NoRoute, PathStep, Place, Protocol, Replica, RequestHead,
    Router, SHARED_HOSTS, StatusUpdate, Topic, UrlRedirect, normalised,
};
use knarr_json_core::{Value, json};
use knarr_reconcile_core::Change;

const KINDS: [(&str, Kind); 24] = [
    ("node", Kind::Node),
    ("middleware", Kind::Middleware),
    ("oldmiddleware", Kind::LegacyMiddleware),
    ("tlsstore", Kind::TlsStore),
    ("credentials", Kind::Credentials),
    ("definition", Kind::Definition),
    ("service", Kind::Service),
    ("slice", Kind::EndpointSlice),
    ("secret", Kind::Secret),
    ("ca", Kind::ConfigMap),
    ("configmap", Kind::ConfigMap),
    ("namespace", Kind::Namespace),
    ("grant", Kind::ReferenceGrant),
    ("class", Kind::IngressClass),
    ("gatewayclass", Kind::GatewayClass),
    ("policy", Kind::BackendTlsPolicy),
    ("ingress", Kind::Ingress),
    ("gateway", Kind::Gateway),
    ("set", Kind::ListenerSet),
    ("http", Kind::HttpRoute),
    ("grpc", Kind::GrpcRoute),
    ("tls", Kind::TlsRoute),
    ("tcp", Kind::TcpRoute),
    ("udp", Kind::UdpRoute),
];

/// The generation of every object.
const GENERATION: i64 = 7;

/// The controller's model, and the proxy's, whose router answers the queries.
pub struct Fixture {
    model: Model<String>,
    replica: Replica,
    proxy: Model<String>,
    /// The Secrets that the proxy has.
    secrets: BTreeSet<String>,
    router: Router<String>,
    /// The dedicated address that requests arrive at; `None` for a shared one.
    address: Option<IpAddr>,
    /// The creation order of objects, by kind and name.
    ages: BTreeMap<String, usize>,
    /// All watch events so far, to replay after a restart.
    history: Vec<(Kind, Change)>,
    record: Option<Change>,
    now: Timestamp,
}

pub fn key_pair(certificate: &[u8], _: &[u8]) -> Result<String, String> {
    match certificate {
        b"" => Err("no certificate".to_owned()),
        text => Ok(String::from_utf8_lossy(text).into_owned()),
    }
}

pub fn has_certificate(text: &str) -> bool {
    text.contains("-----BEGIN CERTIFICATE-----")
}

/// The object that a script line describes.
fn object(kind: Kind, name: &str, rest: &str) -> Value {
    let yaml = || serde_saphyr::from_str::<Value>(rest).unwrap();
    match kind {
        Kind::IngressClass => {
            let (controller, mark) = rest.split_once(' ').unwrap_or((rest, ""));
            let is_default = (mark == "default").to_string();
            let annotations = json!({"ingressclass.kubernetes.io/is-default-class": is_default});
            json!({"metadata": {"annotations": annotations}, "spec": {"controller": controller}})
        }
        Kind::Definition => {
            json!({"metadata": {"annotations": {"gateway.networking.k8s.io/bundle-version": rest}}})
        }
        Kind::GatewayClass if !rest.starts_with('{') => json!({"spec": {"controllerName": rest}}),
        Kind::Node => json!({"status": {"addresses": [{"type": "InternalIP", "address": rest}]}}),
        Kind::Secret => json!({"data": {"tls.crt": rest}}),
        Kind::Credentials => json!({"data": yaml()}),
        Kind::ConfigMap if rest.starts_with('{') => json!({"data": yaml()}),
        Kind::ConfigMap => json!({"data": {"ca.crt": rest}}),
        Kind::Namespace if !rest.starts_with('{') => {
            json!({"metadata": {"annotations": {SHARED_HOSTS: rest}}})
        }
        Kind::Namespace => json!({"metadata": {"labels": yaml()}}),
        Kind::Service if rest.starts_with("{metadata:") => yaml(),
        Kind::Service if rest.starts_with('{') => json!({"spec": yaml()}),
        Kind::Service => json!({"spec": {"ports": yaml()}}),
        Kind::EndpointSlice => {
            let endpoints: Vec<Value> = rest.split(' ').map(endpoint).collect();
            let ports = json!([{"name": "http", "port": 8080, "protocol": "TCP"},
                {"name": "dns", "port": 5353, "protocol": "UDP"}]);
            let labels = json!({"kubernetes.io/service-name": name.split('-').next()});
            json!({"metadata": {"labels": labels}, "ports": ports, "endpoints": endpoints})
        }
        _ => {
            let mut spec = yaml();
            let annotations = spec.as_object_mut().and_then(|spec| spec.remove("annotations"));
            json!({"metadata": {"annotations": annotations}, "spec": spec})
        }
    }
}

/// `10.0.0.1`, `10.0.0.2!` (not ready), `10.0.0.3~` (terminating but serving).
fn endpoint(word: &str) -> Value {
    let address = word.trim_end_matches(['!', '~']);
    let ends = word.ends_with('~');
    let ready = address == word;
    let conditions = json!({"ready": ready, "serving": ready || ends, "terminating": ends});
    json!({"addresses": [address], "conditions": conditions})
}

/// Formats conditions in one line, with the reason if it differs from the type.
fn conditions(list: &Value) -> String {
    let describe = |condition: &Value| {
        assert_eq!(condition["observedGeneration"], GENERATION, "{condition}");
        let text = |key: &str| condition[key].as_str().unwrap().to_owned();
        let kind = text("type");
        let status = text("status");
        let reason = text("reason");

        if kind == "PartiallyInvalid" {
            format!("{kind}={status}({reason}: {})", text("message"))
        } else if reason == kind {
            format!("{kind}={status}")
        } else {
            format!("{kind}={status}({reason})")
        }
    };
    list.as_array().unwrap().iter().map(describe).collect::<Vec<_>>().join(" ")
}

fn status(update: &StatusUpdate) -> String {
    // A withdrawal needs addresses to remove: the gateway's own, beside another controller's.
    let addresses = json!([{"ip": "192.0.2.1"}, {"ip": "203.0.113.9"}]);
    let shared = json!({"status": {"loadBalancer": {"ingress": addresses}}});
    let request = update.request(&json!({}), "now").or(update.request(&shared, "now")).unwrap();
    let status = &request.body.unwrap()["status"];
    let mut output = String::new();
    let name =
        format!("{} {}/{}", update.resource.plural, update.object.namespace, update.object.name);

    if let Some(list) = status.get("conditions") {
        writeln!(output, "=> {name} {}", conditions(list)).unwrap();
    }
    for listener in status["listeners"].as_array().into_iter().flatten() {
        let kinds = listener["supportedKinds"].as_array().unwrap().iter();
        let kinds: Vec<_> = kinds.map(|kind| kind["kind"].as_str().unwrap()).collect();
        writeln!(
            output,
            "=>   {} {} [{}] {}",
            listener["name"].as_str().unwrap(),
            listener["attachedRoutes"],
            kinds.join(" "),
            conditions(&listener["conditions"])
        )
        .unwrap();
    }

    for ancestor in status["ancestors"].as_array().into_iter().flatten() {
        let gateway = &ancestor["ancestorRef"]["name"];
        writeln!(output, "=> {name} {gateway} {}", conditions(&ancestor["conditions"])).unwrap();
    }
    for parent in status["parents"].as_array().into_iter().flatten() {
        let parent_ref = &parent["parentRef"];
        writeln!(output, "=> {name} {parent_ref} {}", conditions(&parent["conditions"])).unwrap();
    }

    if output.is_empty() {
        writeln!(output, "=> {name} {status}").unwrap();
    }
    update.warnings.iter().for_each(|warning| writeln!(output, "=>   event: {warning}").unwrap());
    output
}

impl Fixture {
    pub fn new() -> Self {
        Self::with(Vec::new())
    }

    /// A cluster with a pool of dedicated Gateway addresses.
    fn with(own_addresses: Vec<IpAddr>) -> Self {
        let addresses = vec!["192.0.2.1".parse().unwrap()];
        let config = Config {
            http_port: 80,
            https_port: 443,
            addresses,
            own_addresses,
            sources: [("10.42.0.0/16".parse().unwrap(), "192.0.2.1".parse().unwrap())].into(),
            internal_ranges: ["198.51.100.0/24".parse().unwrap()].into(),
            has_internal_nodes: true,
            ..Config::default()
        };

        Self {
            model: Model::new(config.clone(), key_pair, has_certificate),
            replica: Replica::default(),
            proxy: Model::new(config, key_pair, has_certificate),
            secrets: BTreeSet::new(),
            router: Router::default(),
            address: None,
            ages: BTreeMap::new(),
            history: Vec::new(),
            record: None,
            now: "2026-01-01T00:00:00Z".parse().unwrap(),
        }
    }

    /// Executes a script line and returns its output.
    pub fn line(&mut self, line: &str) -> String {
        let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
        match verb {
            "record" => self.record(rest),
            "hours" => {
                self.now += SignedDuration::from_hours(rest.parse().unwrap());
                format!("=> record is due: {}\n", self.model.next_hold_end().unwrap() <= self.now)
            }
            "restart" => {
                self.restart();
                String::new()
            }
            "unreadable" => {
                self.relist_with_placeholder(rest);
                String::new()
            }
            "delete" => {
                let (kind, name) = rest.split_once(' ').unwrap();
                self.put(kind, name, "{}", true)
            }
            "certificate" => {
                let name = self.router.certificate((self.address, (443, Protocol::Tls)), rest);
                format!("=> {}\n", name.map_or("none", String::as_str))
            }
            "clients" => format!("=> {}\n", self.clients(rest)),
            "own" => {
                *self = Self::with(rest.split(' ').map(|ip| ip.parse().unwrap()).collect());
                String::new()
            }
            // Marks an HTTP port as in use, and prints whether it is still wanted.
            "taken" => {
                let port = (None, (rest.parse().unwrap(), Protocol::Http));
                self.model.set_taken_ports([port].into());
                self.proxy.set_taken_ports([port].into());
                self.route();
                let statuses: String = self.model.statuses().iter().map(status).collect();
                format!("{statuses}=> wanted: {}\n", self.router.ports().contains(&port))
            }
            "secrets" => format!("=> {:?}\n", self.secrets),
            "at" => {
                self.address = rest.parse().ok();
                String::new()
            }
            "connect" => format!("=> {}\n", self.connect(rest)),
            method if method.chars().all(|letter| letter.is_ascii_uppercase()) => {
                format!("=> {}\n", self.ask(method, rest))
            }
            kind => {
                let (name, rest) = rest.split_once(' ').unwrap_or((rest, "{}"));
                self.put(kind, name, rest, false)
            }
        }
    }

    /// Writes the record of hostnames: this gateway's own, or the given lines as another gateway's.
    fn record(&mut self, lines: &str) -> String {
        let map = match lines {
            "" => self.model.record(self.now).and_then(|request| request.body),
            _ => {
                Some(json!({"metadata": {"namespace": "kube-system", "name": "gateway-hostnames"},
                "data": {"claims": lines.replace(", ", "\n")}}))
            }
        };
        let Some(map) = map else { return "=> unchanged\n".to_owned() };

        let change = self.record.insert(Change::Put(map.to_string().into(), 1));
        self.model.apply_record(change).unwrap();
        self.replica.apply(Topic::Record, change);
        self.route();
        format!("=> {}\n", map["data"]["claims"].as_str().unwrap().trim_end().replace('\n', ", "))
    }

    fn route(&mut self) {
        self.model.router();
        let changes = self.replica.commit(&self.model);
        self.update_proxy(changes);
    }

    fn update_proxy(&mut self, changes: Vec<(Topic, Change)>) {
        for (topic, change) in changes {
            self.proxy.apply_topic(topic, &change).unwrap();

            if let Topic::Objects(Kind::Secret | Kind::Credentials) = topic
                && let Change::Put(object, _) | Change::Deleted(object, _) = &change
            {
                let object: Value = serde_json::from_slice(object).unwrap();
                let name = object["metadata"]["name"].as_str().unwrap();
                self.secrets.remove(name);
                self.secrets.extend(object.get("data").map(|_| name.to_owned()));
            }
        }

        self.proxy.set_dedicated_addresses(self.model.dedicated_addresses().clone());
        self.router = self.proxy.router();
    }

    /// A new model, which sees all objects at once.
    fn restart(&mut self) {
        Self { model: self.model, proxy: self.proxy, secrets: self.secrets, .. } = Self::new();
        self.history.iter().for_each(|(kind, change)| self.model.apply(*kind, change).unwrap());
        self.record.iter().for_each(|change| self.model.apply_record(change).unwrap());
        self.model.router();
        self.update_proxy(self.replica.committed());
        self.model.statuses();
    }

    fn put(&mut self, kind_name: &str, name: &str, rest: &str, is_deleted: bool) -> String {
        let kind = KINDS.iter().find(|(known, _)| *known == kind_name);
        let kind = kind.unwrap_or_else(|| panic!("no kind {kind_name}")).1;
        let (namespace, name) = name.split_once('/').unwrap_or(("", name));
        let mut object = if is_deleted { json!({}) } else { object(kind, name, rest) };

        let age = self.ages.len();
        let age = *self.ages.entry(format!("{kind_name} {namespace}/{name}")).or_insert(age);
        object["metadata"]["namespace"] = namespace.into();
        object["metadata"]["name"] = name.into();
        object["metadata"]["generation"] = GENERATION.into();
        object["metadata"]["creationTimestamp"] =
            format!("2026-01-01T00:{:02}:{:02}Z", age / 60, age % 60).into();

        let bytes = Bytes::from(serde_json::to_vec(&object).unwrap());
        let change = if is_deleted { Change::Deleted(bytes, 1) } else { Change::Put(bytes, 1) };
        self.model.apply(kind, &change).unwrap();
        self.replica.apply(Topic::Objects(kind), &change);
        self.history.push((kind, change));
        self.route();
        self.model.statuses().iter().map(status).collect()
    }

    /// A new list of TLS Secrets, which has only a placeholder for this one.
    fn relist_with_placeholder(&mut self, key: &str) {
        let (namespace, name) = key.split_once('/').unwrap();
        let names = format!(r#""name":"{name}","namespace":"{namespace}""#);
        let annotations = r#""annotations":{"knarr.io/unreadable":"true"}"#;
        let placeholder = format!(r#"{{"metadata":{{{names},{annotations}}}}}"#);

        for change in [Change::Restarted(0), Change::Put(placeholder.into(), 1), Change::Synced(1)]
        {
            self.model.apply(Kind::Secret, &change).unwrap();
            self.replica.apply(Topic::Objects(Kind::Secret), &change);
        }
        self.route();
    }

    fn backend(&self, name: &str) -> String {
        match self.router.backend(name) {
            _ if name.is_empty() => "500".to_owned(),
            None => format!("{name} (no such port)"),
            Some(backend) => {
                let endpoints: Vec<_> = backend.endpoints.iter().map(ToString::to_string).collect();
                let tls = backend.tls.as_ref().map(|tls| format!(" as {}", tls.hostname));
                format!("{name} [{}]{}", endpoints.join(" "), tls.unwrap_or_default())
            }
        }
    }

    /// Prints the client certificates accepted for a server name, and whether the connection may be
    /// reused for another name.
    fn clients(&self, line: &str) -> String {
        let port = (self.address, (443, Protocol::Tls));
        let (name, other) = line.split_once(' ').unwrap_or((line, line));
        let clients = match self.router.clients(port, name) {
            None => "all".to_owned(),
            Some(clients) if clients.is_required => {
                format!("those of {}", clients.authorities.trim_end())
            }
            Some(_) => "all, whatever they show".to_owned(),
        };
        let is_misdirected = self.router.is_misdirected(port, name, other);
        format!("{clients}{}", if is_misdirected { "; another connection" } else { "" })
    }

    pub fn listens(&self, port: (u16, Protocol)) -> bool {
        self.router.ports().contains(&(None, port))
    }

    /// Whether a host's `auth-url` request is routed through the gateway's own rules.
    pub fn authenticates_itself(&self, port: (u16, Protocol), host: &str) -> bool {
        let client = "203.0.113.1".parse().unwrap();
        let head = RequestHead {
            client,
            is_https: true,
            host,
            path: "/",
            query: "",
            method: "GET",
            header: &|_| None,
        };

        let decision = self.router.route((None, port), &head).unwrap();
        let Check::External(auth) = &*decision.checks[0] else { panic!("{decision:?}") };
        let target = auth.url.host.as_deref().unwrap_or(host);
        self.router.auth_port(auth, (None, port), target).is_some()
    }

    /// Where a connection goes, `tls 443 NAME` or `tcp 22`; ` from ADDRESS` checks its client.
    fn connect(&self, line: &str) -> String {
        let (line, client) = line.split_once(" from ").unwrap_or((line, ""));
        let words: Vec<&str> = line.split(' ').collect();
        let protocol = match words[0] {
            "tls" => Protocol::Tls,
            "udp" => Protocol::Udp,
            _ => Protocol::Tcp,
        };
        let name = words.get(2).copied().unwrap_or_default();
        let port = (self.address, (words[1].parse().unwrap(), protocol));

        if client.parse().is_ok_and(|client| !self.router.admits(port, name, client)) {
            return "refused".to_owned();
        }
        match self.router.stream(port, name) {
            None => "nowhere".to_owned(),
            Some((rule, is_passthrough)) => {
                let backends: Vec<_> =
                    rule.backends.iter().map(|it| self.backend(&it.name)).collect();
                let suffix = if is_passthrough { " as it is" } else { "" };
                format!("{}{suffix}", backends.join(", "))
            }
        }
    }

    /// Routes `http://HOST[:PORT]/PATH?QUERY name=value…`; `client=ADDRESS` sets the source.
    pub fn ask(&self, method: &str, url: &str) -> String {
        let mut words = url.split(' ');
        let (scheme, rest) = words.next().unwrap().split_once("://").unwrap();
        let headers: Vec<(&str, &str)> = words.map(|word| word.split_once('=').unwrap()).collect();
        let (host, path) = rest.split_at(rest.find('/').unwrap());
        let (host, port) =
            host.split_once(':').map_or((host, None), |(host, port)| (host, Some(port)));
        let (protocol, default_port) =
            if scheme == "https" { (Protocol::Tls, 443) } else { (Protocol::Http, 80) };
        let port = port.map_or(default_port, |port| port.parse().unwrap());
        let (path, query) = path.split_once('?').unwrap_or((path, ""));

        let header = |name: &str| {
            let found = headers.iter().find(|(key, _)| *key == name);
            found.map(|(_, value)| Cow::Borrowed(*value))
        };
        let lower = normalised(host);
        let host = lower.as_deref().unwrap_or(host);
        let client = header("client").as_deref().unwrap_or("203.0.113.1").parse().unwrap();
        let is_https = scheme == "https";
        let head = RequestHead { client, is_https, host, path, query, method, header: &header };

        let decision = match self.router.route((self.address, (port, protocol)), &head) {
            Ok(decision) => decision,
            Err(NoRoute::NotFound) => return "404".to_owned(),
            Err(NoRoute::TooLong) => return "414".to_owned(),
            Err(NoRoute::Denied(Denial::Source)) => return "403".to_owned(),
            Err(NoRoute::Denied(Denial::Refused)) => return "503".to_owned(),
        };

        let authority = host;
        let place =
            Place { method, scheme, host, authority, port, path, prefix: decision.prefix, query };
        if let Some((code, url)) = UrlRedirect::find(&decision.rule.redirects, &place).unwrap() {
            return format!("{code} {url}");
        }
        if let Some(filters) = decision.rule.filters.as_ref().filter(|it| !it.path_steps.is_empty())
        {
            let Some((path, headers)) = PathStep::apply(&filters.path_steps, path) else {
                return "400".to_owned();
            };
            return headers
                .iter()
                .fold(path, |text, (name, value)| format!("{text} {name}={value}"));
        }

        let backends = decision.rule.backends.iter().map(|it| {
            let weight = if it.weight == 1 { String::new() } else { format!("{}x ", it.weight) };
            format!("{weight}{}", self.backend(&it.name))
        });
        let backends: Vec<_> = backends.collect();
        let redirect = decision.rule.filters.as_ref().and_then(|it| it.redirect.as_ref());
        let target = match redirect {
            Some(redirect) => redirect.code.to_string(),
            None if backends.is_empty() => "500".to_owned(),
            None => backends.join(", "),
        };

        let kind = |check| format!("{check:?}").split('(').next().unwrap().to_owned() + " check, ";
        decision.checks.iter().map(kind).chain([target]).collect()
    }
}
