//! Translates an Ingress's annotations into the filters and settings of its rules.
//!
//! The rules of one Ingress share whatever can be large, so that memory grows with the size of the
//! object and not with the product of paths and annotations.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_ingress_annotations_core::{Review, Settings, Template, is_plain_path};

use super::references::Lookup;
use super::traefik::Chain;
use super::{Ingress, IngressBackend, ServicePort, checks};
use crate::access::Access;
use crate::canary::Canary;
use crate::checks::Check;
use crate::expressions::Expression;
use crate::filters::{Cors, Redirect};
use crate::policies::BackendTls;
use crate::response_rewrite::ResponseRewrite;
use crate::rewrite::Rewrite;
use crate::rule::{
    Filters, HttpsRedirect, RouteName, Rule, Session, TextMatch, Transport, WeightedBackend,
};
use crate::warning::Warning;

/// Paths for ACME's HTTP-01 challenge are neither redirected nor authenticated.
const ACME: &str = "/.well-known/acme-challenge/";
const CORS_METHODS: &str = "GET PUT POST DELETE PATCH OPTIONS";
const CORS_HEADERS: &str = "DNT Keep-Alive User-Agent X-Requested-With If-Modified-Since \
                            Cache-Control Content-Type Range Authorization";
const CORS_MAX_AGE: u32 = 1_728_000;
/// ingress-nginx's default `proxy-send-timeout` and `proxy-read-timeout`.
const NGINX_TIMEOUT: Duration = Duration::from_secs(60);

/// The pattern for a header: it matches anywhere in the value.
pub(super) fn header_pattern(pattern: &str) -> String {
    format!(".*(?:{pattern}).*")
}

/// Builds the rules of one Ingress.
pub(super) struct Rules<'a> {
    pub(super) settings: &'a Settings,
    /// A rule without backends that has the settings for all paths.
    pub(super) shared: Rule,
    /// The access to ACME paths, where no password can replace a source list.
    challenge_access: Access,
}

impl<'a> Rules<'a> {
    pub(super) fn new<C: Clone + PartialEq>(
        ingress: &Ingress,
        review: &'a Review,
        lookup: &mut Lookup<'_, C>,
    ) -> Self {
        let settings = &review.settings;
        let is_logged = settings.enable_access_log != Some(false);
        let route = Arc::new(RouteName { is_logged, ..ingress.metadata.route_name("Ingress") });
        let (mut checks, mut errors) = checks::build_checks(review, &route, lookup);

        let mut chain = Chain::default();
        if !checks::replaces_source_lists(settings) {
            chain.sources = review.sources.clone();
        }
        if let Err(error) = chain.extend(&review.traefik.middlewares, lookup) {
            errors.push(format!("router.middlewares: {error}"));
        }
        checks.append(&mut chain.checks);

        let tls = backend_tls(settings, lookup).unwrap_or_else(|why| {
            errors.push(format!("proxy-ssl-secret: {why}"));
            None
        });
        let class = lookup.cluster.effective_class(ingress);
        errors.extend(lookup.lost_restrictions(class));
        errors.extend(lookup.restricted_backends(ingress.services()));
        if ingress.has_too_many_hosts() {
            errors.push("its rules times its TLS hosts exceed 4096 × 4096; split it".into());
        }

        let is_nginx = class == "nginx";
        let transport = Transport { tls, ..transport_limits(settings, is_nginx) };

        let is_refused = review.is_refused() || !errors.is_empty();
        // The causes of a refusal do not count towards the limit of warnings.
        lookup.offer.warnings.splice(..0, errors.iter().cloned().map(Warning::NotServed));

        let mut filters = filters(settings, lookup);
        chain.move_filters(&mut filters);

        // ACME challenges skip authentication, so the source lists always apply to them.
        let mut all_sources = chain.sources.clone();
        if checks::replaces_source_lists(settings) {
            all_sources.extend(&review.sources);
        }
        let access = |sources| if is_refused { Access::Refused } else { Access::of(sources) };

        let shared = Rule {
            route: Some(route.clone()),
            filters: (filters != Filters::default()).then(|| Arc::new(filters)),
            is_grpc: settings.backend_protocol.is_some_and(|protocol| protocol.is_grpc),
            is_nginx,
            has_hsts: settings.hsts.unwrap_or(is_nginx),
            redirects: chain.redirects,
            access: access(chain.sources),
            https_redirect: https_redirect(review, class, &checks),
            checks,
            canary: review.is_canary.then(|| Arc::new(canary(settings, route, lookup))),
            transport: (transport != Transport::default()).then(|| Arc::new(transport)),
            ..Rule::default()
        };
        Self { settings, shared, challenge_access: access(all_sources) }
    }

    pub(super) fn of_backend<C: Clone + PartialEq>(
        &self,
        backend: &IngressBackend,
        path: &str,
        expression: Option<Arc<Expression>>,
        lookup: &mut Lookup<'_, C>,
    ) -> Arc<Rule> {
        let mut rule = Rule { session: self.session(path), ..self.shared.clone() };
        if path.starts_with(ACME) && is_plain_path(path) {
            rule.https_redirect = HttpsRedirect::Exempt;
            rule.access = self.challenge_access.clone();
            rule.redirects.clear();
            rule.checks.retain(|check| matches!(**check, Check::Limit(_)));
        }

        // An Ingress written for both controllers must not be rewritten twice.
        let has_steps = rule.filters.as_ref().is_some_and(|it| !it.path_steps.is_empty());
        let rewrite = if has_steps { None } else { self.path_rewrite(path, expression) };
        let filters =
            rewrite.is_some().then(|| Arc::new(Filters { rewrite, ..Filters::default() }));

        if let Some(service) = &backend.service {
            let ServicePort { name, number } = &service.port;
            let port = if name.is_empty() { number.to_string() } else { name.clone() };
            match lookup.service(&service.name, &port) {
                Ok(backend) => rule.backends.push(WeightedBackend { filters, ..backend }),
                Err(error) => lookup.warn(format!("A backend is not used: {error}")),
            }
        }
        Arc::new(rule)
    }

    /// The effect of `rewrite-target` on a path.
    fn path_rewrite(&self, path: &str, expression: Option<Arc<Expression>>) -> Option<Rewrite> {
        let target = self.settings.rewrite_target.clone()?;
        // As in ingress-nginx, a target that equals the path rewrites nothing.
        if target.query.is_none() && target.path.expand(|_| "$".into()) == path {
            return None;
        }

        // A literal prefix is already a header in the shared filters.
        let prefix = self.settings.x_forwarded_prefix.clone();
        let forwarded_prefix = prefix.filter(|prefix| prefix.literal().is_none());
        Some(Rewrite { expression, is_decoded: self.shared.is_nginx, target, forwarded_prefix })
    }

    /// A rule that only redirects.
    pub(super) fn redirect(&self, redirect: Redirect) -> Arc<Rule> {
        let filters = Some(Arc::new(Filters { redirect: Some(redirect), ..Filters::default() }));
        let Rule { route, access, has_hsts, .. } = self.shared.clone();
        Arc::new(Rule { route, filters, access, has_hsts, ..Rule::default() })
    }

    /// nginx's redirect from `/a` to the location `/a/`.
    pub(super) fn slash_redirect(&self) -> Arc<Rule> {
        let url = Template::parse("$scheme://$http_host$uri/$is_args$args").ok();
        self.redirect(Redirect { url, code: 301, ..Redirect::default() })
    }

    fn session(&self, path: &str) -> Option<Session> {
        let settings = self.settings;
        settings.affinity?;

        let rule_path = if is_plain_path(path) { path.trim_end_matches('/') } else { "" };
        let default_path = if rule_path.is_empty() { "/" } else { rule_path };
        let path = settings.session_cookie_path.as_deref().unwrap_or(default_path);

        let is_secure = settings.session_cookie_secure == Some(true)
            || settings.session_cookie_samesite == Some("None");
        let attributes = [
            Some(format!("Path={path}; HttpOnly")),
            settings.session_cookie_domain.as_ref().map(|domain| format!("Domain={domain}")),
            settings.session_cookie_samesite.map(|mode| format!("SameSite={mode}")),
            is_secure.then(|| "Secure".into()),
        ];

        let timeout = settings.session_cookie_max_age.or(settings.session_cookie_expires);
        Some(Session {
            name: settings.session_cookie_name.clone().unwrap_or_else(|| "INGRESSCOOKIE".into()),
            in_header: false,
            is_permanent: timeout.is_some(),
            timeout,
            attributes: attributes.into_iter().flatten().collect::<Vec<_>>().join("; ").into(),
        })
    }
}

/// The timeouts and the body limit. The class `nginx` has ingress-nginx's default timeouts.
fn transport_limits(settings: &Settings, is_nginx: bool) -> Transport {
    let default_timeout = is_nginx.then_some(NGINX_TIMEOUT);
    Transport {
        tls: None,
        connect_timeout: settings.proxy_connect_timeout,
        send_timeout: settings.proxy_send_timeout.or(default_timeout),
        read_timeout: settings.proxy_read_timeout.or(default_timeout),
        max_body: settings.proxy_body_size.filter(|size| *size > 0),
    }
}

/// When to redirect to HTTPS. The class `nginx`, TLS passthrough and authentication redirect by
/// default. Other Ingresses do not, which would loop behind a proxy that ends TLS.
fn https_redirect(review: &Review, class: &str, checks: &[Arc<Check>]) -> HttpsRedirect {
    let settings = &review.settings;
    let needs_certificate = checks.iter().any(|check| check.requires_certificate());
    let asks_for_credentials =
        checks.iter().any(|check| matches!(**check, Check::Basic(_) | Check::External(_)));

    let by_default = class == "nginx"
        || settings.ssl_passthrough == Some(true)
        || (asks_for_credentials && review.traefik.serves_https());
    match settings.ssl_redirect.unwrap_or(by_default) {
        _ if needs_certificate || settings.force_ssl_redirect == Some(true) => {
            HttpsRedirect::Always
        }
        true => HttpsRedirect::WithTls,
        false => HttpsRedirect::Never,
    }
}

fn filters<C: Clone + PartialEq>(settings: &Settings, lookup: &mut Lookup<'_, C>) -> Filters {
    let redirects = [
        (&settings.temporal_redirect, settings.temporal_redirect_code.unwrap_or(302)),
        (&settings.permanent_redirect, settings.permanent_redirect_code.unwrap_or(301)),
    ];
    let redirect = redirects.into_iter().find(|(url, _)| url.is_some());

    let mut filters = Filters {
        redirect: redirect.map(|(url, code)| Redirect {
            url: url.clone(),
            code,
            ..Redirect::default()
        }),
        host: settings.upstream_vhost.clone(),
        response_rewrite: ResponseRewrite::of(settings),
        cors: (settings.enable_cors == Some(true)).then(|| cors(settings)),
        ..Filters::default()
    };

    let prefix = settings.x_forwarded_prefix.as_ref().and_then(Template::literal).map(Box::from);
    filters.request.set.extend(prefix.map(|prefix| ("x-forwarded-prefix".into(), prefix)));

    match settings.custom_headers.as_ref().map(|map| lookup.headers(map)) {
        Some(Ok(headers)) => filters.response.set = headers,
        Some(Err(error)) => lookup.warn(format!("custom-headers is ignored: {error}")),
        None => {}
    }
    filters
}

fn cors(settings: &Settings) -> Cors {
    let or = |given: &Option<Vec<Box<str>>>, default: &str| {
        given.clone().unwrap_or_else(|| default.split_whitespace().map(Box::from).collect())
    };
    Cors {
        origins: or(&settings.cors_allow_origin, "*"),
        credentials: settings.cors_allow_credentials != Some(false),
        methods: or(&settings.cors_allow_methods, CORS_METHODS),
        headers: or(&settings.cors_allow_headers, CORS_HEADERS),
        exposed: or(&settings.cors_expose_headers, ""),
        max_age: settings.cors_max_age.unwrap_or(CORS_MAX_AGE).into(),
        has_narrow_wildcards: true,
    }
}

fn backend_tls<C: Clone + PartialEq>(
    settings: &Settings,
    lookup: &mut Lookup<'_, C>,
) -> Result<Option<Arc<BackendTls>>, String> {
    let is_tls = settings.backend_protocol.is_some_and(|protocol| protocol.is_tls);
    if !is_tls && settings.ssl_passthrough != Some(true) {
        return Ok(None);
    }

    let mut tls = BackendTls {
        hostname: settings.proxy_ssl_name.clone().unwrap_or_default(),
        skips_verification: settings.proxy_ssl_verify != Some(true),
        omits_sni: settings.proxy_ssl_server_name != Some(true),
        ..BackendTls::default()
    };

    if let Some(reference) = &settings.proxy_ssl_secret {
        let (key, secret) = lookup.secret(reference)?;
        tls.identity.clone_from(&secret.identity);
        let error = tls.identity.as_ref().and_then(|it| lookup.cluster.key_pair_error(&it.0));
        if let Some(error) = error {
            return Err(format!("Secret {key}: {error}"));
        }
        if !tls.skips_verification {
            tls.authorities = (*lookup.authorities(reference)?).into();
        }
    }
    Ok(Some(Arc::new(tls)))
}

fn canary<C: Clone + PartialEq>(
    settings: &Settings,
    route: Arc<RouteName>,
    lookup: &mut Lookup<'_, C>,
) -> Canary {
    let mut header =
        settings.canary_by_header.as_ref().map(|name| name.to_ascii_lowercase().into());
    let value = match (&settings.canary_by_header_value, &settings.canary_by_header_pattern) {
        (Some(value), _) => Some(TextMatch::Exact(value.clone())),
        (None, Some(text)) => match lookup.compile(text, &header_pattern(text)) {
            Ok(expression) => Some(TextMatch::Regex(expression)),
            Err(error) => {
                lookup.warn(format!("canary-by-header-pattern matches no request: {error}"));
                header = None;
                None
            }
        },
        (None, None) => None,
    };

    let total = settings.canary_weight_total.unwrap_or(0).max(100);
    let weight = settings.canary_weight.unwrap_or(0).min(total);
    let cookie = settings.canary_by_cookie.clone();
    Canary { header, value, cookie, weights: [total - weight, weight], route }
}
