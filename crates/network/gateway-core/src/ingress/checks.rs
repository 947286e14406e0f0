//! Translates the annotations for authentication and rate limits into checks.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use knarr_gostd_core::percent;
use knarr_ingress_annotations_core::{AuthUrl, Review, Settings, Template, VerifyClient};
use knarr_kube_proxy_core::Key;

use super::references::Lookup;
use crate::checks::{
    BasicAuth, Check, ClientAuth, ExternalAuth, PasswordHash, Rate, RateLimit, Users,
};
use crate::path::normalised_path;
use crate::policies::BackendTls;
use crate::route_rules::is_framing;
use crate::rule::{RouteName, WeightedBackend};

/// The checks of an Ingress, and why any of them cannot work.
pub(super) fn build_checks<C: Clone + PartialEq>(
    review: &Review,
    route: &Arc<RouteName>,
    lookup: &mut Lookup<'_, C>,
) -> (Vec<Arc<Check>>, Vec<String>) {
    let settings = &review.settings;
    let mut checks = Vec::from_iter(limit(settings, route));
    let mut errors = Vec::new();

    let mode = settings.auth_tls_verify_client.unwrap_or(VerifyClient::On);
    if let Some(secret) = &settings.auth_tls_secret
        && mode != VerifyClient::Off
    {
        // An unreadable CA fails closed: it also rejects the clients of the host's other Ingresses.
        let authorities = lookup.authorities(secret).unwrap_or_else(|error| {
            errors.push(format!("auth-tls-secret: {error}"));
            "".into()
        });
        checks.push(Check::Certificate(ClientAuth {
            authorities,
            mode,
            depth: settings.auth_tls_verify_depth.unwrap_or(1) as usize,
            passes_certificate: settings.auth_tls_pass_certificate == Some(true),
            error_page: settings.auth_tls_error_page.clone(),
        }));
    }

    let basic = basic(settings, lookup).transpose().unwrap_or_else(|error| {
        errors.push(format!("auth-secret: {error}"));
        None
    });

    let mut external_auth = None;
    if let Some(url) = &settings.auth_url {
        match external(url, settings, lookup) {
            Ok(auth) => external_auth = Some(auth),
            Err(error) => errors.push(format!("auth-url: {error}")),
        }
    }

    checks.extend(authentication(basic, external_auth, review));
    (checks.into_iter().map(Arc::new).collect(), errors)
}

/// Whether authentication is an alternative to the source lists, and so enforces them.
pub(super) fn replaces_source_lists(settings: &Settings) -> bool {
    settings.satisfies_any == Some(true)
        && (settings.auth_secret.is_some() || settings.auth_url.is_some())
}

/// With `satisfy: any`, an allowed address, a password or the service's consent is enough.
fn authentication(
    mut basic: Option<BasicAuth>,
    mut external: Option<Box<ExternalAuth>>,
    review: &Review,
) -> impl Iterator<Item = Check> + use<> {
    if replaces_source_lists(&review.settings) {
        let exempt = review.sources.has_allow_list().then(|| Arc::new(review.sources.clone()));
        match (&mut external, &mut basic) {
            (Some(external), basic) => {
                external.exempt = exempt;
                external.alternative = basic.take();
            }
            (None, Some(basic)) => basic.exempt = exempt,
            (None, None) => {}
        }
    }

    basic.map(Check::Basic).into_iter().chain(external.map(Check::External))
}

fn limit(settings: &Settings, route: &Arc<RouteName>) -> Option<Check> {
    let positive = |value: Option<u32>| value.filter(|value| *value > 0);
    let multiplier = positive(settings.limit_burst_multiplier).unwrap_or(5);
    let rates = [(settings.limit_rpm, 60), (settings.limit_rps, 1)].into_iter();
    let rates = rates.filter_map(|(count, seconds)| {
        let count = positive(count)?;
        let interval = Duration::from_secs(seconds) / count;
        Some(Rate { interval, burst: count.saturating_mul(multiplier) })
    });

    let exempt = settings.limit_allowlist.iter().chain(&settings.limit_whitelist).flatten();
    let limit = RateLimit {
        route: route.clone(),
        connections: positive(settings.limit_connections),
        rates: rates.collect(),
        exempt: exempt.copied().collect(),
    };
    (limit.connections.is_some() || !limit.rates.is_empty()).then_some(Check::Limit(limit))
}

fn basic<C: Clone + PartialEq>(
    settings: &Settings,
    lookup: &mut Lookup<'_, C>,
) -> Option<Result<BasicAuth, String>> {
    Some(lookup.secret(settings.auth_secret.as_ref()?).and_then(|(key, secret)| {
        let (users, place) = match settings.auth_secret_is_map {
            Some(true) => (&secret.user_map, ""),
            _ => (&secret.user_file, " in the key auth"),
        };
        let realm = settings.auth_realm.as_deref().unwrap_or_default();
        basic_auth(users, (&key, place), realm, lookup)
    }))
}

/// Basic authentication for the users at a place in a Secret.
pub(super) fn basic_auth<C: Clone + PartialEq>(
    users: &Arc<Users>,
    (key, place): (&Key, &str),
    realm: &str,
    lookup: &mut Lookup<'_, C>,
) -> Result<BasicAuth, String> {
    let formats = "bcrypt up to cost 12, APR1, MD5-crypt or SHA-1";
    let usable = users.0.values().filter(|hash| PasswordHash::parse(hash).is_some()).count();
    if usable == 0 {
        return Err(format!("Secret {key} has no password hash{place} ({formats})"));
    }
    if usable < users.0.len() {
        let count = users.0.len() - usable;
        lookup.warn(format!("{count} users in Secret {key} cannot log in: use {formats}"));
    }

    let realm = realm.replace('\\', "\\\\").replace('"', "\\\"");
    Ok(BasicAuth {
        namespace: lookup.metadata.namespace.as_str().into(),
        challenge: format!("Basic realm=\"{realm}\"").into(),
        users: users.clone(),
        keeps_header: false,
        user_header: None,
        exempt: None,
    })
}

fn external<C: Clone + PartialEq>(
    url: &AuthUrl,
    settings: &Settings,
    lookup: &mut Lookup<'_, C>,
) -> Result<Box<ExternalAuth>, String> {
    let path = normalised_path(&url.path).ok_or("its path is ambiguous")?.into();
    let backend = match url.host.as_deref() {
        None => WeightedBackend::default(),
        Some(name) if !name.contains('.') => lookup.service(name, &url.port.to_string())?,
        Some(host) => lookup.host(host, url.port)?,
    };

    let is_service = !backend.name.is_empty();
    let hostname = url.host.clone().unwrap_or_default();
    let tls = BackendTls { hostname, skips_verification: is_service, ..BackendTls::default() };

    let response_headers = settings.auth_response_headers.clone().unwrap_or_default();
    if let Some(name) = response_headers.iter().find(|name| is_framing(name)) {
        return Err(format!("auth-response-headers cannot name {name}"));
    }
    let method = settings.auth_method.as_deref().unwrap_or("GET").to_ascii_uppercase();
    if method == "CONNECT" {
        return Err("auth-method cannot be CONNECT".into());
    }

    Ok(Box::new(ExternalAuth {
        url: AuthUrl { path, ..url.clone() },
        namespace: lookup.metadata.namespace.as_str().into(),
        is_service,
        backend,
        tls: url.is_https.then(|| Arc::new(tls)),
        method: method.into(),
        sign_in: settings.auth_signin.as_deref().map(|url| sign_in(url, settings)).transpose()?,
        response_headers,
        exempt: None,
        alternative: None,
    }))
}

/// The sign-in URL with a parameter for the original URL, unless it has one.
fn sign_in(url: &str, settings: &Settings) -> Result<Template, String> {
    let name = percent::encode(settings.auth_signin_redirect_param.as_deref().unwrap_or("rd"), "");
    let query = url.split_once('?').map(|(_, query)| query);
    let mut keys =
        query.into_iter().flat_map(|query| query.split('&')).map(|it| it.split('=').next());
    if keys.any(|key| key == Some(&name)) {
        return Template::parse(url);
    }
    let separator = if query.is_some() { '&' } else { '?' };
    Template::parse(&format!("{url}{separator}{name}=$scheme://$http_host$escaped_request_uri"))
}
