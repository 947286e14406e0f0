//! Finds the settings in ingress-nginx's ConfigMap that protect sites, or that limit HSTS. The
//! gateway implements none of them, and refuses an Ingress that relies on one to restrict access.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;

use crate::{NGINX, OLD_PREFIX};

/// The ConfigMap's name in ingress-nginx's manifests and Helm chart.
pub const CONFIG_MAP: &str = "ingress-nginx-controller";

/// The usual namespaces of that ConfigMap. One in a tenant's namespace must not stop other sites.
pub const CONFIG_MAP_NAMESPACES: [&str; 3] = ["ingress-nginx", "ingress", "kube-system"];

const FORWARDING_KEYS: &str = "use-forwarded-headers enable-real-ip";

/// The keys that restrict access, and the annotations that replace them for one Ingress.
const RESTRICTIONS: [(&str, &str); 5] = [
    ("global-auth-url", "auth-url enable-global-auth=false"),
    (
        "whitelist-source-range allowlist-source-range",
        "allowlist-source-range whitelist-source-range",
    ),
    ("denylist-source-range block-cidrs", "denylist-source-range"),
    ("force-ssl-redirect", "force-ssl-redirect"),
    (
        "enable-modsecurity enable-owasp-modsecurity-crs modsecurity-snippet block-user-agents \
         block-referers server-snippet location-snippet bind-address",
        "",
    ),
];

/// Keys, and the remedy if one is set.
const PROTECTIONS: [(&str, &str); 12] = [
    (
        "hsts hsts-include-subdomains hsts-max-age",
        "browsers will insist on HTTPS for a year, also for subdomains, unless each Ingress has \
         the annotation hsts: \"false\"",
    ),
    ("global-auth-url", "add the annotation auth-url to each Ingress"),
    (
        "whitelist-source-range allowlist-source-range",
        "add the annotation allowlist-source-range to each Ingress",
    ),
    (
        "denylist-source-range block-cidrs",
        "add the annotation denylist-source-range to each Ingress",
    ),
    ("force-ssl-redirect", "add the annotation force-ssl-redirect to each Ingress"),
    ("proxy-body-size", "add the annotation proxy-body-size to each Ingress"),
    ("add-headers", "add the annotation custom-headers to each Ingress"),
    (FORWARDING_KEYS, "set --trusted-proxies, or source lists and limits see the proxy's address"),
    ("use-proxy-protocol", "set --gateway-proxy-protocol to the addresses of the load balancer"),
    (
        "enable-modsecurity enable-owasp-modsecurity-crs modsecurity-snippet block-user-agents \
         block-referers limit-rate plugins",
        "filter requests in a proxy in front of the gateway",
    ),
    (
        "main-snippet http-snippet server-snippet location-snippet hide-headers proxy-set-headers",
        "check whether a site relies on it",
    ),
    (
        "bind-address ssl-protocols ssl-reject-handshake",
        "the gateway accepts TLS 1.2 and 1.3 for any name, on all addresses; check whether a site \
         relies on it",
    ),
];

/// A setting of the ConfigMap that the gateway ignores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnhonouredSetting {
    key: &'static str,
    remedy: &'static str,
}

impl UnhonouredSetting {
    /// The warning, with the remedy.
    pub fn message(&self) -> String {
        format!("knarr ignores {} in ingress-nginx's ConfigMap: {}", self.key, self.remedy)
    }

    /// Whether it restricts access, so that the gateway refuses the Ingresses that rely on it.
    pub fn restricts_access(&self) -> bool {
        self.replacements().is_some()
    }

    /// Why an Ingress is refused, given the values of its annotations by key.
    pub fn refusal<'a>(&self, annotation: impl Fn(&str) -> Option<&'a str>) -> Option<String> {
        let is_set = |replacement: &str| {
            let (name, required) = replacement.split_once('=').unwrap_or((replacement, ""));
            let value =
                [NGINX, OLD_PREFIX].iter().find_map(|it| annotation(&format!("{it}{name}")));
            let value = value.unwrap_or_default().trim();
            !value.is_empty() && (required.is_empty() || value == required)
        };

        let Self { key, remedy } = self;
        let is_replaced = self.replacements()?.split_whitespace().any(is_set);
        (!is_replaced).then(|| {
            format!(
                "it relies on {key} in ingress-nginx's ConfigMap, which knarr does not implement: \
                 {remedy}, and then remove that key"
            )
        })
    }

    fn replacements(&self) -> Option<&'static str> {
        let has_key = |keys: &str| keys.split(' ').any(|key| key == self.key);
        RESTRICTIONS.into_iter().find(|(keys, _)| has_key(keys)).map(|(_, it)| it)
    }

    /// Whether it weakens HSTS, so that ignoring it loses no protection.
    pub fn limits_hsts(&self) -> bool {
        self.key.starts_with("hsts")
    }

    /// Whether `--trusted-proxies` replaces it.
    pub fn needs_trusted_proxies(&self) -> bool {
        FORWARDING_KEYS.split(' ').any(|key| key == self.key)
    }
}

fn is_of_ingress_nginx(metadata: &Value) -> bool {
    let name = metadata["name"].as_str().unwrap_or_default();
    let label = metadata["labels"]["app.kubernetes.io/name"].as_str().unwrap_or_default();
    name.ends_with(CONFIG_MAP)
        || ["nginx-configuration", "nginx-load-balancer-microk8s-conf"].contains(&name)
        || label.ends_with("ingress-nginx")
}

/// The ignored settings of ingress-nginx's ConfigMap; none for any other ConfigMap.
pub fn unhonoured_settings(config_map: &Value) -> Vec<UnhonouredSetting> {
    if !is_of_ingress_nginx(&config_map["metadata"]) {
        return Vec::new();
    }

    let is_set = |key: &&str| {
        let value = config_map["data"][*key].as_str().unwrap_or_default().trim();
        is_unhonoured(key, value)
    };
    let settings = PROTECTIONS.into_iter().flat_map(|(keys, remedy)| {
        let keys = keys.split(' ').filter(is_set);
        keys.map(move |key| UnhonouredSetting { key, remedy })
    });
    settings.collect()
}

fn is_unhonoured(key: &str, value: &str) -> bool {
    const SECONDS_PER_YEAR: u64 = 31_536_000;

    let is_off = ["0", "false", "off"].contains(&value);
    match key {
        "hsts" | "hsts-include-subdomains" => is_off,
        "hsts-max-age" => value.parse().is_ok_and(|seconds: u64| seconds < SECONDS_PER_YEAR),
        "ssl-protocols" if value.contains("TLSv1.2") => false,
        _ => !is_off && !value.is_empty(),
    }
}
