//! Annotations of well-known ingress controllers. An unlisted one is assumed to restrict access.
//!
//! This decides what happens if an annotation is unimplemented or invalid.

/// An annotation's effect on access to the backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AccessEffect {
    /// A source allow list.
    Allow,
    /// A source deny list.
    Deny,
    /// The Ingress only takes a share of another one's traffic.
    Canary,
    /// It may restrict access.
    Restricts,
    /// It does not restrict access.
    Harmless,
    /// It turns off a feature that the gateway does not have.
    Off,
}

/// The controllers' domains; subdomains count too. The first covers ingress-nginx, Traefik, the AWS
/// and Azure load balancers, and Caddy.
const DOMAINS: &str = "\
    ingress.kubernetes.io nginx.org nginx.com f5.com haproxy.org haproxy.com \
    haproxy-ingress.github.io router.openshift.io route.openshift.io konghq.com \
    projectcontour.io contour.heptio.com apisix.apache.org ingress.cilium.io traefik.io higress.io \
    zalando.org getambassador.io ingress.pomerium.io ingress.citrix.com networking.gke.io \
    tailscale.com k8s.ngrok.com bunkerweb.io ingress.appscode.com ingress.bluemix.net \
    ako.vmware.com";

/// Keys of controllers that have no domain of their own: Traefik 1, early Cilium, GKE.
const OTHER_KEYS: &str = "traefik.frontend.* io.cilium/* kubernetes.io/ingress.allow-http";

/// How the value of an annotation is interpreted.
#[derive(Clone, Copy)]
enum Rule {
    /// The value does not matter.
    Always(AccessEffect),
    /// Has this meaning unless the value disables it.
    Switch(AccessEffect),
    /// Restricts access unless the value is true.
    Permission,
    /// Restricts access unless it has only blank lines and comments.
    Snippet,
}
use Rule::{Always, Permission, Snippet, Switch};

/// Rules by the name after the domain, where `*` ends a prefix. Controllers copy each other's
/// names, so a row applies to all domains.
const NAMES: &[(Rule, &str)] = &[
    (
        Always(AccessEffect::Allow),
        "allowlist-source-range whitelist-source-range allow-list whitelist",
    ),
    (
        Always(AccessEffect::Deny),
        "denylist-source-range blocklist-source-range deny-list blacklist",
    ),
    (Switch(AccessEffect::Canary), "canary"),
    (
        Switch(AccessEffect::Restricts),
        "ssl-redirect force-ssl-redirect redirect-to-https ssl-passthrough router.tls \
         auth-tls-verify-client proxy-ssl-verify enable-global-auth enable-modsecurity \
         enable-owasp-core-rules",
    ),
    (Permission, "ingress.allow-http"),
    (Snippet, "auth-snippet configuration-snippet modsecurity-snippet server-snippet"),
    // Rewrites, and matching.
    (
        Always(AccessEffect::Harmless),
        "rewrite-target rewrites path-rewrite strip-path app-root use-regex upstream-vhost \
         preserve-host x-forwarded-prefix preserve-trailing-slash from-to-www-redirect \
         server-alias proxy-redirect-* proxy-cookie-* router.priority router.pathmatcher \
         router.rulesyntax use-port-in-redirects relative-redirects add-base-url base-url-scheme",
    ),
    // Timeouts, retries, and sizes.
    (
        Always(AccessEffect::Harmless),
        "proxy-connect-timeout proxy-read-timeout proxy-send-timeout connect-timeout read-timeout \
         write-timeout request-timeout response-timeout timeout-* proxy-next-upstream* retries \
         num-retries retry-on proxy-body-size client-max-body-size client-body-buffer-size \
         proxy-buffer* proxy-busy-buffers-size proxy-request-buffering proxy-max-temp-file-size \
         limit-rate limit-rate-after",
    ),
    // Connections to backends, and load balancing.
    (
        Always(AccessEffect::Harmless),
        "backend-protocol proxy-http-version proxy-ssl-name proxy-ssl-server-name \
         connection-proxy-header websocket-services websocket-routes service-upstream \
         load-balance lb-method upstream-hash-by* affinity affinity-* session-cookie-* \
         service.sticky.* service.passhostheader service.serversscheme service.nativelb \
         service.nodeportlb target-type healthcheck-* fastcgi-* secure-backends grpc-backend \
         upstream-max-fails upstream-fail-timeout",
    ),
    // TLS parameters, of which the gateway has only secure ones, and servers on other ports.
    (
        Always(AccessEffect::Harmless),
        "ssl-ciphers ssl-prefer-server-ciphers proxy-ssl-ciphers proxy-ssl-protocols \
         proxy-ssl-verify-depth router.tls.certresolver router.tls.domains.* stream-snippet",
    ),
    // Responses, and observability.
    (
        Always(AccessEffect::Harmless),
        "enable-cors cors-* custom-headers custom-http-errors default-backend http2-push-preload \
         mirror-* enable-access-log enable-rewrite-log enable-opentelemetry opentelemetry-* \
         enable-opentracing opentracing-* enable-influxdb influxdb-* router.observability.* \
         disable-proxy-intercept-errors hsts hsts-*",
    ),
    // Parameters of another annotation, which has its own row.
    (
        Always(AccessEffect::Harmless),
        "canary-* satisfy permanent-redirect-code temporal-redirect-code ssl-redirect-code \
         auth-cache-* auth-keepalive* auth-always-set-cookie auth-realm auth-request-redirect \
         auth-signin auth-signin-redirect-param auth-tls-error-page auth-tls-verify-depth \
         auth-tls-pass-certificate-to-upstream limit-allowlist limit-whitelist \
         limit-burst-multiplier modsecurity-transaction-id",
    ),
];

/// `None` for an annotation that is not a known controller's.
pub(super) fn meaning(key: &str, value: &str) -> Option<AccessEffect> {
    let (domain, name) = key.split_once('/').unwrap_or(("", key));
    let is_controller_domain = DOMAINS.split(' ').any(|parent| is_within_domain(domain, parent));
    if !is_controller_domain && !is_listed(OTHER_KEYS, key) {
        return None;
    }

    let value_is_one_of =
        |words: &[&str]| words.iter().any(|word| value.eq_ignore_ascii_case(word));
    let rule = NAMES.iter().find(|(_, names)| is_listed(names, name)).map(|(rule, _)| *rule);
    // An unknown annotation of a known controller is assumed to restrict access.
    Some(match rule {
        Some(Switch(_)) if value_is_one_of(&["false", "f", "0", "off"]) => AccessEffect::Off,
        Some(Always(meaning) | Switch(meaning)) => meaning,
        Some(Permission) if value_is_one_of(&["true"]) => AccessEffect::Off,
        Some(Snippet) if value.lines().all(is_blank) => AccessEffect::Off,
        _ => AccessEffect::Restricts,
    })
}

fn is_within_domain(domain: &str, parent: &str) -> bool {
    domain.strip_suffix(parent).is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
}

fn is_blank(line: &str) -> bool {
    line.trim_start().chars().next().is_none_or(|first| first == '#')
}

fn is_listed(patterns: &str, name: &str) -> bool {
    patterns.split(' ').any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == pattern,
    })
}
