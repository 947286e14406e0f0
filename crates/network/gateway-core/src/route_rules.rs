//! Translates route rules: matches, filters and backends, and reports unsupported ones.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_kube_proxy_core::Key;

use crate::cluster::{Id, Kind};
use crate::expressions::{self, Expression, Expressions};
use crate::facts::{
    BackendRef, CorsFilter, GROUP, GrpcMethod, HeaderFilter, MethodMatch, MirrorFilter,
    ObjectReference, PathModifier, RedirectFilter, RouteFilter, RouteMatch, RouteRule,
    TextMatchSpec,
};
use crate::filters::{Cors, HeaderEdit, Headers, PathEdit, Redirect};
use crate::routes::Context;
use crate::rule::{
    Conditions, Entry, Filters, Mirror, PathMatch, Retry, Rule, Session, TextMatch, WeightedBackend,
};
use crate::status::{Condition, PARTIALLY_INVALID};

/// The default number of retries for a route that enables them.
const ATTEMPTS: u32 = 2;
/// The maximum number of retries, because each multiplies the cost of a request.
const MAX_ATTEMPTS: u32 = 10;
/// Headers that frame messages. Backend connections are shared between tenants' routes, so only the
/// gateway may set these.
const FRAMING: [&str; 4] = ["connection", "content-length", "transfer-encoding", "upgrade"];
/// The default name of a session's cookie or header.
const SESSION: &str = "knarr-session";

/// The resolved rules of a route.
pub(crate) struct Rules {
    pub(crate) entries: Vec<Arc<Entry>>,
    /// The rule of a TCP, UDP or TLS route.
    pub(crate) stream: Option<Arc<Rule>>,
    pub(crate) backends: BTreeSet<Box<str>>,
    pub(crate) references: BTreeSet<Id>,
    /// `ResolvedRefs`.
    pub(crate) resolved: Condition,
    /// Why the route is not accepted at all.
    pub(crate) unsupported: Option<Condition>,
    /// The `PartiallyInvalid` condition, if only some rules are dropped.
    pub(crate) partially_invalid: Option<Condition>,
}

/// Why a value of a route is not supported.
type Unsupported = Condition;

fn unsupported(message: impl Into<alloc::string::String>) -> Unsupported {
    Condition::bad("Accepted", "UnsupportedValue", message)
}

impl Rules {
    pub(crate) fn of<C: Clone + PartialEq>(
        context: &Context<'_, C>,
        expressions: &mut Expressions,
    ) -> Self {
        let mut rules = Self {
            entries: Vec::new(),
            stream: None,
            backends: BTreeSet::new(),
            references: BTreeSet::new(),
            resolved: Condition::good("ResolvedRefs"),
            unsupported: None,
            partially_invalid: None,
        };

        let id = (context.kind, context.route.metadata.key());
        if let Some(refusal) = expressions.refusal(&id) {
            rules.unsupported = Some(unsupported(refusal));
            return rules;
        }

        let count = context.route.spec.rules.len();
        let mut dropped = Vec::new();
        for index in 0..count {
            if let Err(error) = rules.add(context, index, expressions) {
                dropped.push(format!("spec.rules[{index}]: {:.1000}", error.message));
            }
        }
        if dropped.is_empty() {
            return rules;
        }

        if dropped.len() == count {
            rules.unsupported = Some(unsupported(dropped.join("; ")));
        } else {
            let condition = unsupported(format!("Dropped Rule {}", dropped.join("; ")));
            rules.partially_invalid =
                Some(Condition { kind: PARTIALLY_INVALID, is_true: true, ..condition });
        }
        rules
    }

    /// Adds a rule. An invalid rule keeps its valid matches but gets no backend, so that its
    /// requests fail instead of bypassing its filters through another rule.
    fn add<C: Clone + PartialEq>(
        &mut self,
        context: &Context<'_, C>,
        index: usize,
        expressions: &mut Expressions,
    ) -> Result<(), Unsupported> {
        let spec = &context.route.spec.rules[index];
        let rule = self.rule(context, spec).map(Arc::new);
        if !matches!(context.kind, Kind::HttpRoute | Kind::GrpcRoute) {
            self.stream.get_or_insert(rule?);
            return Ok(());
        }

        let everything = [RouteMatch::default()];
        let matches = if spec.matches.is_empty() { &everything } else { &spec.matches[..] };
        let mut valid_matches = Vec::new();
        let mut first_error = None;
        for route_match in matches {
            match compile_match(route_match, expressions) {
                Ok(compiled) => valid_matches.push(compiled),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }

        let (served, result) = match (first_error, rule) {
            (None, Ok(rule)) => (rule, Ok(())),
            (Some(error), _) | (None, Err(error)) => (Arc::new(Rule::default()), Err(error)),
        };

        let origin = context.route.metadata.origin();
        for (match_index, (path, conditions)) in valid_matches.into_iter().enumerate() {
            let entry =
                Entry::new(path, conditions, (&origin, (index, match_index)), served.clone());
            self.entries.push(Arc::new(entry));
        }
        result
    }

    fn rule<C: Clone + PartialEq>(
        &mut self,
        context: &Context<'_, C>,
        spec: &RouteRule,
    ) -> Result<Rule, Unsupported> {
        let mut backends = Vec::new();
        for reference in &spec.backend_refs {
            backends.push(self.weighted(context, reference)?);
        }

        let metadata = &context.route.metadata;
        Ok(Rule {
            route: Some(Arc::new(metadata.route_name(context.kind.name()))),
            filters: self.filters(context, &spec.filters)?,
            backends,
            timeout: timeout(spec.timeouts.request.as_deref())?,
            backend_timeout: timeout(spec.timeouts.backend_request.as_deref())?,
            retry: retry_policy(spec)?,
            session: session_policy(spec)?,
            is_grpc: context.kind == Kind::GrpcRoute,
            ..Rule::default()
        })
    }

    fn weighted<C: Clone + PartialEq>(
        &mut self,
        context: &Context<'_, C>,
        reference: &BackendRef,
    ) -> Result<WeightedBackend, Unsupported> {
        let name = self.resolve_backend(context, &reference.object);
        let filters = self.filters(context, &reference.filters)?;
        Ok(WeightedBackend { name, weight: reference.weight.unwrap_or(1), filters, external: None })
    }

    /// A backend's name; empty if the reference cannot be resolved.
    fn resolve_backend<C: Clone + PartialEq>(
        &mut self,
        context: &Context<'_, C>,
        reference: &ObjectReference,
    ) -> Box<str> {
        let namespace = &context.route.metadata.namespace;
        let key = reference.key(namespace);
        let problem = if !reference.is(("", "Service"), ("", "Service")) {
            Some(("InvalidKind", format!("{} is not a Service", reference.name)))
        } else if key.namespace != *namespace && !self.is_granted(context, &key) {
            Some(("RefNotPermitted", format!("no ReferenceGrant allows Service {key}")))
        } else {
            self.references.insert((Kind::Service, key.clone()));
            let service = context.cluster.services.get(&key);
            let has_port =
                |port: u16| service.is_some_and(|s| s.ports.iter().any(|p| p.port == port));
            match reference.port {
                Some(port) if has_port(port) => None,
                _ => Some(("BackendNotFound", format!("port not found in Service {key}"))),
            }
        };

        if let Some((reason, message)) = problem {
            // The condition reports the first problem.
            if self.resolved.is_true {
                self.resolved = Condition::bad("ResolvedRefs", reason, message);
            }
            return Box::default();
        }

        let port = reference.port.unwrap_or_default();
        let transport = if context.kind == Kind::UdpRoute { "/udp" } else { "" };
        let name: Box<str> = format!("{key}:{port}{transport}").into();
        self.backends.insert(name.clone());
        name
    }

    fn is_granted<C: Clone + PartialEq>(&mut self, context: &Context<'_, C>, key: &Key) -> bool {
        self.references.insert((Kind::ReferenceGrant, Key::new(&key.namespace, "")));
        let from = (GROUP, context.kind.name(), &*context.route.metadata.namespace);
        context.cluster.grants(from, ("", "Service", key))
    }

    fn filters<C: Clone + PartialEq>(
        &mut self,
        context: &Context<'_, C>,
        specs: &[RouteFilter],
    ) -> Result<Option<Arc<Filters>>, Unsupported> {
        let mut filters = Filters::default();
        for filter in specs {
            match filter {
                RouteFilter { request_header_modifier: Some(edit), .. } => {
                    filters.request = header_edit(edit)?;
                }
                RouteFilter { response_header_modifier: Some(edit), .. } => {
                    filters.response = header_edit(edit)?;
                }
                RouteFilter { request_mirror: Some(mirror), .. } => {
                    let backend = self.resolve_backend(context, &mirror.backend_ref);
                    if !backend.is_empty() {
                        filters.mirrors.push(Mirror { backend, share: share(mirror) });
                    }
                }
                RouteFilter { request_redirect: Some(spec), .. } => {
                    filters.redirect = Some(redirect(spec)?);
                }
                RouteFilter { url_rewrite: Some(spec), .. } => {
                    filters.host.clone_from(&spec.hostname);
                    filters.path = spec.path.as_ref().map(path_edit).transpose()?;
                }
                RouteFilter { cors: Some(spec), .. } => filters.cors = Some(cors(spec)),
                RouteFilter { kind, .. } => {
                    return Err(unsupported(format!("filters of type {kind} are not supported")));
                }
            }
        }

        Ok((!specs.is_empty()).then(|| Arc::new(filters)))
    }
}

fn compile_match(
    spec: &RouteMatch,
    expressions: &mut Expressions,
) -> Result<(PathMatch, Conditions), Unsupported> {
    let mut conditions = Conditions {
        method: None,
        headers: text_matches(&spec.headers, |name| name.to_ascii_lowercase().into(), expressions)?,
        queries: text_matches(&spec.query_params, |name| name.into(), expressions)?,
    };

    let path = match (&spec.method, &spec.path) {
        (Some(MethodMatch::Grpc(method)), _) => grpc_path(method, expressions)?,
        (_, None) => PathMatch::prefix("/"),
        (_, Some(path)) => {
            let value = path.value.as_deref().unwrap_or("/");
            match path.kind.as_deref() {
                None | Some("PathPrefix") => PathMatch::prefix(value),
                kind => match text(kind, Some(value), expressions)? {
                    TextMatch::Exact(path) => PathMatch::exact(&path),
                    TextMatch::Regex(regex) => PathMatch::Regex(regex),
                },
            }
        }
    };

    if let Some(MethodMatch::Http(method)) = &spec.method {
        conditions.method = Some(method.clone());
    }
    Ok((path, conditions))
}

fn retry_policy(rule: &RouteRule) -> Result<Option<Retry>, Unsupported> {
    let Some(spec) = &rule.retry else { return Ok(None) };
    let backoff = spec.backoff.as_deref().map_or(Ok(None), duration)?.unwrap_or_default();

    let attempts = spec.attempts.unwrap_or(ATTEMPTS);
    if attempts > MAX_ATTEMPTS {
        return Err(unsupported(format!("retry.attempts is at most {MAX_ATTEMPTS}")));
    }
    Ok(Some(Retry { codes: spec.codes.clone(), attempts, backoff }))
}

fn session_policy(rule: &RouteRule) -> Result<Option<Session>, Unsupported> {
    let Some(spec) = &rule.session_persistence else { return Ok(None) };
    let name = spec.session_name.clone().unwrap_or_else(|| SESSION.into());
    let is_permanent = spec.cookie_config.lifetime_type.as_deref() == Some("Permanent");
    let timeout = spec.absolute_timeout.as_deref().map_or(Ok(None), duration)?;

    let in_header = spec.kind.as_deref() == Some("Header");
    if in_header {
        check_header(&name)?;
    }

    let attributes = "Path=/; HttpOnly; SameSite=Lax".into();
    Ok(Some(Session { name, in_header, is_permanent, timeout, attributes }))
}

/// Compiles header or query matches. Only the first match for each normalized name counts.
fn text_matches(
    specs: &[TextMatchSpec],
    normalize: fn(&str) -> Box<str>,
    expressions: &mut Expressions,
) -> Result<Vec<(Box<str>, TextMatch)>, Unsupported> {
    let mut matches: Vec<(Box<str>, TextMatch)> = Vec::new();
    for spec in specs {
        let name = normalize(&spec.name);
        if !matches.iter().any(|(earlier, _)| *earlier == name) {
            matches.push((name, text(spec.kind.as_deref(), spec.value.as_deref(), expressions)?));
        }
    }
    Ok(matches)
}

/// Converts a gRPC method match to a path match on `/SERVICE/METHOD`.
fn grpc_path(spec: &GrpcMethod, expressions: &mut Expressions) -> Result<PathMatch, Unsupported> {
    if let Some(text) = expressions::of_method(spec) {
        return regex(&text, expressions).map(PathMatch::Regex);
    }

    let GrpcMethod { kind, service, method } = spec;
    match (kind.as_deref(), service.as_deref(), method.as_deref()) {
        (None | Some("Exact"), Some(service), Some(method)) => {
            Ok(PathMatch::Exact(format!("/{service}/{method}").into()))
        }
        (None | Some("Exact"), Some(service), None) => {
            Ok(PathMatch::prefix(&format!("/{service}")))
        }
        (_, None, None) => Ok(PathMatch::prefix("/")),
        (kind, ..) => {
            let kind = kind.unwrap_or_default();
            Err(unsupported(format!("unsupported match type {kind}")))
        }
    }
}

fn text(
    kind: Option<&str>,
    value: Option<&str>,
    expressions: &mut Expressions,
) -> Result<TextMatch, Unsupported> {
    let value = value.unwrap_or_default();
    match kind {
        None | Some("Exact") => Ok(TextMatch::Exact(value.into())),
        Some("RegularExpression") => regex(value, expressions).map(TextMatch::Regex),
        Some(kind) => Err(unsupported(format!("unsupported match type {kind}"))),
    }
}

fn regex(text: &str, expressions: &mut Expressions) -> Result<Arc<Expression>, Unsupported> {
    expressions.compile(text).map_err(unsupported)
}

/// Whether a header delimits messages, so that no rule may set it.
pub(crate) fn is_framing(name: &str) -> bool {
    FRAMING.iter().any(|framing| framing.eq_ignore_ascii_case(name))
}

fn check_header(name: &str) -> Result<(), Unsupported> {
    match is_framing(name) {
        true => Err(unsupported(format!("the header {name} cannot be set"))),
        false => Ok(()),
    }
}

fn header_edit(spec: &HeaderFilter) -> Result<HeaderEdit, Unsupported> {
    spec.set.iter().chain(&spec.add).try_for_each(|header| check_header(&header.name))?;
    let pairs = |headers: &[TextMatchSpec]| -> Headers {
        headers.iter().map(|it| (it.name.clone(), it.value.clone().unwrap_or_default())).collect()
    };
    Ok(HeaderEdit { set: pairs(&spec.set), add: pairs(&spec.add), remove: spec.remove.clone() })
}

/// The fraction of requests to mirror, scaled to 2^32.
fn share(mirror: &MirrorFilter) -> u64 {
    let (part, whole) = match (&mirror.fraction, mirror.percent) {
        (Some(fraction), _) => (fraction.numerator, fraction.denominator.unwrap_or(100)),
        (None, Some(percent)) => (percent, 100),
        (None, None) => (1, 1),
    };
    (u64::from(part) << 32) / u64::from(whole.max(1))
}

fn path_edit(spec: &PathModifier) -> Result<PathEdit, Unsupported> {
    match (&spec.replace_full_path, &spec.replace_prefix_match) {
        (Some(full), _) => Ok(PathEdit::Full(full.clone())),
        (None, Some(prefix)) => Ok(PathEdit::Prefix(prefix.clone())),
        (None, None) => Err(unsupported("unsupported path modifier")),
    }
}

fn redirect(spec: &RedirectFilter) -> Result<Redirect, Unsupported> {
    Ok(Redirect {
        scheme: spec.scheme.clone(),
        hostname: spec.hostname.clone(),
        path: spec.path.as_ref().map(path_edit).transpose()?,
        port: spec.port,
        url: None,
        code: spec.status_code.unwrap_or(302),
    })
}

fn cors(spec: &CorsFilter) -> Cors {
    Cors {
        origins: spec.allow_origins.clone(),
        credentials: spec.allow_credentials,
        methods: spec.allow_methods.clone(),
        headers: spec.allow_headers.clone(),
        exposed: spec.expose_headers.clone(),
        max_age: spec.max_age.unwrap_or(5),
        has_narrow_wildcards: false,
    }
}

/// Parses a rule's timeout. By the specification `0s` is the longest possible value, and it also
/// disables the gateway's idle timeout.
fn timeout(text: Option<&str>) -> Result<Option<Duration>, Unsupported> {
    const LONGEST: Duration = Duration::from_hours(365 * 24);
    text.map(|text| Ok(duration(text)?.unwrap_or(LONGEST))).transpose()
}

/// Parses a Gateway API duration such as `1m30s`; `None` for zero.
fn duration(text: &str) -> Result<Option<Duration>, Unsupported> {
    let invalid = || unsupported(format!("{text} is not a valid duration"));
    let mut rest = text;
    let mut sum = Duration::ZERO;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit()).ok_or_else(invalid)?;
        let number: u64 = rest[..digits].parse().map_err(|_| invalid())?;

        let units = [("ms", 1), ("h", 3_600_000), ("m", 60_000), ("s", 1000)];
        let after = &rest[digits..];
        let unit = units.into_iter().find_map(|(unit, ms)| Some((after.strip_prefix(unit)?, ms)));
        let (after, milliseconds) = unit.ok_or_else(invalid)?;

        sum = sum.saturating_add(Duration::from_millis(number.saturating_mul(milliseconds)));
        rest = after;
    }
    Ok((!sum.is_zero()).then_some(sum))
}
