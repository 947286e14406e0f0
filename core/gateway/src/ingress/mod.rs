//! Translates an Ingress into routing rules for the HTTP and the HTTPS port.

mod acme;
mod checks;
mod references;
mod rules;
mod status;

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_ingress_annotations_core::{CLASS, Review, Settings};
use knarr_kube_proxy_core::Key;
use knarr_reconcile_core::or_default;
use serde::Deserialize;

use crate::access::{Access, Guard, OPERATORS};
use crate::checks::Check;
use crate::clients::ClientTls;
use crate::cluster::{Cluster, Kind};
use crate::expressions::{Expressions, check_for_ingress};
use crate::filters::Redirect;
use crate::host::{covers, hostname};
use crate::model::{Claim, Config, Offer, Role};
use crate::objects::Metadata;
use crate::owners::Claimant;
use crate::router::Protocol;
use crate::rule::{Conditions, Entry, Origin, PathMatch, Rule};
use crate::table::Terms;
use references::Lookup;
pub(crate) use references::referenced_kinds;
use rules::Rules;
pub(crate) use status::{outcome, status};

/// The entries of an Ingress by hostname.
type Hosts = BTreeMap<Box<str>, Vec<Arc<Entry>>>;

/// The used fields of an Ingress.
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

    /// Its regular expressions, as they are compiled.
    pub(crate) fn expressions(&self, settings: &Settings) -> BTreeSet<Cow<'_, str>> {
        let paths = self.spec.rules.iter().flat_map(|rule| &rule.http.paths);
        let paths = paths.filter(|path| path.is_regex(settings));
        // An expression that is never compiled must not count towards the budget.
        let is_usable = |text: &&str| check_for_ingress(text).is_ok();
        let paths = paths.map(|path| path.path.as_str()).filter(is_usable).map(rules::path_pattern);
        let header = settings.canary_by_header_pattern.as_deref().filter(is_usable);
        paths.chain(header.map(rules::header_pattern)).map(Cow::Owned).collect()
    }

    /// The Ingress's claims on hostnames and ports.
    pub(crate) fn offer<C: Clone + PartialEq>(
        &self,
        config: &Config,
        cluster: &Cluster<C>,
        expressions: &mut Expressions,
    ) -> Offer<C> {
        let (review, origin) = (self.review(), self.metadata.origin());
        let mut lookup = Lookup::new(&self.metadata, config, cluster, expressions);
        let rules = Rules::new(self, &review, &mut lookup);
        let hosts = self.entries(&origin, &rules, &mut lookup);
        let mut offer = lookup.offer;
        offer.is_refused = rules.shared.access == Access::Refused;
        offer.has_auth_url = review.settings.auth_url.is_some();
        if review.is_canary && offer.is_refused {
            return offer;
        }
        offer.references.extend(self.spec.tls.iter().map(|tls| (Kind::Secret, self.secret(tls))));
        let has_too_many_hosts = self.has_too_many_hosts();
        for (host, entries) in hosts {
            let tls = if has_too_many_hosts { None } else { self.tls(&host) };
            let secure = self.https_terms(tls, &entries, &rules, cluster);
            let has_https = !self.spec.tls.is_empty()
                || secure.is_passthrough
                || secure.check.is_some()
                || review.settings.force_ssl_redirect == Some(true);
            let plain = Terms { check: secure.check.clone(), ..Terms::default() };
            let ports =
                [((80, Protocol::Http), plain, true), ((443, Protocol::Tls), secure, has_https)];
            for (port, terms, is_primary) in ports {
                let claimant = Claimant::new(&host, port, &self.metadata.namespace, None);
                let role = match is_primary {
                    _ if review.is_canary => Role::Canary,
                    true => Role::Primary,
                    false => Role::Follower,
                };
                if role == Role::Primary {
                    offer.names.insert(claimant.clone(), origin.clone());
                }
                let (port, entries) = ((config.port(port.0), port.1), entries.clone());
                if port.0 != 0 {
                    let claim = Claim { claimant, role, origin: origin.clone(), terms, entries };
                    offer.claims.insert((host.clone(), (None, port)), claim);
                }
            }
        }
        offer
    }

    fn secret(&self, tls: &Tls) -> Key {
        Key::new(&self.metadata.namespace, &tls.secret_name)
    }

    fn https_terms<C: Clone + PartialEq>(
        &self,
        tls: Option<&Tls>,
        entries: &[Arc<Entry>],
        rules: &Rules<'_>,
        cluster: &Cluster<C>,
    ) -> Terms<C> {
        let certificate =
            tls.and_then(|tls| cluster.secrets.get(&self.secret(tls))?.key_pair().ok());
        let check = rules.shared.checks.iter().find(|it| matches!(***it, Check::Certificate(_)));
        // The handshake accepts any certificate, and each request is checked.
        let any = || Arc::new(ClientTls { authorities: "".into(), is_required: false });
        let stream = entries.iter().filter(|entry| !entry.rule.backends.is_empty());
        let stream = stream.min_by_key(|entry| (entry.rank.is_default, &entry.ingress_path));
        let stream = stream.filter(|_| rules.settings.ssl_passthrough == Some(true));
        Terms {
            listener: None,
            certificate,
            clients: check.map(|_| any()),
            check: check.cloned(),
            expects_tls: tls.is_some() || stream.is_some(),
            is_passthrough: stream.is_some(),
            stream: stream.map(|entry| entry.rule.clone()),
        }
    }

    /// Whether ingress-nginx would read all paths of its hosts as regular expressions.
    fn asks_for_regex(&self) -> bool {
        self.metadata.annotations.iter().any(|(key, value)| {
            key.ends_with("/rewrite-target") || key.ends_with("/use-regex") && value != "false"
        })
    }

    /// The TLS entry for a hostname. One without hosts applies to all.
    fn tls(&self, host: &str) -> Option<&Tls> {
        let is_for = |tls: &&Tls| {
            tls.hosts.is_empty() || tls.hosts.iter().any(|name| covers(&hostname(name), host))
        };
        self.spec.tls.iter().find(is_for)
    }

    /// Whether the rule count times the TLS host count exceeds the limit. Each pair is compared.
    fn has_too_many_hosts(&self) -> bool {
        let tls_hosts: usize = self.spec.tls.iter().map(|tls| tls.hosts.len().max(1)).sum();
        self.spec.rules.len() * tls_hosts > 4096 * 4096
    }

    /// Its rules by host. The default backend comes after each host's rules, and also serves all
    /// other hosts.
    fn entries<C: Clone + PartialEq>(
        &self,
        origin: &Arc<Origin>,
        rules: &Rules<'_>,
        lookup: &mut Lookup<'_, C>,
    ) -> Hosts {
        let (mut hosts, asks_for_regex) = (Hosts::new(), self.asks_for_regex());
        let entry = |path, at, rule| Entry::new(path, Conditions::default(), (origin, at), rule);
        let fallback = |rule| {
            let mut entry = entry(PathMatch::prefix("/"), (usize::MAX, 0), rule);
            entry.rank.is_default = true;
            entry
        };
        for (at, rule) in self.spec.rules.iter().enumerate() {
            for (of_rule, path) in rule.http.paths.iter().enumerate() {
                let (matched, translated) = rules.of_path(path, lookup);
                let needs_guard = !matches!(matched, PathMatch::Regex(_))
                    && (translated.access != Access::Open || !translated.checks.is_empty());
                let entry = Entry {
                    guard: needs_guard.then(|| Guard::new(&path.path, &path.path_type)),
                    asks_for_regex,
                    ingress_path: Some((path.path.as_str().into(), path.path_type == "Exact")),
                    ..entry(matched, (at + 1, of_rule), translated)
                };
                hosts.entry(hostname(&rule.host)).or_default().push(Arc::new(entry));
            }
        }
        if let Some(backend) = &self.spec.default_backend {
            let entry = fallback(rules.of_backend(backend, "/", None, lookup));
            let entry = Arc::new(Entry { ingress_path: Some(Default::default()), ..entry });
            let named = self.spec.rules.iter().map(|rule| hostname(&rule.host));
            for host in named.chain([Box::default()]).collect::<BTreeSet<_>>() {
                hosts.entry(host).or_default().push(entry.clone());
            }
        }
        if let Some(url) = rules.settings.app_root.clone() {
            let rule =
                rules.redirect(Redirect { url: Some(url), code: 302, ..Redirect::default() });
            let root = Arc::new(entry(PathMatch::exact("/"), (0, 0), rule));
            hosts.values_mut().for_each(|entries| entries.push(root.clone()));
        }
        if rules.settings.from_to_www_redirect == Some(true) {
            for (alias, rule) in www_redirects(&hosts, rules) {
                hosts.entry(alias).or_insert_with(|| Vec::from([Arc::new(fallback(rule))]));
            }
        }
        hosts
    }
}

/// For each exact hostname, the name with or without `www.` and the rule that redirects from it.
fn www_redirects(hosts: &Hosts, rules: &Rules<'_>) -> Vec<(Box<str>, Arc<Rule>)> {
    let exact = hosts.keys().filter(|host| !host.is_empty() && !host.starts_with('.'));
    let redirect = |host: &str| {
        let alias =
            host.strip_prefix("www.").map_or_else(|| format!("www.{host}").into(), Box::from);
        let redirect = Redirect { hostname: Some(host.into()), code: 308, ..Redirect::default() };
        (alias, rules.redirect(redirect))
    };
    exact.map(|host| redirect(host)).collect()
}

impl HttpPath {
    /// Unlike in ingress-nginx, a literal `Exact` or `Prefix` path keeps its meaning, and so cannot
    /// take requests from a restricted rule.
    fn is_regex(&self, settings: &Settings) -> bool {
        let is_typed = ["Exact", "Prefix"].contains(&self.path_type.as_str());
        (settings.use_regex == Some(true) || settings.rewrite_target.is_some())
            && (!is_typed || self.path.contains(OPERATORS))
    }

    fn literal_match(&self) -> PathMatch {
        match self.path_type.as_str() {
            "Exact" => PathMatch::exact(&self.path),
            _ => PathMatch::prefix(&self.path),
        }
    }
}
