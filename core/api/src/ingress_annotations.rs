//! How the gateway handles annotations written for other ingress controllers.
//!
//! Source allow and deny lists are enforced. Any other annotation under a well-known controller's
//! domain may be what protects the backend, so the Ingress is refused unless [`table`] knows that
//! the annotation does not restrict access. The gateway, admission warnings, Events and
//! `knarr why` all use the same [`Review`].

mod table;

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use serde_json::Value;

use crate::Resource;
use crate::ip::{Cidr, Family};
use table::Meaning;

/// Ingresses.
pub const INGRESSES: Resource = Resource::new("networking.k8s.io/v1", "ingresses");
/// IngressClasses.
pub const INGRESS_CLASSES: Resource = Resource::new("networking.k8s.io/v1", "ingressclasses");
/// Lists the unimplemented annotations that an Ingress may be served without: their keys,
/// separated by commas, or `*`. It has no effect on source lists.
pub const IGNORE: &str = "network.knarr.io/ignore-annotations";
/// The predecessor of `spec.ingressClassName`; it takes precedence.
pub const CLASS: &str = "kubernetes.io/ingress.class";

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
    /// Whether it is a refused canary. Its paths belong to the primary Ingress.
    pub is_refused_canary: bool,
    /// Keys of unimplemented annotations that may restrict access.
    unsupported: Vec<String>,
    /// Keys of source lists that cannot be parsed.
    malformed: Vec<String>,
    /// Keys of unimplemented annotations that the Ingress is served without.
    ignored: Vec<String>,
}

impl Review {
    /// Reviews annotations, given as keys and values.
    pub fn new<'a>(annotations: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let annotations: Vec<_> = annotations.into_iter().collect();
        let overrides = annotations.iter().filter(|(key, _)| *key == IGNORE);
        let overrides: Vec<&str> =
            overrides.flat_map(|(_, list)| list.split(',')).map(str::trim).collect();
        let mut review = Self::default();
        for (key, value) in annotations {
            let Some(meaning) = table::meaning(key, value.trim()) else { continue };
            let is_overridden = || overrides.contains(&key) || overrides.contains(&"*");
            match meaning {
                Meaning::Allow | Meaning::Deny => match ranges(value) {
                    None => review.malformed.push(key.to_string()),
                    Some(list) if meaning == Meaning::Allow => review.sources.allow.push(list),
                    Some(list) => review.sources.deny.extend(list),
                },
                Meaning::Off => {}
                Meaning::Restricts | Meaning::Canary if !is_overridden() => {
                    review.is_refused_canary |= meaning == Meaning::Canary;
                    review.unsupported.push(key.to_string());
                }
                _ => review.ignored.push(key.to_string()),
            }
        }
        review
    }

    /// Reviews the annotations of an Ingress.
    pub fn of(ingress: &Value) -> Self {
        let all = ingress["metadata"]["annotations"].as_object().into_iter().flatten();
        Self::new(all.map(|(key, value)| (key.as_str(), value.as_str().unwrap_or_default())))
    }

    /// Whether the Ingress is not served.
    pub fn is_refused(&self) -> bool {
        !self.unsupported.is_empty() || !self.malformed.is_empty()
    }

    /// Why the Ingress is not served, with the remedy.
    pub fn refusal(&self) -> Option<String> {
        let malformed = self.malformed.iter().map(|key| {
            format!("{key} is not a comma-separated list of IP addresses and CIDRs: correct it")
        });
        let unsupported = (!self.unsupported.is_empty()).then(|| {
            format!(
                "knarr does not implement {}, which may restrict access: to serve the Ingress \
                 without that protection, list each key in the annotation {IGNORE}",
                self.unsupported.join(", ")
            )
        });
        let reasons: Vec<String> = malformed.chain(unsupported).collect();
        self.is_refused().then(|| reasons.join("; "))
    }

    /// Names the annotations that have no effect and do not cause a refusal.
    pub fn warning(&self) -> Option<String> {
        let keys = self.ignored.join(", ");
        (!keys.is_empty()).then(|| format!("knarr does not implement and ignores {keys}"))
    }
}

/// Why the gateway refuses an Ingress of its class. The caller checks the [`class`].
pub fn refusal(ingress: &Value) -> Option<String> {
    Review::of(ingress).refusal()
}

/// The name of an Ingress's class; empty if it has none.
pub fn class(ingress: &Value) -> &str {
    let annotation = ingress["metadata"]["annotations"][CLASS].as_str();
    annotation.or(ingress["spec"]["ingressClassName"].as_str()).unwrap_or_default()
}

/// Why the gateway skips an Ingress whose class has no IngressClass object.
pub fn missing_class(class: &str) -> String {
    match class {
        "" => "it has no class".to_string(),
        _ => format!("IngressClass {class:?} does not exist"),
    }
}

/// Parses addresses and CIDRs. An empty list or entry is an error, as in ingress-nginx.
fn ranges(list: &str) -> Option<Vec<Cidr>> {
    let single = |entry| {
        let address = crate::ip::parse(entry).ok()?;
        Cidr::new(address, Family::of(address).bits())
    };
    list.split(',').map(str::trim).map(|entry| entry.parse().ok().or(single(entry))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const AUTH: &str = "nginx.ingress.kubernetes.io/auth-url";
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
            ("nginx.ingress.kubernetes.io/force-ssl-redirect", "true", "refused"),
            ("nginx.ingress.kubernetes.io/ssl-redirect", "false", "served"),
            ("nginx.ingress.kubernetes.io/canary", "false", "served"),
            ("nginx.ingress.kubernetes.io/auth-tls-verify-client", "on", "refused"),
            ("nginx.ingress.kubernetes.io/proxy-read-timeout", "3600", "warned"),
            ("nginx.ingress.kubernetes.io/rewrite-target", "/", "warned"),
            ("nginx.ingress.kubernetes.io/session-cookie-name", "a", "warned"),
            ("ingress.kubernetes.io/auth-type", "basic", "refused"),
            ("traefik.ingress.kubernetes.io/router.middlewares", "a@file", "refused"),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "websecure", "refused"),
            ("traefik.ingress.kubernetes.io/router.entrypoints", "websecure, web", "warned"),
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
    fn the_override_covers_named_keys_and_never_a_source_list() {
        let snippet = ("nginx.org/server-snippets", "deny all;");
        assert_eq!(verdict(&[(AUTH, "x"), (IGNORE, AUTH)]), "warned");
        assert_eq!(verdict(&[(AUTH, "x"), snippet, (IGNORE, AUTH)]), "refused");
        assert_eq!(verdict(&[(AUTH, "x"), snippet, (IGNORE, "*")]), "warned");
        assert_eq!(verdict(&[(ALLOW, "office"), (IGNORE, "*")]), "refused");
        assert!(!Review::new([(ALLOW, "10.0.0.0/8"), (IGNORE, "*")]).sources.is_open());
    }

    #[test]
    fn a_malformed_source_list_is_refused() {
        for list in ["", "10.0.0.0/8,", "10.0.0.0/33", "10.0.0.0/8 10.1.0.0/16", "!10.0.0.1"] {
            assert_eq!(verdict(&[(ALLOW, list)]), "refused", "{list:?}");
            assert_eq!(verdict(&[("haproxy.org/deny-list", list)]), "refused", "{list:?}");
        }
    }

    #[test]
    fn a_client_has_to_be_allowed_and_not_denied() {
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
