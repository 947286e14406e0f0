//! Route filters: header modifiers, path rewrites, redirects and CORS.

use alloc::borrow::{Cow, ToOwned};
use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_gostd_core::percent;
use knarr_ingress_annotations_core::{Template, Variable};

/// Headers by name and value.
pub type Headers = Vec<(Box<str>, Box<str>)>;

/// A header modifier.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeaderEdit {
    /// Headers that replace any existing values.
    pub set: Headers,
    /// Headers appended to the existing ones.
    pub add: Headers,
    /// The names of headers to remove.
    pub remove: Vec<Box<str>>,
}

/// A path modifier.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathEdit {
    /// Replaces the whole path.
    Full(Box<str>),
    /// Replaces the matched prefix and keeps the rest.
    Prefix(Box<str>),
}

impl PathEdit {
    /// The rewritten path. `prefix` is the length of the matched prefix.
    pub fn apply(&self, path: &str, prefix: usize) -> String {
        let (new, rest) = match self {
            Self::Full(new) => return new.to_string(),
            Self::Prefix(new) => (new.trim_end_matches('/'), &path[prefix..]),
        };
        match (new, rest) {
            ("", "") => "/".to_owned(),
            _ => format!("{new}{rest}"),
        }
    }
}

/// A redirect filter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Redirect {
    pub(crate) scheme: Option<Box<str>>,
    pub(crate) hostname: Option<Box<str>>,
    pub(crate) path: Option<PathEdit>,
    pub(crate) port: Option<u16>,
    /// The complete redirect URL, which overrides the other fields.
    pub(crate) url: Option<Template>,
    /// The answer's status.
    pub code: u16,
}

/// The parts of the request's URL from which a redirect is built.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
    /// The request's method.
    pub method: &'a str,
    /// `http` or `https`.
    pub scheme: &'a str,
    /// The host, without a port.
    pub host: &'a str,
    /// The `Host` header.
    pub authority: &'a str,
    /// The listener's port.
    pub port: u16,
    /// The path.
    pub path: &'a str,
    /// The length of the matched path prefix.
    pub prefix: usize,
    /// The query, empty for none.
    pub query: &'a str,
}

impl<'a> Place<'a> {
    /// The value of a variable. Groups of a regular expression are empty.
    pub fn value(&self, variable: Variable) -> Cow<'a, str> {
        let mark = if self.query.is_empty() { "" } else { "?" };
        let uri = || format!("{}{mark}{}", self.path, self.query);
        match variable {
            Variable::Scheme => self.scheme.into(),
            Variable::Host => self.host.into(),
            Variable::Authority => self.authority.into(),
            Variable::RequestUri => uri().into(),
            Variable::EscapedRequestUri => percent::encode(&uri(), "").into(),
            Variable::Path => self.path.into(),
            Variable::Query => self.query.into(),
            Variable::QueryMark => mark.into(),
            Variable::Method => self.method.into(),
            Variable::Capture(_) => "".into(),
        }
    }

    /// A template with the values of this request.
    pub fn expand(&self, template: &Template) -> String {
        template.expand(|variable| self.value(variable))
    }
}

impl Redirect {
    /// The value of `Location`.
    pub fn location(&self, from: &Place<'_>) -> String {
        if let Some(url) = &self.url {
            return from.expand(url);
        }

        let scheme = self.scheme.as_deref().unwrap_or(from.scheme);
        let default_port = |scheme: &str| if scheme == "https" { 443 } else { 80 };
        let port = match (self.port, &self.scheme) {
            (Some(port), _) => port,
            (None, Some(scheme)) => default_port(scheme),
            (None, None) => from.port,
        };

        let host = self.hostname.as_deref().unwrap_or(from.host);
        let port_suffix =
            if port == default_port(scheme) { String::new() } else { format!(":{port}") };
        let path = match &self.path {
            Some(edit) => edit.apply(from.path, from.prefix),
            None => from.path.to_owned(),
        };
        let query = if from.query.is_empty() { String::new() } else { format!("?{}", from.query) };
        format!("{scheme}://{host}{port_suffix}{path}{query}")
    }
}

/// The CORS policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cors {
    pub(crate) origins: Vec<Box<str>>,
    pub(crate) credentials: bool,
    pub(crate) methods: Vec<Box<str>>,
    pub(crate) headers: Vec<Box<str>>,
    pub(crate) exposed: Vec<Box<str>>,
    pub(crate) max_age: i64,
    /// Whether wildcards are ingress-nginx's: `*` is answered as such, so that browsers send no
    /// credentials, and `*.example` matches one label.
    pub(crate) has_narrow_wildcards: bool,
}

/// A CORS preflight request.
#[derive(Clone, Copy, Debug)]
pub struct Preflight<'a> {
    /// `Access-Control-Request-Method`.
    pub method: Option<&'a str>,
    /// `Access-Control-Request-Headers`.
    pub headers: Option<&'a str>,
}

impl Cors {
    /// The CORS response headers for `origin`; empty if it is not allowed.
    pub fn answer(&self, origin: &str) -> Vec<(&'static str, String)> {
        if !self.allows(origin) {
            return Vec::new();
        }
        self.origin(origin)
    }

    /// The headers of the answer to a preflight.
    pub fn preflight(&self, origin: &str, request: Preflight<'_>) -> Vec<(&'static str, String)> {
        if !self.allows(origin) {
            return Vec::new();
        }

        let mut headers = self.origin(origin);
        for (name, allowed, requested) in [
            ("access-control-allow-methods", &self.methods, request.method),
            ("access-control-allow-headers", &self.headers, request.headers),
        ] {
            let list = requested.and_then(|requested| self.list(allowed, Some(requested)));
            headers.extend(list.map(|list| (name, list)));
        }
        headers.push(("access-control-max-age", self.max_age.to_string()));
        headers
    }

    fn allows(&self, origin: &str) -> bool {
        let labels = |text: &str| text.matches('.').count();
        self.origins.iter().any(|allowed| {
            let is_too_deep = allowed.contains("*.") && labels(allowed) != labels(origin);
            matches_origin(allowed, origin) && !(self.has_narrow_wildcards && is_too_deep)
        })
    }

    fn origin(&self, origin: &str) -> Vec<(&'static str, String)> {
        let is_any = self.has_narrow_wildcards && self.origins.iter().any(|one| **one == *"*");
        let origin = if is_any { "*" } else { origin };
        let mut headers = Vec::from([("access-control-allow-origin", origin.to_owned())]);
        if self.credentials {
            headers.push(("access-control-allow-credentials", "true".to_owned()));
        }
        let exposed = self.list(&self.exposed, None);
        headers.extend(exposed.map(|list| ("access-control-expose-headers", list)));
        headers
    }

    /// A list as a header value. With credentials `*` is no wildcard, so the requested value is
    /// echoed instead.
    fn list(&self, allowed: &[Box<str>], requested: Option<&str>) -> Option<String> {
        let is_any = allowed.iter().any(|it| **it == *"*");
        match (is_any && self.credentials, requested) {
            (true, requested) => requested.map(ToOwned::to_owned),
            (false, _) => (!allowed.is_empty()).then(|| allowed.join(", ")),
        }
    }
}

/// Whether an origin (`https://a.example:8443`) matches an allowed one. A leading `*` in the host
/// matches any prefix.
fn matches_origin(allowed: &str, origin: &str) -> bool {
    if allowed == "*" || allowed == origin {
        return true;
    }
    let (Some((scheme, host)), Some((origin_scheme, origin_host))) =
        (allowed.split_once("://"), origin.split_once("://"))
    else {
        return false;
    };

    let default_port = if scheme == "https" { ":443" } else { ":80" };
    let host = host.trim_end_matches(default_port);
    let origin_host = origin_host.trim_end_matches(default_port);
    let host_matches = match host.strip_prefix('*') {
        Some(suffix) => origin_host.ends_with(suffix) && origin_host.len() > suffix.len(),
        None => origin_host == host,
    };
    scheme == origin_scheme && host_matches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_rewrite_replaces_whole_path_segments() {
        for (path, prefix, new, expected) in [
            ("/foo/bar", "/foo", "/xyz", "/xyz/bar"),
            ("/foo/bar", "/foo", "/xyz/", "/xyz/bar"),
            ("/foo", "/foo", "/xyz", "/xyz"),
            ("/foo/", "/foo", "/xyz", "/xyz/"),
            ("/foo/bar", "/foo", "", "/bar"),
            ("/foo/", "/foo", "", "/"),
            ("/foo", "/foo", "", "/"),
            ("/foo/", "/foo", "/", "/"),
            ("/foo", "/foo", "/", "/"),
        ] {
            let edit = PathEdit::Prefix(new.into());
            assert_eq!(edit.apply(path, prefix.len()), expected, "{path} {prefix} {new}");
        }
    }

    #[test]
    fn redirect_omits_the_default_port() {
        let from = Place {
            method: "GET",
            scheme: "http",
            host: "a",
            authority: "a",
            port: 8080,
            path: "/b",
            prefix: 0,
            query: "c=d",
        };
        let location = |scheme: &str, port| {
            let scheme = Some(scheme).filter(|scheme| !scheme.is_empty()).map(Into::into);
            Redirect { scheme, port, ..Redirect::default() }.location(&from)
        };

        assert_eq!(location("", None), "http://a:8080/b?c=d");
        assert_eq!(location("", Some(80)), "http://a/b?c=d");
        assert_eq!(location("https", None), "https://a/b?c=d");
        assert_eq!(location("https", Some(8443)), "https://a:8443/b?c=d");
    }

    #[test]
    fn cors_origins_match_by_scheme_host_and_port() {
        assert!(matches_origin("https://*.example", "https://a.b.example"));
        assert!(matches_origin("http://a.example", "http://a.example:80"));
        assert!(matches_origin("*", "null"));
        assert!(!matches_origin("https://*.example", "https://.example"));
        assert!(!matches_origin("https://a.example", "http://a.example"));
        assert!(!matches_origin("https://a.example", "https://a.example:8443"));
        assert!(!matches_origin("https://*.example", "https://evil.example.invalid"));
    }
}
