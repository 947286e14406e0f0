//! Routing rules: match conditions, precedence and actions.

use alloc::borrow::Cow;
use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::net::IpAddr;
use core::time::Duration;

use knarr_gostd_core::percent::decode_query;
use knarr_kube_proxy_core::Key;

use crate::access::{Access, Guard};
use crate::canary::Canary;
use crate::checks::Check;
use crate::expressions::Expression;
use crate::filters::{Cors, HeaderEdit, PathEdit, Redirect};
use crate::look_ahead::LookAhead;
use crate::path::{nginx_path, normalised_path};
use crate::path_steps::PathStep;
use crate::policies::BackendTls;
use crate::response_rewrite::ResponseRewrite;
use crate::rewrite::Rewrite;
use crate::router::ExternalName;
use crate::steps::Steps;
use crate::url_redirect::UrlRedirect;

/// The parts of a request that rules match on.
pub struct RequestHead<'a> {
    /// The client's address: the connection's, or the one that a trusted proxy names.
    pub client: IpAddr,
    /// Whether the client uses HTTPS, to the gateway or to a trusted proxy.
    pub is_https: bool,
    /// Its host without a port, in lower case (see [`crate::normalised`]).
    pub host: &'a str,
    /// Its path (see [`crate::normalised_path`]).
    pub path: &'a str,
    /// The query string, without the `?`.
    pub query: &'a str,
    /// Its method.
    pub method: &'a str,
    /// The value of a header by its name in lower case; several are joined by commas.
    pub header: &'a dyn Fn(&str) -> Option<Cow<'a, str>>,
}

#[derive(Clone, Debug)]
pub(crate) enum PathMatch {
    /// An exact path.
    Exact(Box<str>),
    /// A prefix of whole path segments, without a trailing slash. The root is empty.
    Prefix(Box<str>),
    /// A location of nginx: a prefix of characters, or all of the decoded path.
    Location { path: Box<str>, is_exact: bool },
    /// A regular expression for the whole path.
    Regex(Arc<Expression>),
}

impl PathMatch {
    pub(crate) fn exact(path: &str) -> Self {
        Self::Exact(normalised_path(path).unwrap_or(path.into()).into())
    }

    pub(crate) fn prefix(path: &str) -> Self {
        let path = normalised_path(path).unwrap_or(path.into());
        Self::Prefix(path.trim_end_matches('/').into())
    }

    pub(crate) fn matches(&self, path: &str, steps: &Steps) -> bool {
        match self {
            Self::Exact(pattern) => **pattern == *path,
            Self::Prefix(pattern) => {
                path.strip_prefix(&**pattern).is_some_and(|it| it.is_empty() || it.starts_with('/'))
            }
            Self::Location { path: pattern, is_exact } => nginx_path(path)
                .strip_prefix(&**pattern)
                .is_some_and(|it| it.is_empty() || !is_exact),
            Self::Regex(regex) => regex.fits(path, steps),
        }
    }
}

/// A match of a header or a query parameter.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum TextMatch {
    /// An exact value.
    Exact(Box<str>),
    /// A regular expression for the whole value.
    Regex(Arc<Expression>),
}

impl TextMatch {
    pub(crate) fn fits(&self, text: &str, steps: &Steps) -> bool {
        match self {
            Self::Exact(wanted) => **wanted == *text,
            Self::Regex(regex) => regex.fits(text, steps),
        }
    }
}

/// The conditions of a match other than host and path.
#[derive(Clone, Debug, Default)]
pub(crate) struct Conditions {
    pub(crate) method: Option<Box<str>>,
    /// The header matches, with names in lower case.
    pub(crate) headers: Vec<(Box<str>, TextMatch)>,
    pub(crate) queries: Vec<(Box<str>, TextMatch)>,
}

impl Conditions {
    /// Whether a request meets all conditions; false if the step budget is exhausted.
    pub(crate) fn fit(&self, head: &RequestHead<'_>, steps: &Steps) -> bool {
        let header = |(name, wanted): &(Box<str>, TextMatch)| {
            let value = (head.header)(name);
            value.is_some_and(|value| steps.spend(value.len()) && wanted.fits(&value, steps))
        };
        let parameter = |(name, wanted): &(Box<str>, TextMatch)| {
            let value = steps.spend(head.query.len()).then(|| query(head.query, name)).flatten();
            value.is_some_and(|value| wanted.fits(&value, steps))
        };
        self.method.as_deref().is_none_or(|method| method == head.method)
            && self.headers.iter().all(header)
            && self.queries.iter().all(parameter)
    }
}

/// The first value of a query parameter.
fn query<'a>(query: &'a str, name: &str) -> Option<Cow<'a, str>> {
    let pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs
        .map(|(key, value)| (decode_query(key), value))
        .find(|(key, _)| key == name)
        .map(|p| decode_query(p.1))
}

/// The object that an entry comes from. Older objects take precedence, and then names decide.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Origin {
    /// `creationTimestamp`, which sorts as text.
    pub(crate) created: Box<str>,
    pub(crate) object: Key,
}

/// The precedence of entries for one path. The lowest wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    /// Whether it is a `defaultBackend`, or a redirect that an annotation or a path implies.
    pub(crate) is_default: bool,
    any_method: bool,
    headers: Reverse<usize>,
    queries: Reverse<usize>,
    /// Whether it is attached only to internal Gateways. It must not hide an equal public match.
    pub(crate) is_internal: bool,
    pub(crate) origin: Arc<Origin>,
    /// The indexes of the rule and of its match.
    at: (usize, usize),
}

/// A match and its rule.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) path: PathMatch,
    /// The look-aheads of an Ingress's regular expression.
    pub(crate) look_aheads: Vec<LookAhead>,
    pub(crate) rank: Rank,
    pub(crate) conditions: Conditions,
    pub(crate) rule: Arc<Rule>,
    /// Further paths that the rule's access restriction applies to.
    pub(crate) guard: Option<Guard>,
    /// Whether it serves no request, and only its guard applies.
    pub(crate) is_guard_only: bool,
    /// Whether its Ingress has an annotation that turns on regular expressions for its host.
    pub(crate) asks_for_regex: bool,
    /// The path as written in the Ingress, and whether it is exact. Empty for a default backend.
    pub(crate) ingress_path: Option<(Box<str>, bool)>,
}

impl Entry {
    pub(crate) fn new(
        path: PathMatch,
        conditions: Conditions,
        (origin, position): (&Arc<Origin>, (usize, usize)),
        rule: Arc<Rule>,
    ) -> Self {
        let rank = Rank {
            is_default: false,
            any_method: conditions.method.is_none(),
            headers: Reverse(conditions.headers.len()),
            queries: Reverse(conditions.queries.len()),
            is_internal: false,
            origin: origin.clone(),
            at: position,
        };

        Self {
            path,
            look_aheads: Vec::new(),
            rank,
            conditions,
            rule,
            guard: None,
            is_guard_only: false,
            asks_for_regex: false,
            ingress_path: None,
        }
    }

    /// The length of an Ingress's regular expression. As in ingress-nginx, it ranks among prefixes
    /// by length. A route's expression ranks before all prefixes.
    pub(crate) fn regex_length(&self) -> Option<usize> {
        let (path, _) = self.ingress_path.as_ref()?;
        matches!(self.path, PathMatch::Regex(_)).then(|| path.trim_end_matches('/').len())
    }
}

/// The object that a rule is from.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RouteName {
    /// Its kind.
    pub kind: &'static str,
    /// Its namespace.
    pub namespace: Box<str>,
    /// Its name.
    pub name: Box<str>,
    /// Whether its requests appear in the access log.
    pub is_logged: bool,
}

/// When plain HTTP is redirected to HTTPS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HttpsRedirect {
    /// Only if the host requires a client certificate.
    #[default]
    Never,
    /// Not even then, and no certificate is needed: the rule is for an ACME challenge.
    Exempt,
    /// If an Ingress lists the host under `spec.tls`.
    WithTls,
    /// Always.
    Always,
}

/// Settings for the connections and bodies of a rule.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Transport {
    /// TLS to endpoints that have no BackendTLSPolicy.
    pub tls: Option<Arc<BackendTls>>,
    /// The timeout for opening a connection.
    pub connect_timeout: Option<Duration>,
    /// The longest pause while an endpoint reads the request.
    pub send_timeout: Option<Duration>,
    /// The longest pause before and within the response.
    pub read_timeout: Option<Duration>,
    /// The largest request body, in bytes.
    pub max_body: Option<u64>,
}

/// A routing rule.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rule {
    /// Its object.
    pub route: Option<Arc<RouteName>>,
    /// The filters for requests and responses.
    pub filters: Option<Arc<Filters>>,
    /// The backends to forward to.
    pub backends: Vec<WeightedBackend>,
    /// The timeout for the whole request.
    pub timeout: Option<Duration>,
    /// The timeout for one backend request.
    pub backend_timeout: Option<Duration>,
    /// The retry policy.
    pub retry: Option<Retry>,
    /// The session persistence settings.
    pub session: Option<Session>,
    /// Whether it is for gRPC, which endpoints speak over HTTP/2 only.
    pub is_grpc: bool,
    /// Whether it is from an Ingress of the class `nginx`, and has ingress-nginx's path matching
    /// and headers.
    pub is_nginx: bool,
    /// Whether responses over TLS get `Strict-Transport-Security`.
    pub has_hsts: bool,
    /// Redirects that come before the checks.
    pub redirects: Vec<Arc<UrlRedirect>>,
    /// The clients that it serves. The router enforces this.
    pub access: Access,
    /// Its checks. The data plane runs those of [`crate::Decision::checks`].
    pub checks: Vec<Arc<Check>>,
    /// When the router redirects to HTTPS instead.
    pub https_redirect: HttpsRedirect,
    /// Selects requests for the second backend.
    pub canary: Option<Arc<Canary>>,
    /// Settings for connections and bodies.
    pub transport: Option<Arc<Transport>>,
}

/// The filters for requests and responses.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Filters {
    /// Headers of the request.
    pub request: HeaderEdit,
    /// Headers of the answer.
    pub response: HeaderEdit,
    /// The redirect filter.
    pub redirect: Option<Redirect>,
    /// The rewritten host.
    pub host: Option<Box<str>>,
    /// The rewritten path.
    pub path: Option<PathEdit>,
    /// The path rewrites of Middlewares, in order.
    pub path_steps: Vec<Arc<PathStep>>,
    /// The rewritten path and query.
    pub rewrite: Option<Rewrite>,
    /// Replacements in the backend's response headers.
    pub response_rewrite: Option<ResponseRewrite>,
    /// Backends that get a copy of the request. Their responses are ignored.
    pub mirrors: Vec<Mirror>,
    /// The CORS policy.
    pub cors: Option<Cors>,
}

/// A backend that gets a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mirror {
    /// The backend's name in the router.
    pub backend: Box<str>,
    /// The mirrored share, out of 2^32 requests.
    pub share: u64,
}

/// When a request is sent again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retry {
    /// The status codes that trigger a retry.
    pub codes: Vec<u16>,
    /// The maximum number of retries.
    pub attempts: u32,
    /// The delay between attempts.
    pub backoff: Duration,
}

/// Session persistence settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Session {
    /// The name of the cookie or header.
    pub name: Box<str>,
    /// Whether it is a header.
    pub in_header: bool,
    /// Whether the cookie outlives the browser.
    pub is_permanent: bool,
    /// How long it lasts.
    pub timeout: Option<Duration>,
    /// The cookie's attributes other than `Max-Age`.
    pub attributes: Box<str>,
}

/// One of a rule's backends.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WeightedBackend {
    /// The backend's name in the router; empty if the reference is invalid.
    pub name: Box<str>,
    /// Its relative weight.
    pub weight: u32,
    /// The filters for this backend only.
    pub filters: Option<Arc<Filters>>,
    /// A host outside the cluster, in place of `name`.
    pub external: Option<Arc<ExternalName>>,
}

impl Rule {
    /// Whether it denies or checks some clients.
    pub(crate) fn is_restricted(&self) -> bool {
        self.access != Access::Open || !self.checks.is_empty()
    }

    /// Picks a backend by weight from a random number.
    pub fn backend(&self, draw: u32) -> Option<usize> {
        let sum: u64 = self.backends.iter().map(|backend| u64::from(backend.weight)).sum();
        let mut left = (u64::from(draw) * sum) >> 32;
        self.backends.iter().position(|backend| {
            let weight = u64::from(backend.weight);
            let is_it = left < weight;
            left = left.saturating_sub(weight);
            is_it
        })
    }
}
