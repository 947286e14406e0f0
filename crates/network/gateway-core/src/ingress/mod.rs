//! Translates an Ingress into routing rules for the HTTP and the HTTPS port.

mod acme;
mod checks;
mod paths;
mod references;
mod rules;
mod status;
mod traefik;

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

use crate::access::{Access, Guard};
use crate::checks::Check;
use crate::clients::ClientTls;
use crate::cluster::{Cluster, Kind};
use crate::expressions::{Expressions, check_for_ingress};
use crate::filters::Redirect;
use crate::host::{covers, hostname};
use crate::model::{Claim, Config, Offer, Role};
use crate::objects::Metadata;
use crate::owners::Claimant;
use crate::router::{Port, Protocol};
use crate::rule::{Conditions, Entry, Origin, PathMatch, Rule};
use crate::table::Terms;
use references::Lookup;
pub(crate) use references::referenced_kinds;
use rules::Rules;
pub(crate) use status::{StatusContext, outcome, status};

/// The entries of an Ingress by hostname.
type Hosts = BTreeMap<Box<str>, Vec<Arc<Entry>>>;

/// A hostname with its entries, and the host that it is an alias of.
type Alias = (Box<str>, Vec<Arc<Entry>>, Option<Box<str>>);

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
    /// The class that it names.
    pub(crate) fn class(&self) -> Option<&str> {
        let names = [self.metadata.annotations.get(CLASS), self.spec.ingress_class_name.as_ref()];
        names.into_iter().flatten().map(String::as_str).find(|name| !name.is_empty())
    }

    /// The effect of its annotations.
    pub(crate) fn review(&self) -> Review {
        Review::new(self.metadata.annotations.iter().map(|(key, value)| (&**key, &**value)))
    }

    /// Its regular expressions, as they are compiled.
    pub(crate) fn expressions(&self, settings: &Settings) -> BTreeSet<Cow<'_, str>> {
        let paths = self.spec.rules.iter().flat_map(|rule| &rule.http.paths);
        let paths = paths.filter(|path| path.is_regex(settings)).flat_map(HttpPath::regexes);
        // An expression that is never compiled must not count towards the budget.
        let is_usable = |text: &&str| check_for_ingress(text).is_ok();
        let paths = paths.filter(|it| is_usable(&it.as_str())).map(|it| paths::path_pattern(&it));
        let header = settings.canary_by_header_pattern.as_deref().filter(is_usable);
        paths.chain(header.map(rules::header_pattern)).map(Cow::Owned).collect()
    }

    /// The hosts of its rules, as written.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = &str> {
        self.spec.rules.iter().map(|rule| &*rule.host)
    }

    /// The names of its backend Services.
    fn services(&self) -> BTreeSet<&str> {
        let paths = self.spec.rules.iter().flat_map(|rule| &rule.http.paths);
        let backends = paths.map(|path| &path.backend).chain(&self.spec.default_backend);
        backends.filter_map(|backend| Some(backend.service.as_ref()?.name.as_str())).collect()
    }

    /// The Ingress's claims on hostnames and ports.
    pub(crate) fn offer<C: Clone + PartialEq>(
        &self,
        config: &Config,
        cluster: &Cluster<C>,
        expressions: &mut Expressions,
    ) -> Offer<C> {
        let review = self.review();
        let origin = self.metadata.origin();
        let mut lookup = Lookup::new(&self.metadata, config, cluster, expressions);
        let rules = Rules::new(self, &review, &mut lookup);
        let hosts = self.entries(&origin, &review, &rules, &mut lookup);

        let mut offer = lookup.offer;
        offer.is_refused = rules.shared.access == Access::Refused;
        offer.has_auth_url = review.settings.auth_url.is_some();
        if review.is_canary && offer.is_refused {
            return offer;
        }

        offer.references.extend(self.spec.tls.iter().map(|tls| (Kind::Secret, self.secret(tls))));
        let has_too_many_hosts = self.has_too_many_hosts();
        let aliases = self.aliases(&review, &hosts);
        let hosts = hosts.into_iter().map(|(host, entries)| (host, entries, None));

        for (host, entries, alias_of) in hosts.chain(aliases) {
            let tls = if has_too_many_hosts { None } else { self.tls(&host, cluster) };
            let https_terms =
                Terms { alias_of, ..self.https_terms(tls, &entries, &rules, cluster) };
            for (port, claim) in self.claims(&host, https_terms, entries, &review) {
                if claim.role == Role::Primary {
                    offer.names.insert(claim.claimant.clone(), origin.clone());
                }
                let (number, protocol) = port;
                let local_port = config.port(number);
                let is_port_enabled = local_port != 0;
                if is_port_enabled {
                    offer.claims.insert((host.clone(), (None, (local_port, protocol))), claim);
                }
            }
        }
        offer
    }

    /// The claims on a host at both ports. At a port that Traefik's annotations exclude, a claim
    /// has only guards.
    fn claims<C>(
        &self,
        host: &str,
        https_terms: Terms<C>,
        entries: Vec<Arc<Entry>>,
        review: &Review,
    ) -> [(Port, Claim<C>); 2] {
        let http = (80, Protocol::Http);
        let https = (443, Protocol::Tls);
        let has_https = !self.spec.tls.is_empty()
            || https_terms.is_passthrough
            || https_terms.check.is_some()
            || review.settings.force_ssl_redirect == Some(true)
            || !review.traefik.serves_http();

        let http_terms = Terms {
            check: https_terms.check.clone(),
            alias_of: https_terms.alias_of.clone(),
            ..Terms::default()
        };
        // An Ingress without an entry point is refused, and keeps its paths at both ports.
        let is_refused = !review.traefik.serves_http() && !review.traefik.serves_https();

        [(http, http_terms), (https, https_terms)].map(|(port, terms)| {
            let is_primary = port == http || has_https;
            let role = if review.is_canary {
                Role::Canary
            } else if is_primary {
                Role::Primary
            } else {
                Role::Follower
            };
            // A follower without a host has the seniority of its claim on the HTTP port.
            let claimed_port = if is_primary { port } else { http };
            let claimant = Claimant::new(host, claimed_port, &self.metadata.namespace, None)
                .by(&self.metadata);

            let is_served = if port == http {
                review.traefik.serves_http()
            } else {
                review.traefik.serves_https()
            };
            let entries = if is_served || is_refused {
                entries.clone()
            } else if review.is_canary {
                Vec::new()
            } else {
                entries.iter().filter_map(|entry| guard_only(entry)).collect()
            };
            (port, Claim { claimant, role, origin: self.metadata.origin(), terms, entries })
        })
    }

    /// The names of `server-alias`, each without entries and with the host that it stands for. As
    /// in nginx, an alias has the rules and restrictions of all Ingresses of that host.
    fn aliases(&self, review: &Review, hosts: &Hosts) -> Vec<Alias> {
        let first = self.spec.rules.first().filter(|_| !review.is_canary);
        let Some(target) = first.map(|rule| hostname(&rule.host)) else { return Vec::new() };
        let names = review.settings.server_alias.iter().flatten().map(|name| hostname(name));
        let names = names.filter(|name| !hosts.contains_key(name));
        names.map(|name| (name, Vec::new(), Some(target.clone()))).collect()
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
        let accept_any = || Arc::new(ClientTls { authorities: "".into(), is_required: false });

        let passthrough = if rules.settings.ssl_passthrough == Some(true) {
            let with_backends = entries.iter().filter(|entry| !entry.rule.backends.is_empty());
            with_backends.min_by_key(|entry| (entry.rank.is_default, &entry.ingress_path))
        } else {
            None
        };

        Terms {
            is_internal: false,
            listener: None,
            certificate,
            clients: check.map(|_| accept_any()),
            check: check.cloned(),
            expects_tls: tls.is_some() || passthrough.is_some(),
            is_passthrough: passthrough.is_some(),
            stream: passthrough.map(|entry| entry.rule.clone()),
            alias_of: None,
        }
    }

    /// Whether ingress-nginx would read all paths of its hosts as regular expressions.
    fn asks_for_regex(&self) -> bool {
        self.metadata.annotations.iter().any(|(key, value)| {
            key.ends_with("/rewrite-target") || key.ends_with("/use-regex") && value != "false"
        })
    }

    /// The TLS entry for a hostname: one that lists it, one whose certificate is valid for it, or
    /// one without hosts.
    fn tls<C: Clone + PartialEq>(&self, host: &str, cluster: &Cluster<C>) -> Option<&Tls> {
        let find = |is_for: &dyn Fn(&Tls) -> bool| self.spec.tls.iter().find(|tls| is_for(tls));
        let secret = |tls: &Tls| cluster.secrets.get(&self.secret(tls));
        find(&|tls| tls.hosts.iter().any(|name| covers(&hostname(name), host)))
            .or_else(|| find(&|tls| secret(tls).is_some_and(|secret| secret.is_for(host))))
            .or_else(|| find(&|tls| tls.hosts.is_empty()))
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
        review: &Review,
        rules: &Rules<'_>,
        lookup: &mut Lookup<'_, C>,
    ) -> Hosts {
        let mut hosts = Hosts::new();
        let asks_for_regex = self.asks_for_regex();

        for (rule_index, rule) in self.spec.rules.iter().enumerate() {
            for (path_index, path) in rule.http.paths.iter().enumerate() {
                // Rules count from 1: position 0 is for the `app-root` redirect.
                let position = (rule_index + 1, path_index);
                let entry = path_entry(path, (origin, position), review, rules, lookup);
                let entries = hosts.entry(hostname(&rule.host)).or_default();
                entries.extend(slash_redirect(&entry, rules));
                entries.push(Arc::new(Entry { asks_for_regex, ..entry }));
            }
        }

        if let Some(backend) = &self.spec.default_backend {
            let entry = fallback_entry(origin, rules.of_backend(backend, "/", None, lookup));
            let entry = Arc::new(Entry { ingress_path: Some(Default::default()), ..entry });
            let rule_hosts = self.spec.rules.iter().map(|rule| hostname(&rule.host));
            for host in rule_hosts.chain([Box::default()]).collect::<BTreeSet<_>>() {
                hosts.entry(host).or_default().push(entry.clone());
            }
        }

        add_redirects(&mut hosts, origin, rules);
        hosts
    }
}

/// Adds the redirects of the `app-root` and `from-to-www-redirect` annotations.
fn add_redirects(hosts: &mut Hosts, origin: &Arc<Origin>, rules: &Rules<'_>) {
    if let Some(url) = rules.settings.app_root.clone() {
        let rule = rules.redirect(Redirect { url: Some(url), code: 302, ..Redirect::default() });
        let root = Entry::new(PathMatch::exact("/"), Conditions::default(), (origin, (0, 0)), rule);
        let root = Arc::new(root);
        hosts.values_mut().for_each(|entries| entries.push(root.clone()));
    }

    if rules.settings.from_to_www_redirect == Some(true) {
        for (alias, rule) in www_redirects(hosts, rules) {
            hosts
                .entry(alias)
                .or_insert_with(|| Vec::from([Arc::new(fallback_entry(origin, rule))]));
        }
    }
}

/// An entry that matches every path, and ranks after all others.
fn fallback_entry(origin: &Arc<Origin>, rule: Arc<Rule>) -> Entry {
    let last_position = (usize::MAX, 0);
    let mut entry =
        Entry::new(PathMatch::prefix("/"), Conditions::default(), (origin, last_position), rule);
    entry.rank.is_default = true;
    entry
}

fn path_entry<C: Clone + PartialEq>(
    path: &HttpPath,
    position: (&Arc<Origin>, (usize, usize)),
    review: &Review,
    rules: &Rules<'_>,
    lookup: &mut Lookup<'_, C>,
) -> Entry {
    let (path_match, look_aheads) = path.translate(rules.settings, rules.shared.is_nginx, lookup);
    let expression = match &path_match {
        PathMatch::Regex(expression) => Some(expression.clone()),
        _ => None,
    };
    let is_literal = expression.is_none();
    let rule = rules.of_backend(&path.backend, &path.path, expression, lookup);

    let needs_guard = is_literal && rule.is_restricted();
    // Traefik matches a `Prefix` as a string, so its Middlewares protect those paths too.
    let is_string_prefix = path.path_type == "Prefix" && !review.traefik.middlewares.is_empty();
    let path_type = if is_string_prefix { "ImplementationSpecific" } else { &path.path_type };

    Entry {
        look_aheads,
        guard: needs_guard.then(|| Guard::new(&path.path, path_type)),
        ingress_path: Some((path.path.as_str().into(), path.path_type == "Exact")),
        ..Entry::new(path_match, Conditions::default(), position, rule)
    }
}

/// The restrictions of an entry for a port that does not serve it. A shorter, open path there often
/// leads to the same backend.
fn guard_only(entry: &Entry) -> Option<Arc<Entry>> {
    let (path, _) = entry.ingress_path.as_ref().filter(|_| entry.rule.is_restricted())?;
    let guard = Guard::new(path, "ImplementationSpecific");
    let guard = Some(guard).filter(|guard| guard.length > 0)?;
    Some(Arc::new(Entry { guard: Some(guard), is_guard_only: true, ..entry.clone() }))
}

/// For a location with a final slash, the entry that redirects the path without it.
fn slash_redirect(entry: &Entry, rules: &Rules<'_>) -> Option<Arc<Entry>> {
    let PathMatch::Location { path, .. } = &entry.path else { return None };
    let path = path.strip_suffix('/').filter(|path| !path.is_empty())?.into();
    let path = PathMatch::Location { path, is_exact: true };
    let position = (&entry.rank.origin, (0, 0));
    let mut redirect = Entry::new(path, Conditions::default(), position, rules.slash_redirect());
    redirect.rank.is_default = true;
    Some(Arc::new(redirect))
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
