//! The class of every annotation in the documentation of ingress-nginx 1.15.

use knarr_ingress_annotations_core::{NGINX, Review, Settings};

const IMPLEMENTED: &str = "\
    affinity allowlist-source-range app-root auth-method auth-realm auth-response-headers \
    auth-secret auth-secret-type auth-signin auth-signin-redirect-param auth-tls-error-page \
    auth-tls-pass-certificate-to-upstream auth-tls-secret auth-tls-verify-client \
    auth-tls-verify-depth auth-type auth-url backend-protocol canary canary-by-cookie \
    canary-by-header canary-by-header-pattern canary-by-header-value canary-weight \
    canary-weight-total client-body-buffer-size cors-allow-credentials cors-allow-headers \
    cors-allow-methods cors-allow-origin cors-expose-headers cors-max-age custom-headers \
    denylist-source-range enable-access-log enable-cors force-ssl-redirect from-to-www-redirect \
    limit-allowlist limit-burst-multiplier limit-connections limit-rpm limit-rps limit-whitelist \
    permanent-redirect permanent-redirect-code proxy-body-size proxy-connect-timeout \
    proxy-cookie-domain proxy-cookie-path proxy-read-timeout proxy-redirect-from \
    proxy-redirect-to proxy-send-timeout proxy-ssl-name proxy-ssl-secret proxy-ssl-server-name \
    proxy-ssl-verify rewrite-target satisfy server-alias session-cookie-domain \
    session-cookie-expires session-cookie-max-age session-cookie-name session-cookie-path \
    session-cookie-samesite session-cookie-secure ssl-passthrough ssl-redirect temporal-redirect \
    temporal-redirect-code upstream-vhost use-regex whitelist-source-range x-forwarded-prefix";
/// These protect nothing.
const IGNORED: &str = "\
    affinity-canary-behavior affinity-mode auth-always-set-cookie auth-cache-duration \
    auth-cache-key auth-keepalive auth-keepalive-requests auth-keepalive-share-vars \
    auth-keepalive-timeout auth-request-redirect connection-proxy-header custom-http-errors \
    default-backend disable-proxy-intercept-errors enable-opentelemetry enable-rewrite-log \
    fastcgi-index fastcgi-params-configmap http2-push-preload limit-rate limit-rate-after \
    load-balance mirror-host mirror-request-body mirror-target modsecurity-transaction-id \
    opentelemetry-operation-name opentelemetry-trust-incoming-span preserve-trailing-slash \
    proxy-buffer-size proxy-buffering proxy-buffers-number proxy-busy-buffers-size \
    proxy-http-version proxy-max-temp-file-size proxy-next-upstream proxy-next-upstream-timeout \
    proxy-next-upstream-tries proxy-request-buffering proxy-ssl-ciphers proxy-ssl-protocols \
    proxy-ssl-verify-depth relative-redirects service-upstream session-cookie-change-on-failure \
    session-cookie-conditional-samesite-none ssl-ciphers ssl-prefer-server-ciphers \
    stream-snippet upstream-hash-by upstream-hash-by-subset upstream-hash-by-subset-size \
    use-port-in-redirects";
/// These may restrict access.
const REFUSED: &str = "\
    auth-proxy-set-headers auth-snippet auth-tls-match-cn configuration-snippet \
    enable-global-auth enable-modsecurity enable-owasp-core-rules modsecurity-snippet \
    server-snippet";

fn review(name: &str, value: &str) -> Review {
    Review::new([(&*format!("{NGINX}{name}"), value)])
}

#[test]
fn every_documented_annotation_is_implemented_ignored_or_refused() {
    for name in IMPLEMENTED.split(' ') {
        let is_source_list = !review(name, "10.0.0.1").sources.is_open();
        assert!(Settings::NAMES.contains(&name) || is_source_list, "{name}");
    }
    for name in IGNORED.split(' ') {
        assert!(review(name, "true").warning().is_some_and(|it| it.contains("ignores")), "{name}");
    }
    for name in REFUSED.split(' ') {
        assert!(review(name, "true").is_refused(), "{name}");
    }
}

#[test]
fn only_a_protection_refuses_an_ingress() {
    let protections = "auth-method auth-response-headers auth-secret auth-secret-type \
        auth-tls-secret auth-tls-verify-client auth-type auth-url canary force-ssl-redirect \
        limit-connections limit-rpm limit-rps permanent-redirect proxy-ssl-secret proxy-ssl-verify \
        ssl-passthrough ssl-redirect temporal-redirect allowlist-source-range \
        denylist-source-range whitelist-source-range";
    for name in IMPLEMENTED.split(' ').chain(IGNORED.split(' ')) {
        let can_refuse =
            ["", "true", "; \u{1}"].iter().any(|value| review(name, value).is_refused());
        assert_eq!(can_refuse, protections.split(' ').any(|it| it == name), "{name}");
    }
}
