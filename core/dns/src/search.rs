//! Autopath: server-side search path resolution, as in CoreDNS.
//!
//! A client with `ndots:5` first tries `example.com` as `example.com.<ns>.svc.cluster.local`, then
//! the rest of its search path, at one round trip each. A server that knows the search path can
//! walk it instead, and answer with a CNAME to the name that it found.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

/// The names that a client in `namespace` would try after `name`, in order; `None` if `name` is not
/// the start of its search path. `outer` holds the node's search domains. A name with an escaped
/// byte is left to the client, because [`crate::Query::new`] does not decode escapes.
pub fn search_path(
    name: &str,
    namespace: &str,
    domain: &str,
    outer: &[String],
) -> Option<Vec<String>> {
    let first = format!(".{namespace}.svc.{domain}");
    let wanted = name.strip_suffix(&first).filter(|it| !it.is_empty() && !it.contains('\\'))?;
    let inner = [format!("svc.{domain}"), domain.to_string()];
    let below = inner.iter().chain(outer).map(|domain| format!("{wanted}.{domain}"));
    Some(below.chain([wanted.to_string()]).collect())
}
