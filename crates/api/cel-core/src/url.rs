//! URL parsing, compatible with Go's `net/url`.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_gostd_core::percent;

/// A URL in its parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Url {
    pub(crate) scheme: String,
    /// With the port.
    pub(crate) host: String,
    /// The path as written, with any missing percent-escapes added.
    pub(crate) path: String,
    query: String,
}

impl Url {
    /// Reads an absolute URL or an absolute path.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        Self::parse_request_uri(text)?;

        let (rest, fragment) = text.split_once('#').unwrap_or((text, ""));
        unescape(fragment).map_err(|why| format!("parse {text:?}: {why}"))?;
        Self::parse_request_uri(rest)
    }

    /// Go's `ParseRequestURI`, to which `#` is an ordinary character.
    pub(crate) fn parse_request_uri(text: &str) -> Result<Self, String> {
        parse_url(text).map_err(|why| format!("parse {text:?}: {why}"))
    }

    pub(crate) fn hostname(&self) -> &str {
        let host = match self.host.rfind(']') {
            Some(end) => return self.host[..end].trim_start_matches('['),
            None => self.host.split(':').next(),
        };
        host.unwrap_or_default()
    }

    pub(crate) fn port(&self) -> &str {
        let after = self.host.rfind(']').map_or(0, |end| end + 1);
        self.host[after..].rsplit_once(':').map_or("", |(_, port)| port)
    }

    /// The query parameters, in order.
    pub(crate) fn query(&self) -> Vec<(String, String)> {
        let pairs = self.query.split('&').filter(|pair| !pair.is_empty() && !pair.contains(';'));
        let unescaped = |text: &str| unescape(&text.replace('+', " ")).ok();
        pairs
            .filter_map(|pair| {
                let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
                Some((unescaped(key)?, unescaped(value)?))
            })
            .collect()
    }
}

fn parse_url(text: &str) -> Result<Url, String> {
    if text.bytes().any(|c| c < b' ' || c == 0x7f) {
        return Err("net/url: invalid control character in URL".into());
    }
    if text.is_empty() {
        return Err("empty url".into());
    }

    let (scheme, rest) = scheme(text)?;
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let mut url = Url { scheme: scheme.to_lowercase(), query: query.into(), ..Url::default() };

    // An opaque URL, such as `mailto:user`, has no host and no path.
    if !rest.starts_with('/') {
        return match scheme {
            "" => Err("invalid URI for request".into()),
            _ => Ok(url),
        };
    }

    let path = match rest.strip_prefix("//") {
        Some(rest) if !scheme.is_empty() => {
            let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            let (userinfo, host_and_port) = authority.rsplit_once('@').unwrap_or(("", authority));
            url.host = parse_host(host_and_port)?;
            check_userinfo(userinfo)?;
            path
        }
        _ => rest,
    };
    url.path = escaped_path(path)?;
    Ok(url)
}

fn scheme(text: &str) -> Result<(&str, &str), String> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || "+-.".contains(c);
    match text.find(|c| !is_part(c)) {
        Some(0) if text.starts_with(':') => Err("missing protocol scheme".into()),
        Some(end) if text[end..].starts_with(':') && text.as_bytes()[0].is_ascii_alphabetic() => {
            Ok((&text[..end], &text[end + 1..]))
        }
        _ => Ok(("", text)),
    }
}

fn check_userinfo(text: &str) -> Result<(), String> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || "-._:~!$&'()*+,;=%@".contains(c);
    if !text.chars().all(is_valid) {
        return Err("net/url: invalid userinfo".into());
    }
    unescape(text).map(drop)
}

fn parse_host(text: &str) -> Result<String, String> {
    let port = match text.strip_prefix('[') {
        Some(rest) => rest.split_once(']').ok_or("missing ']' in host")?.1,
        None => text.find(':').map_or("", |offset| &text[offset..]),
    };
    let is_port =
        port.is_empty() || port.starts_with(':') && port[1..].bytes().all(|c| c.is_ascii_digit());
    if !is_port {
        return Err(format!("invalid port {port:?} after host"));
    }

    match text.find([' ', '#', '<', '>', '"', '\\', '^', '`', '{', '|', '}']) {
        Some(offset) => Err(format!("invalid character {:?} in host name", &text[offset..=offset])),
        None => unescape(text),
    }
}

fn escaped_path(text: &str) -> Result<String, String> {
    const ALLOWED: &str = "$&+,/:;=@";
    let plain = unescape(text)?;
    let is_valid =
        |c: u8| percent::is_unreserved(c) || ALLOWED.bytes().chain(*b"!'()*[]%").any(|it| it == c);
    Ok(if text.bytes().all(is_valid) { text.into() } else { percent::encode(&plain, ALLOWED) })
}

fn unescape(text: &str) -> Result<String, String> {
    let mut escapes = text.match_indices('%').map(|(at, _)| &text[at..]);
    if let Some(escape) = escapes.find(|escape| percent::leading_byte(&escape[1..]).is_none()) {
        let wrong: String = escape.chars().take(3).collect();
        return Err(format!("invalid URL escape {wrong:?}"));
    }
    Ok(percent::decode(text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fragment_and_userinfo_are_validated_as_in_go() {
        for text in ["http://#%blah$#@", "http://a#b", "http://a/#%zz", "http://a b@c", "x://%@c"] {
            assert!(Url::parse_request_uri(text).is_err(), "{text}");
        }

        assert!(Url::parse_request_uri("http://a/?q#%zz").is_ok());
        assert!(Url::parse("http://a/?q#%zz").is_err());
        assert_eq!(Url::parse("http://user:p%40ss@a/b#c").unwrap().path, "/b");
    }
}
