//! References in `Location` headers.

use alloc::format;
use alloc::string::String;

/// The URL that `reference` means on the page `base`. Dot segments are left to the server.
pub fn resolve(base: &str, reference: &str) -> String {
    let (scheme, rest) = base.split_once("://").unwrap_or_default();
    let rest = rest.split(['?', '#']).next().unwrap_or_default();
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));

    if reference.starts_with("http://") || reference.starts_with("https://") {
        reference.into()
    } else if reference.starts_with("//") {
        format!("{scheme}:{reference}")
    } else if reference.starts_with('/') {
        format!("{scheme}://{authority}{reference}")
    } else if reference.starts_with('?') {
        format!("{scheme}://{authority}{path}{reference}")
    } else {
        let folder = path.rsplit_once('/').unwrap_or_default().0;
        format!("{scheme}://{authority}{folder}/{reference}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// From RFC 3986, section 5.4.1.
    #[test]
    fn url_references_resolve_as_in_rfc_3986() {
        for (reference, url) in [
            ("g", "http://a/b/c/g"),
            ("/g", "http://a/g"),
            ("//g", "http://g"),
            ("?y", "http://a/b/c/d;p?y"),
            ("g?y", "http://a/b/c/g?y"),
        ] {
            assert_eq!(resolve("http://a/b/c/d;p?q", reference), url);
        }
    }
}
