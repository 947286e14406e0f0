//! The message for an Ingress or a route whose host another namespace has.

use alloc::format;
use alloc::string::String;

use knarr_ingress_annotations_core::RESTRICTED_AUTHOR;

use crate::router::Router;
use crate::shared_hosts::{SHARED_HOSTS, SharedHosts};

/// Does not name the owner, which may be another tenant.
pub(crate) fn foreign_host<C>(
    host: &str,
    namespace: &str,
    router: &Router<C>,
    shared: &SharedHosts,
) -> String {
    let is_held = router.owners.get(host).is_some_and(|owner| owner.is_held);
    let wildcard = if host.starts_with('.') { "*" } else { "" };
    let host = format!("{wildcard}{host}");
    if is_held {
        return format!(
            "The host {host} is not served: it is held for a day for the namespace that released \
             it; to end that, an administrator removes this object's annotation {RESTRICTED_AUTHOR}"
        );
    }

    let message = format!(
        "The host {host} is not served: another namespace owns it; to share it, an administrator \
         adds {host}=OWNER,{namespace} to the annotation {SHARED_HOSTS} of namespace kube-system"
    );
    match &shared.malformed {
        Some((entry, reason)) => format!("{message}, whose entry {entry:?} is malformed: {reason}"),
        None => message,
    }
}
