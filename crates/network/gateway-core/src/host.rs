//! Hostname matching for listeners and routes.
//!
//! In this crate a hostname is a lower-case string: an exact name (`a.example`), a wildcard
//! (`.example`, written `*.example`), or empty to match every name.

use alloc::borrow::ToOwned;
use alloc::boxed::Box;
use alloc::string::String;

/// Normalizes a hostname: lower case, and a wildcard as a leading dot.
pub(crate) fn hostname(text: &str) -> Box<str> {
    let text = text.strip_prefix('*').unwrap_or(text);
    text.to_ascii_lowercase().into()
}

/// Whether `outer` matches every name that `inner` matches.
pub(crate) fn covers(outer: &str, inner: &str) -> bool {
    match outer.starts_with('.') {
        true => inner.len() >= outer.len() && inner.ends_with(outer),
        false => outer.is_empty() || outer == inner,
    }
}

/// The hostname that matches what both match, if any.
pub(crate) fn intersection(one: &str, other: &str) -> Option<Box<str>> {
    if covers(one, other) {
        return Some(other.into());
    }
    covers(other, one).then(|| one.into())
}

/// The host of a request (`Host`, `:authority`) without its port, in lower case; `None` when it
/// is already so.
pub fn normalised(authority: &str) -> Option<String> {
    let host = without_port(authority).trim_end_matches('.');
    let changed = host.len() != authority.len() || host.bytes().any(|b| b.is_ascii_uppercase());
    changed.then(|| host.to_owned().to_ascii_lowercase())
}

/// The host of an authority.
pub fn without_port(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => host,
        _ => authority,
    }
}

/// The hostnames that match a name, the most specific first.
pub(crate) fn candidates(host: &str) -> impl Iterator<Item = &str> {
    let dots = host.bytes().enumerate().filter(|(at, byte)| *byte == b'.' && *at > 0);
    core::iter::once(host).chain(dots.map(|(at, _)| &host[at..])).chain([""])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_lowercased_without_port_or_trailing_dot() {
        assert_eq!(normalised("a.example"), None);
        assert_eq!(normalised("A.example:80").as_deref(), Some("a.example"));
        assert_eq!(normalised("a.example.").as_deref(), Some("a.example"));
        assert_eq!(normalised("[::1]:80").as_deref(), Some("[::1]"));
        assert_eq!(normalised("[::1]"), None);
    }

    #[test]
    fn hostname_intersection_handles_wildcards() {
        let both = |one: &str, other: &str| intersection(&hostname(one), &hostname(other));
        assert_eq!(both("*.example", "a.example").as_deref(), Some("a.example"));
        assert_eq!(both("a.b.example", "*.example").as_deref(), Some("a.b.example"));
        assert_eq!(both("*.b.example", "*.example").as_deref(), Some(".b.example"));
        assert_eq!(both("", "*.example").as_deref(), Some(".example"));
        assert_eq!(both("*.example", "example"), None);
        assert_eq!(both("a.example", "b.example"), None);
    }
}
