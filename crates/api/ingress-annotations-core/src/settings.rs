//! The annotations of ingress-nginx that the gateway implements, as typed values.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::template::Template;
use super::values::{self, AuthUrl, Parsed, Reference, Replacement, RewriteTarget, choice};
use knarr_api_core::ip::Cidr;

/// The prefix of ingress-nginx's annotations.
pub const NGINX: &str = "nginx.ingress.kubernetes.io/";

/// Declares [`Settings`] with a field for each `"annotation" field: Type = parser;`.
macro_rules! settings {
    ($($name:literal $field:ident: $type:ty = $parse:expr;)*) => {
        /// The valid annotations of an Ingress.
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct Settings {
            $(#[doc = concat!("`", $name, "`")] pub $field: Option<$type>,)*
        }

        impl Settings {
            /// The names of the annotations, without [`NGINX`].
            pub const NAMES: &[&str] = &[$($name),*];

            /// Sets one of [`Self::NAMES`].
            pub(super) fn set(&mut self, name: &str, value: &str) -> Parsed<()> {
                match name {
                    $($name => self.$field = Some($parse(value)?),)*
                    _ => return Err("it is not implemented".into()),
                }
                Ok(())
            }
        }
    };
}

settings! {
    "affinity" affinity: () = |text| choice(text, &[("cookie", ())]);
    "app-root" app_root: Template = values::app_root;
    "auth-method" auth_method: Box<str> = values::token;
    "auth-realm" auth_realm: Box<str> = values::line;
    "auth-response-headers" auth_response_headers: Vec<Box<str>> = values::tokens;
    "auth-secret" auth_secret: Reference = values::reference;
    "auth-secret-type" auth_secret_is_map: bool =
        |text| choice(text, &[("auth-file", false), ("auth-map", true)]);
    "auth-signin" auth_signin: Box<str> = values::url_text;
    "auth-signin-redirect-param" auth_signin_redirect_param: Box<str> = values::token;
    "auth-tls-error-page" auth_tls_error_page: Template = values::url;
    "auth-tls-pass-certificate-to-upstream" auth_tls_pass_certificate: bool = values::boolean;
    "auth-tls-secret" auth_tls_secret: Reference = values::reference;
    "auth-tls-verify-client" auth_tls_verify_client: VerifyClient = verify_client;
    "auth-tls-verify-depth" auth_tls_verify_depth: u32 = values::number;
    "auth-type" auth_type: () = |text| choice(text, &[("basic", ())]);
    "auth-url" auth_url: AuthUrl = values::auth_url;
    "backend-protocol" backend_protocol: BackendProtocol = backend_protocol;
    "canary" canary: bool = values::boolean;
    "canary-by-cookie" canary_by_cookie: Box<str> = values::token;
    "canary-by-header" canary_by_header: Box<str> = values::token;
    "canary-by-header-pattern" canary_by_header_pattern: Box<str> = values::line;
    "canary-by-header-value" canary_by_header_value: Box<str> = values::line;
    "canary-weight" canary_weight: u32 = values::number;
    "canary-weight-total" canary_weight_total: u32 = values::number;
    "client-body-buffer-size" client_body_buffer_size: u64 = values::size;
    "cors-allow-credentials" cors_allow_credentials: bool = values::boolean;
    "cors-allow-headers" cors_allow_headers: Vec<Box<str>> = values::tokens;
    "cors-allow-methods" cors_allow_methods: Vec<Box<str>> = values::tokens;
    "cors-allow-origin" cors_allow_origin: Vec<Box<str>> = values::origins;
    "cors-expose-headers" cors_expose_headers: Vec<Box<str>> = values::tokens;
    "cors-max-age" cors_max_age: u32 = values::number;
    "custom-headers" custom_headers: Reference = values::reference;
    "enable-access-log" enable_access_log: bool = values::boolean;
    "enable-cors" enable_cors: bool = values::boolean;
    "force-ssl-redirect" force_ssl_redirect: bool = values::boolean;
    "from-to-www-redirect" from_to_www_redirect: bool = values::boolean;
    "hsts" hsts: bool = values::boolean;
    "limit-allowlist" limit_allowlist: Vec<Cidr> = values::ranges;
    "limit-burst-multiplier" limit_burst_multiplier: u32 = values::number;
    "limit-connections" limit_connections: u32 = values::number;
    "limit-rpm" limit_rpm: u32 = values::number;
    "limit-rps" limit_rps: u32 = values::number;
    "limit-whitelist" limit_whitelist: Vec<Cidr> = values::ranges;
    "permanent-redirect" permanent_redirect: Template = values::url;
    "permanent-redirect-code" permanent_redirect_code: u16 = values::redirect_code;
    "proxy-body-size" proxy_body_size: u64 = values::size;
    "proxy-connect-timeout" proxy_connect_timeout: Duration = values::seconds;
    "proxy-cookie-domain" proxy_cookie_domain: Option<Replacement> = values::replacement;
    "proxy-cookie-path" proxy_cookie_path: Option<Replacement> = values::replacement;
    "proxy-read-timeout" proxy_read_timeout: Duration = values::seconds;
    "proxy-redirect-from" proxy_redirect_from: Option<Template> = values::url_prefix;
    "proxy-redirect-to" proxy_redirect_to: Option<Template> = values::url_prefix;
    "proxy-send-timeout" proxy_send_timeout: Duration = values::seconds;
    "proxy-ssl-name" proxy_ssl_name: Box<str> = values::authority;
    "proxy-ssl-secret" proxy_ssl_secret: Reference = values::reference;
    "proxy-ssl-server-name" proxy_ssl_server_name: bool = values::boolean;
    "proxy-ssl-verify" proxy_ssl_verify: bool = values::boolean;
    "rewrite-target" rewrite_target: RewriteTarget = values::rewrite_target;
    "satisfy" satisfies_any: bool = |text| choice(text, &[("all", false), ("any", true)]);
    "server-alias" server_alias: Vec<Box<str>> = values::hostnames;
    "session-cookie-domain" session_cookie_domain: Box<str> = values::authority;
    "session-cookie-expires" session_cookie_expires: Duration = values::seconds;
    "session-cookie-max-age" session_cookie_max_age: Duration = values::seconds;
    "session-cookie-name" session_cookie_name: Box<str> = values::token;
    "session-cookie-path" session_cookie_path: Box<str> = values::path;
    "session-cookie-samesite" session_cookie_samesite: &'static str =
        |text| choice(text, &["None", "Lax", "Strict"].map(|name| (name, name)));
    "session-cookie-secure" session_cookie_secure: bool = values::boolean;
    "ssl-passthrough" ssl_passthrough: bool = values::boolean;
    "ssl-redirect" ssl_redirect: bool = values::boolean;
    "temporal-redirect" temporal_redirect: Template = values::url;
    "temporal-redirect-code" temporal_redirect_code: u16 = values::redirect_code;
    "upstream-vhost" upstream_vhost: Box<str> = values::authority;
    "use-regex" use_regex: bool = values::boolean;
    "x-forwarded-prefix" x_forwarded_prefix: Template = values::path_template;
}

/// The value of `auth-tls-verify-client`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerifyClient {
    /// A valid certificate is required.
    On,
    /// No certificate is requested.
    Off,
    /// A certificate must be valid if there is one.
    Optional,
    /// The backend gets the result of the validation.
    OptionalNoCa,
}

fn verify_client(text: &str) -> Parsed<VerifyClient> {
    use VerifyClient::{Off, On, Optional, OptionalNoCa};
    choice(
        text,
        &[("on", On), ("off", Off), ("optional", Optional), ("optional_no_ca", OptionalNoCa)],
    )
}

/// The value of `backend-protocol`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackendProtocol {
    /// Whether it uses TLS.
    pub is_tls: bool,
    /// Whether it uses HTTP/2.
    pub is_grpc: bool,
}

fn backend_protocol(text: &str) -> Parsed<BackendProtocol> {
    let protocols = ["HTTP", "HTTPS", "GRPC", "GRPCS"].map(|name| {
        (name, BackendProtocol { is_tls: name.ends_with('S'), is_grpc: name.starts_with('G') })
    });
    choice(text, &protocols)
}

impl Settings {
    /// Reports a sign-in page that no request leads to.
    pub(super) fn warning(&self) -> Option<String> {
        (self.auth_signin.is_some() && self.auth_url.is_none())
            .then(|| format!("{NGINX}auth-signin has no effect without auth-url"))
    }

    /// Finds combinations of annotations in which an access restriction could not take effect.
    pub(super) fn conflicts(&self) -> impl Iterator<Item = String> {
        let has_url = self.auth_url.is_some();
        let verifies_client = self.auth_tls_verify_client.is_some_and(|it| it != VerifyClient::Off);
        let verifies_backend = self.proxy_ssl_verify == Some(true);

        // Each row: an annotation, whether it is set, the one it needs, and whether that is set.
        let dependencies = [
            ("auth-type", self.auth_type.is_some(), "auth-secret", self.auth_secret.is_some()),
            ("auth-secret", self.auth_secret.is_some(), "auth-type", self.auth_type.is_some()),
            ("auth-response-headers", self.auth_response_headers.is_some(), "auth-url", has_url),
            (
                "auth-tls-verify-client",
                verifies_client,
                "auth-tls-secret",
                self.auth_tls_secret.is_some(),
            ),
            ("proxy-ssl-verify", verifies_backend, "proxy-ssl-name", self.proxy_ssl_name.is_some()),
            (
                "proxy-ssl-verify",
                verifies_backend,
                "proxy-ssl-secret",
                self.proxy_ssl_secret.is_some(),
            ),
        ];
        let missing = dependencies
            .into_iter()
            .filter(|(_, is_set, _, has_dependency)| *is_set && !has_dependency);
        let missing = missing
            .map(|(name, _, dependency, _)| format!("{NGINX}{name} needs {dependency}: add it"));

        let limits = [self.limit_connections, self.limit_rpm, self.limit_rps];
        let reads_requests = has_url
            || self.auth_type.is_some()
            || self.auth_tls_secret.is_some()
            || limits.iter().any(Option::is_some);
        let bypassed = (self.ssl_passthrough == Some(true) && reads_requests).then(|| {
            format!("{NGINX}ssl-passthrough would bypass authentication or rate limits: remove one")
        });

        missing.chain(bypassed)
    }
}
