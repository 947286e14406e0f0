//! Finds the annotations with which HAProxy's and Kong's controllers restrict access to a backend
//! Service. The gateway enforces none of them, so it refuses the Ingresses of such a Service.
//!
//! Other controllers ignore a Service's annotations, and charts often copy an Ingress's there.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_ingress_annotations_core::{IGNORE, Review};
use knarr_kube_proxy_core::Key;
use serde::Deserialize;

use crate::objects::Metadata;

const PREFIXES: [&str; 4] =
    ["haproxy.org/", "haproxy.com/", "haproxy-ingress.github.io/", "konghq.com/"];
/// These only describe the connection to the backend.
const HARMLESS: [&str; 12] = [
    "check",
    "check-http",
    "check-interval",
    "cookie-persistence",
    "forwarded-for",
    "host-header",
    "pod-maxconn",
    "protocol",
    "scale-server-slots",
    "server-proto",
    "server-ssl",
    "upstream-policy",
];

#[derive(Deserialize)]
pub(crate) struct RawService {
    metadata: Metadata,
}

/// The keys of a Service's annotations that may restrict access.
#[derive(Debug, PartialEq)]
pub(crate) struct ServiceRestrictions(Vec<String>);

impl ServiceRestrictions {
    pub(crate) fn new(service: RawService) -> Self {
        let mut annotations = service.metadata.annotations;
        annotations.retain(|key, value| {
            let name = PREFIXES.iter().find_map(|prefix| key.strip_prefix(prefix));
            name.is_some_and(|name| !HARMLESS.contains(&name))
                && Review::new([(key.as_str(), value.as_str())]).may_restrict
        });
        Self(annotations.into_keys().collect())
    }

    /// Why an Ingress that leads to the Service is refused.
    pub(crate) fn refusal(&self, service: &Key, ingress: &Metadata) -> Option<String> {
        let ignored = ingress.annotations.get(IGNORE).map_or("", String::as_str);
        let is_ignored = |key: &str| ignored.split(',').any(|it| [key, "*"].contains(&it.trim()));

        let key = self.0.iter().find(|key| !is_ignored(key))?;
        Some(format!(
            "knarr does not enforce {key} on the Service {service}, which may restrict access: \
             move it to the Ingress, or list it in the Ingress's annotation {IGNORE}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_of_the_backend_connection_restrict_nothing() {
        let service = r#"{"metadata": {"name": "a", "annotations": {"haproxy.org/check": "true",
            "konghq.com/protocol": "http", "konghq.com/plugins": "key-auth"}}}"#;
        let found = ServiceRestrictions::new(serde_json::from_str(service).unwrap());
        assert_eq!(found.0, ["konghq.com/plugins"]);
    }
}
