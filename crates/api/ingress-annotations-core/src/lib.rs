//! How the gateway handles annotations written for other ingress controllers.
//!
//! Source lists and the annotations in [`Settings`] and [`TraefikRouter`] are implemented. Any
//! other one under a well-known controller's domain may be what protects the backend, so the
//! Ingress is refused unless [`table`] knows that the annotation does not restrict access. The
//! gateway, admission warnings, Events and `knarr why` all use the same [`Review`].
#![no_std]

extern crate alloc;

pub mod acme;
mod config_map;
mod settings;
mod table;
mod template;
mod traefik;
mod values;

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::cmp::Reverse;
use core::net::IpAddr;

use knarr_json_core::Value;

pub use config_map::{CONFIG_MAP, CONFIG_MAP_NAMESPACES, UnhonouredSetting, unhonoured_settings};
use knarr_api_core::Resource;
use knarr_api_core::ip::{Cidr, Family};
pub use settings::{BackendProtocol, NGINX, Settings, VerifyClient};
use table::AccessEffect;
pub use template::{Template, Variable};
pub use traefik::{MAX_MIDDLEWARES, TRAEFIK, TraefikRouter};
pub use values::{AuthUrl, Reference, Replacement, RewriteTarget, is_plain_path, is_token, ranges};

/// Ingresses.
pub const INGRESSES: Resource = Resource::new("networking.k8s.io/v1", "ingresses");
/// IngressClasses.
pub const INGRESS_CLASSES: Resource = Resource::new("networking.k8s.io/v1", "ingressclasses");
/// Lists the annotations that an Ingress is served without: their keys, separated by commas, or `*`
/// for all that may restrict access. It has no effect on source lists.
pub const IGNORE: &str = "network.knarr.io/ignore-annotations";
/// The predecessor of `spec.ingressClassName`; it takes precedence.
pub const CLASS: &str = "kubernetes.io/ingress.class";
/// Is `true` on the default IngressClass.
pub const DEFAULT_CLASS: &str = "ingressclass.kubernetes.io/is-default-class";
/// Marks an IngressClass that the gateway serves because of `--ingress-classes`.
pub const SERVED_CLASS: &str = "network.knarr.io/served-class";
/// Marks an Ingress, a Gateway, a ListenerSet or a route that was written by a user who may not do
/// so in `kube-system`. Admission sets it, and the gateway gives such an object no held hostname.
pub const RESTRICTED_AUTHOR: &str = "network.knarr.io/restricted-author";
/// The annotation of the Service `kube-system/gateway` that is `true` while the gateway has a
/// default certificate.
pub const DEFAULT_CERTIFICATE: &str = "network.knarr.io/default-certificate";

/// The longest value, in bytes.
const MAX_VALUE: usize = 4 << 10;
/// The prefix that ingress-nginx had before [`NGINX`]. Charts still set both.
const OLD_PREFIX: &str = "ingress.kubernetes.io/";

/// The client addresses that an Ingress accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceFilter {
    /// A client has to be in each of these lists.
    allow: Vec<Vec<Cidr>>,
    deny: Vec<Cidr>,
}

impl SourceFilter {
    /// Whether a client is accepted. The deny list wins over allow lists, as in ingress-nginx.
    pub fn allows(&self, client: IpAddr) -> bool {
        let client = client.to_canonical();
        let has = |list: &Vec<Cidr>| list.iter().any(|range| range.contains(client));
        !has(&self.deny) && self.allow.iter().all(has)
    }

    /// Adds an allow list.
    pub fn allow_only(&mut self, list: Vec<Cidr>) {
        self.allow.push(list);
    }

    /// Adds the lists of another filter.
    pub fn extend(&mut self, other: &Self) {
        self.allow.extend_from_slice(&other.allow);
        self.deny.extend_from_slice(&other.deny);
    }

    /// Whether there is an allow list.
    pub fn has_allow_list(&self) -> bool {
        !self.allow.is_empty()
    }

    /// Whether every client is accepted.
    pub fn is_open(&self) -> bool {
        let covers = |list: &[Cidr], family| {
            list.iter().any(|range| range.family() == family && range.prefix() == 0)
        };
        self.deny.is_empty()
            && self.allow.iter().all(|list| Family::ALL.into_iter().all(|it| covers(list, it)))
    }
}

/// The effect of an Ingress's annotations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Review {
    /// The source lists.
    pub sources: SourceFilter,
    /// The implemented annotations of ingress-nginx.
    pub settings: Settings,
    /// The implemented annotations of Traefik.
    pub traefik: TraefikRouter,
    /// The keys of both.
    pub applied: Vec<String>,
    /// Whether it is a canary. Its paths belong to the primary Ingress.
    pub is_canary: bool,
    /// Whether any annotation may restrict access.
    pub may_restrict: bool,
    /// Keys of unimplemented annotations that may restrict access.
    unsupported: Vec<String>,
    /// Why annotations that restrict access are invalid, with the remedy.
    errors: Vec<String>,
    /// Keys of unimplemented annotations that the Ingress is served without.
    ignored: Vec<String>,
    /// Why implemented annotations have no effect.
    skipped: Vec<String>,
}

impl Review {
    /// Reviews annotations, given as keys and values.
    pub fn new<'a>(annotations: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let annotations: Vec<_> = annotations.into_iter().collect();
        let overrides = annotations.iter().filter(|(key, _)| *key == IGNORE);
        let overrides: BTreeSet<&str> =
            overrides.flat_map(|(_, list)| list.split(',')).map(str::trim).collect();

        let mut review = Self::default();
        for (key, value) in &annotations {
            if !is_superseded(key, &annotations) {
                review.add(key, value.trim(), &overrides);
            }
        }

        review.errors.extend(review.settings.conflicts().collect::<Vec<_>>());
        review.errors.extend(review.traefik.conflict());
        review.skipped.extend(review.settings.warning());
        review.skipped.extend(review.traefik.warning());
        review.may_restrict |= !review.errors.is_empty() || !review.sources.is_open();
        review
    }

    fn add(&mut self, key: &str, value: &str, overrides: &BTreeSet<&str>) {
        let Some(meaning) = table::meaning(key, value) else { return };
        let restricts = matches!(meaning, AccessEffect::Restricts | AccessEffect::Canary);
        let is_overridden = overrides.contains(key) || restricts && overrides.contains("*");
        self.may_restrict |= restricts;
        self.is_canary |= meaning == AccessEffect::Canary && !is_overridden;

        let traefik_name = key.strip_prefix(TRAEFIK);
        // As in Traefik, any TLS option turns TLS on.
        self.traefik.is_tls |=
            !is_overridden && traefik_name.is_some_and(|name| name.starts_with("router.tls."));

        let nginx_name = key.strip_prefix(NGINX).or(key.strip_prefix(OLD_PREFIX));
        let nginx_setting = nginx_name.filter(|name| Settings::NAMES.contains(name));
        let traefik_setting = traefik_name.filter(|name| TraefikRouter::NAMES.contains(name));
        let supported_setting = nginx_setting.or(traefik_setting);

        match (meaning, supported_setting) {
            (AccessEffect::Allow | AccessEffect::Deny, _) => {
                self.add_source_ranges(key, value, meaning)
            }
            (_, Some(_)) if is_overridden => {
                self.skipped.push(format!("knarr ignores {key} because of {IGNORE}"));
            }
            (_, Some(name)) => self.apply_setting(key, name, value, restricts),
            (AccessEffect::Off, None) => {}
            (_, None) if restricts && !is_overridden => self.unsupported.push(key.to_string()),
            (_, None) => self.ignored.push(key.to_string()),
        }
    }

    fn add_source_ranges(&mut self, key: &str, value: &str, effect: AccessEffect) {
        match values::ranges(value) {
            Ok(list) if effect == AccessEffect::Allow => self.sources.allow.push(list),
            Ok(list) => self.sources.deny.extend(list),
            Err(_) => self.errors.push(format!(
                "{key} is not a comma-separated list of IP addresses and CIDRs: correct it"
            )),
        }
    }

    /// An invalid value is an error if the setting `restricts` access, and is skipped otherwise.
    fn apply_setting(&mut self, key: &str, name: &str, value: &str, restricts: bool) {
        match self.set(name, value) {
            Ok(()) => self.applied.push(key.to_string()),
            Err(error) if restricts => self.errors.push(format!("{key} is invalid: {error}")),
            // The default allows every origin, so an invalid value must fail closed.
            Err(error) if name == "cors-allow-origin" => {
                self.settings.cors_allow_origin = Some(Vec::new());
                self.skipped.push(format!("{key} is invalid and allows no origin: {error}"));
            }
            Err(error) => self.skipped.push(format!("knarr ignores the invalid {key}: {error}")),
        }
    }

    fn set(&mut self, name: &str, value: &str) -> values::Parsed<()> {
        match TraefikRouter::NAMES.contains(&name) {
            _ if value.len() > MAX_VALUE => Err(format!("it is longer than {MAX_VALUE} bytes")),
            true => self.traefik.set(name, value),
            false => self.settings.set(name, value),
        }
    }

    /// Reviews the annotations of an Ingress.
    pub fn of(ingress: &Value) -> Self {
        let annotations = ingress["metadata"]["annotations"].as_object().into_iter().flatten();
        Self::new(
            annotations.map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default())),
        )
    }

    /// Whether the Ingress is not served.
    pub fn is_refused(&self) -> bool {
        !self.unsupported.is_empty() || !self.errors.is_empty()
    }

    /// Why the Ingress is not served, with the remedy.
    pub fn refusal(&self) -> Option<String> {
        let mut reasons: Vec<String> = self.errors.clone();
        if self.unsupported.iter().any(|key| key.contains("snippet")) {
            reasons
                .push("a snippet is nginx configuration, and knarr's gateway is not nginx".into());
        }
        if !self.unsupported.is_empty() {
            reasons.push(format!(
                "knarr does not implement {}, which may restrict access: to serve the Ingress \
                         without that protection, list each key in the annotation {IGNORE}",
                self.unsupported.join(", ")
            ));
        }

        self.is_refused().then(|| reasons.join("; "))
    }

    /// Names the annotations that have no effect and do not cause a refusal.
    pub fn warning(&self) -> Option<String> {
        let keys = self.ignored.join(", ");
        let ignored = format!("knarr does not implement and ignores {keys}");
        let ignored = (!keys.is_empty()).then_some(ignored);
        let warnings: Vec<String> =
            ignored.into_iter().chain(self.skipped.iter().cloned()).collect();
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }
}

/// Whether an implemented annotation has the old prefix, and is also set with the current one.
fn is_superseded(key: &str, annotations: &[(&str, &str)]) -> bool {
    let name = key.strip_prefix(OLD_PREFIX).filter(|name| Settings::NAMES.contains(name));
    name.is_some() && annotations.iter().any(|(other, _)| other.strip_prefix(NGINX) == name)
}

/// Why the gateway refuses an Ingress of its class. The caller checks the [`class`].
pub fn refusal(ingress: &Value) -> Option<String> {
    Review::of(ingress).refusal()
}

/// The name of an Ingress's class; empty if it has none.
pub fn class(ingress: &Value) -> &str {
    let annotation = ingress["metadata"]["annotations"][CLASS].as_str();
    let annotation = annotation.filter(|name| !name.is_empty());
    annotation.or(ingress["spec"]["ingressClassName"].as_str()).unwrap_or_default()
}

/// The name of an Ingress's class, or else of the default among `classes`; empty without either.
///
/// Admission sets the default only at creation, and an update can remove it again.
pub fn effective_class<'a>(
    ingress: &'a Value,
    classes: impl IntoIterator<Item = &'a Value>,
) -> &'a str {
    let named = class(ingress);
    if !named.is_empty() {
        return named;
    }

    let defaults = classes.into_iter().filter_map(|class| {
        let metadata = &class["metadata"];
        let created = metadata["creationTimestamp"].as_str().unwrap_or_default();
        let is_default = metadata["annotations"][DEFAULT_CLASS] == "true";
        is_default.then_some((metadata["name"].as_str()?, created))
    });
    newest_class(defaults).unwrap_or_default()
}

/// Chooses among default classes as admission does. Each is a name and a `creationTimestamp`.
pub fn newest_class<'a>(defaults: impl Iterator<Item = (&'a str, &'a str)>) -> Option<&'a str> {
    defaults.min_by_key(|(name, created)| (Reverse(*created), *name)).map(|(name, _)| name)
}

/// Why the gateway skips an Ingress whose class has no IngressClass object.
pub fn missing_class(class: &str) -> String {
    match class {
        "" => "it has no class, and no IngressClass is the default".to_string(),
        "nginx" | "traefik" => format!(
            "IngressClass {class:?} does not exist; to serve it, start the servers with \
             --ingress-classes {class}"
        ),
        _ => format!("IngressClass {class:?} does not exist"),
    }
}

/// Whether the gateway serves the Ingresses of an IngressClass.
pub fn is_served(class: &Value) -> bool {
    class["spec"]["controller"] == knarr_api_core::names::GATEWAY_CONTROLLER
        || class["metadata"]["annotations"][SERVED_CLASS].is_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    const AUTH: &str = "nginx.ingress.kubernetes.io/auth-snippet";
    const ALLOW: &str = "nginx.ingress.kubernetes.io/whitelist-source-range";

    fn verdict(annotations: &[(&str, &str)]) -> &'static str {
        let review = Review::new(annotations.iter().copied());
        match (review.refusal(), review.warning()) {
            (Some(_), _) => "refused",
            (None, Some(_)) => "warned",
            (None, None) => "served",
        }
    }

    #[test]
    fn annotations_of_known_controllers_fail_closed() {
        for (key, value, expected) in [
            (AUTH, "http://auth", "refused"),
            ("nginx.ingress.kubernetes.io/added-next-year", "false", "refused"),
            ("nginx.ingress.kubernetes.io/force-ssl-redirect", "yes", "refused"),
            ("nginx.ingress.kubernetes.io/auth-type", "basic", "refused"),
            ("nginx.ingress.kubernetes.io/auth-url", "http://a/$request_uri", "refused"),
            ("nginx.ingress.kubernetes.io/auth-url", "http://$http_x_auth/", "refused"),
            ("nginx.ingress.kubernetes.io/auth-url", "https://$host/a?b=$uri", "served"),
            ("nginx.ingress.kubernetes.io/limit-rps", "-1", "refused"),
            ("nginx.ingress.kubernetes.io/permanent-redirect", "https://a/$1", "refused"),
            ("nginx.ingress.kubernetes.io/ssl-redirect", "false", "served"),
            ("nginx.ingress.kubernetes.io/canary", "false", "served"),
            ("nginx.ingress.kubernetes.io/auth-tls-verify-client", "on", "refused"),
            ("nginx.ingress.kubernetes.io/proxy-read-timeout", "an hour", "warned"),
            ("nginx.ingress.kubernetes.io/rewrite-target", "/$http_secret", "warned"),
            ("nginx.ingress.kubernetes.io/session-cookie-name", "a; Domain=b", "warned"),
            ("ingress.kubernetes.io/auth-type", "basic", "refused"),
            ("traefik.ingress.kubernetes.io/router.middlewares", "a@file", "refused"),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "websecure", "served"),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "vpn", "refused"),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "", "served"),
            ("traefik.ingress.kubernetes.io/router.tls.options", "a-mtls@kubernetescrd", "refused"),
            ("traefik.ingress.kubernetes.io/router.tls.certresolver", "acme", "warned"),
            ("ingress.kubernetes.io/ssl-redirect", "true", "served"),
            ("nginx.ingress.kubernetes.io/configuration-snippet", " # none\n", "served"),
            ("nginx.ingress.kubernetes.io/limit-whitelist", "", "warned"),
            ("nginx.ingress.kubernetes.io/auth-signin", "https://a?rm=$request_method", "warned"),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "vpn, web", "warned"),
            ("traefik.frontend.auth.basic", "a:b", "refused"),
            ("alb.ingress.kubernetes.io/scheme", "internal", "refused"),
            ("configuration.konghq.com/plugins", "auth", "refused"),
            ("kubernetes.io/ingress.allow-http", "false", "refused"),
            ("cert-manager.io/cluster-issuer", "acme", "served"),
            ("notnginx.org/auth", "x", "served"),
            (CLASS, "knarr", "served"),
        ] {
            assert_eq!(verdict(&[(key, value)]), expected, "{key}: {value}");
        }
    }

    #[test]
    fn ignore_annotation_covers_named_keys_but_never_source_ranges() {
        let snippet = ("nginx.org/server-snippets", "deny all;");
        assert_eq!(verdict(&[(AUTH, "x"), (IGNORE, AUTH)]), "warned");
        assert_eq!(verdict(&[(AUTH, "x"), snippet, (IGNORE, AUTH)]), "refused");
        assert_eq!(verdict(&[(AUTH, "x"), snippet, (IGNORE, "*")]), "warned");
        assert_eq!(verdict(&[(ALLOW, "office"), (IGNORE, "*")]), "refused");
        assert!(!Review::new([(ALLOW, "10.0.0.0/8"), (IGNORE, "*")]).sources.is_open());
    }

    #[test]
    fn wildcard_override_still_ignores_previously_refused_annotations() {
        let [url, size] = ["auth-url", "proxy-body-size"].map(|name| format!("{NGINX}{name}"));
        let review = Review::new([(&*url, "http://auth"), (&*size, "1k"), (IGNORE, "*")]);
        assert_eq!((review.settings.auth_url, review.settings.proxy_body_size), (None, Some(1024)));
    }

    #[test]
    fn server_aliases_are_limited() {
        let review =
            |count| Review::new([(&*format!("{NGINX}server-alias"), &*"a,".repeat(count))]);
        assert!(review(256).warning().is_none() && review(257).warning().is_some());
    }

    #[test]
    fn current_prefix_wins_over_the_old_one() {
        let old = format!("{OLD_PREFIX}ssl-redirect");
        let new = format!("{NGINX}ssl-redirect");
        for both in [[(&*old, "true"), (&*new, "false")], [(&*new, "false"), (&*old, "true")]] {
            assert_eq!(Review::new(both).settings.ssl_redirect, Some(false));
        }
    }

    #[test]
    fn invalid_cors_origin_does_not_allow_all_origins() {
        let review = Review::new([(&*format!("{NGINX}cors-allow-origin"), "https://a.example/")]);
        assert_eq!(review.settings.cors_allow_origin, Some(Vec::new()));
    }

    #[test]
    fn malformed_source_range_is_refused() {
        for list in ["", "10.0.0.0/8,", "10.0.0.0/33", "10.0.0.0/8 10.1.0.0/16", "!10.0.0.1"] {
            assert_eq!(verdict(&[(ALLOW, list)]), "refused", "{list:?}");
            assert_eq!(verdict(&[("haproxy.org/deny-list", list)]), "refused", "{list:?}");
        }
    }

    #[test]
    fn client_must_match_the_allowlist_and_not_the_denylist() {
        let deny = ("nginx.ingress.kubernetes.io/denylist-source-range", "10.0.0.7");
        let sources = Review::new([(ALLOW, "10.0.0.1/8, 192.0.2.1"), deny]).sources;
        let allows = |client: &str| sources.allows(client.parse().expect("an address"));
        assert_eq!(["10.9.9.9", "192.0.2.1", "::ffff:10.0.0.1"].map(allows), [true; 3]);
        assert_eq!(["10.0.0.7", "192.0.2.2", "2001:db8::1"].map(allows), [false; 3]);
        // cert-manager's HTTP-01 solver.
        assert!(Review::new([(ALLOW, "0.0.0.0/0,::/0")]).sources.is_open());
        assert!(!Review::new([(ALLOW, "0.0.0.0/0")]).sources.is_open());
    }
}
