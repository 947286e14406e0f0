//! Translates an Ingress into routing rules for the HTTP port and, with `spec.tls`, the HTTPS port.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::ingress_annotations::{CLASS, Review};
use knarr_kube_proxy_core::Key;
use knarr_reconcile_core::or_default;
use serde::Deserialize;

use crate::access::{Access, Guard};
use crate::cluster::{Cluster, Kind};
use crate::host::{covers, hostname};
use crate::model::{Claim, Config, Offer};
use crate::objects::Metadata;
use crate::owners::Claimant;
use crate::router::Protocol;
use crate::rule::{Conditions, Entry, Origin, PathMatch, Rule, WeightedBackend};
use crate::table::Terms;

/// What is read of an Ingress.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Ingress {
    pub(crate) metadata: Metadata,
    spec: Spec,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    ingress_class_name: Option<String>,
    default_backend: Option<IngressBackend>,
    #[serde(deserialize_with = "or_default")]
    tls: Vec<Tls>,
    #[serde(deserialize_with = "or_default")]
    rules: Vec<IngressRule>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Tls {
    #[serde(deserialize_with = "or_default")]
    hosts: Vec<String>,
    secret_name: String,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct IngressRule {
    host: String,
    #[serde(deserialize_with = "or_default")]
    http: Http,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Http {
    #[serde(deserialize_with = "or_default")]
    paths: Vec<HttpPath>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct HttpPath {
    path: String,
    path_type: String,
    backend: IngressBackend,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct IngressBackend {
    service: Option<ServiceBackend>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct ServiceBackend {
    name: String,
    #[serde(deserialize_with = "or_default")]
    port: ServicePort,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct ServicePort {
    name: String,
    number: u16,
}

impl Ingress {
    /// The name of its class.
    pub(crate) fn class(&self) -> &str {
        let annotation = self.metadata.annotations.get(CLASS);
        annotation.or(self.spec.ingress_class_name.as_ref()).map_or("", String::as_str)
    }

    /// The effect of its annotations.
    pub(crate) fn review(&self) -> Review {
        Review::new(self.metadata.annotations.iter().map(|(key, value)| (&**key, &**value)))
    }

    /// What it asks for.
    pub(crate) fn offer<C: Clone + PartialEq>(
        &self,
        config: &Config,
        cluster: &Cluster<C>,
        review: Review,
    ) -> Offer<C> {
        if review.is_refused_canary {
            return Offer::default();
        }
        let secret = |tls: &Tls| Key::new(&self.metadata.namespace, &tls.secret_name);
        let certificate = |key: &Key| cluster.secrets.get(key)?.key_pair().ok();
        let origin = self.metadata.origin();
        let entries = self.entries(&origin, &Access::of(review));
        let mut offer = Offer::default();
        let secrets = self.spec.tls.iter().map(|tls| (Kind::Secret, secret(tls)));
        offer.references.extend(secrets);
        let backends = entries.iter().flat_map(|(_, entry)| &entry.rule.backends);
        offer.backends.extend(backends.map(|backend| backend.name.clone()));
        let https = (!self.spec.tls.is_empty()).then_some((443, Protocol::Tls));
        for (port, protocol) in [(80, Protocol::Http)].into_iter().chain(https) {
            for (host, entry) in &entries {
                let claimant =
                    Claimant::new(host, (port, protocol), &self.metadata.namespace, None);
                offer.names.insert(claimant.clone(), origin.clone());
                let port = config.port(port);
                if port == 0 {
                    continue;
                }
                let new = || Claim {
                    claimant,
                    origin: origin.clone(),
                    entries: Vec::new(),
                    terms: Terms {
                        clients: None,
                        listener: None,
                        certificate: self.tls(host).and_then(|tls| certificate(&secret(tls))),
                        is_passthrough: false,
                        stream: None,
                    },
                };
                let key = (host.clone(), (None, (port, protocol)));
                let claim = offer.claims.entry(key).or_insert_with(new);
                claim.entries.push(entry.clone());
            }
        }
        offer
    }

    /// Whether ingress-nginx would read all paths of its hosts as regular expressions.
    fn asks_for_regex(&self) -> bool {
        self.metadata.annotations.iter().any(|(key, value)| {
            key.ends_with("/rewrite-target") || key.ends_with("/use-regex") && value != "false"
        })
    }

    /// The secret for a hostname: one that names no hosts is for all.
    fn tls(&self, host: &str) -> Option<&Tls> {
        let is_for = |tls: &&Tls| {
            tls.hosts.is_empty() || tls.hosts.iter().any(|name| covers(&hostname(name), host))
        };
        self.spec.tls.iter().find(is_for)
    }

    /// Its rules by their hostnames. The default backend is behind those of each, and there for
    /// hosts that nobody names.
    fn entries(&self, origin: &Arc<Origin>, access: &Access) -> Vec<(Box<str>, Arc<Entry>)> {
        let mut entries = Vec::new();
        let none = Conditions::default;
        for (at, rule) in self.spec.rules.iter().enumerate() {
            for (of_rule, path) in rule.http.paths.iter().enumerate() {
                let place = (origin, (at, of_rule));
                let mut entry =
                    Entry::new(path.matched(), none(), place, self.rule(&path.backend, access));
                if *access != Access::Open {
                    entry.guard = Some(Guard::new(&path.path, &path.path_type));
                }
                entry.asks_for_regex = self.asks_for_regex();
                entries.push((hostname(&rule.host), Arc::new(entry)));
            }
        }
        if let Some(backend) = &self.spec.default_backend {
            let place = (origin, (usize::MAX, 0));
            let mut entry =
                Entry::new(PathMatch::prefix("/"), none(), place, self.rule(backend, access));
            entry.rank.is_default = true;
            let entry = Arc::new(entry);
            let hosts = self.spec.rules.iter().map(|rule| hostname(&rule.host));
            let hosts: BTreeSet<Box<str>> = hosts.chain([Box::default()]).collect();
            entries.extend(hosts.into_iter().map(|host| (host, entry.clone())));
        }
        entries
    }

    fn rule(&self, backend: &IngressBackend, access: &Access) -> Arc<Rule> {
        let backends = backend.service.iter().map(|service| {
            let ServicePort { name, number } = &service.port;
            let port = if name.is_empty() { format!("{number}") } else { name.clone() };
            let name = format!("{}/{}:{port}", self.metadata.namespace, service.name);
            WeightedBackend { name: name.into(), weight: 1, filters: None }
        });
        Arc::new(Rule { backends: backends.collect(), access: access.clone(), ..Rule::default() })
    }
}

impl HttpPath {
    fn matched(&self) -> PathMatch {
        match self.path_type.as_str() {
            "Exact" => PathMatch::exact(&self.path),
            _ => PathMatch::prefix(&self.path),
        }
    }
}
