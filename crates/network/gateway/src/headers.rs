//! Header rewriting: hop-by-hop headers, forwarding headers and header filters.
//!
//! Invariant: the gateway sets the headers that identify the client, and never upgrades a
//! connection to another version of HTTP.

use std::net::IpAddr;

use http::header::{
    CONNECTION, CONTENT_LENGTH, COOKIE, EXPECT, HOST, HeaderMap, HeaderName, HeaderValue, TE,
    TRANSFER_ENCODING, UPGRADE,
};
use knarr_gateway_core::HeaderEdit;
use knarr_ingress_annotations_core::is_token;

use crate::trailers;

/// The hop-by-hop headers, in addition to those that `Connection` names.
static HOP_BY_HOP: [HeaderName; 9] = [
    CONNECTION,
    EXPECT,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
    HeaderName::from_static("proxy-authenticate"),
    HeaderName::from_static("proxy-authorization"),
    TE,
    TRANSFER_ENCODING,
    UPGRADE,
];
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
pub(crate) const FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
/// Other headers that backends trust to be from the proxy. CGI turns `Proxy` into `HTTP_PROXY`.
const PROXY_ONLY: [&str; 7] = [
    "forwarded",
    "proxy",
    "x-forwarded-prefix",
    "x-forwarded-protocol",
    "x-forwarded-scheme",
    "x-forwarded-server",
    "x-forwarded-ssl",
];
static IDENTITY: [HeaderName; 5] =
    [FORWARDED_FOR, FORWARDED_HOST, FORWARDED_PORT, FORWARDED_PROTO, REAL_IP];

/// The forwarding headers for an endpoint. They come from the connection or a trusted proxy, never
/// from the client's own headers.
#[derive(Clone)]
pub(crate) struct Forwarded {
    client: HeaderValue,
    /// The port that the client has connected to.
    pub(crate) port: u16,
    port_header: HeaderValue,
    scheme: &'static str,
}

impl Forwarded {
    pub(crate) fn new(client: IpAddr, port: u16, scheme: &'static str) -> Self {
        let client = HeaderValue::try_from(client.to_string());
        let client = client.expect("addresses are written in ASCII");
        Self { client, port, port_header: port.into(), scheme }
    }

    /// The values for a client of a trusted proxy, which has sent `X-Forwarded-Proto` as `proto`.
    pub(crate) fn behind_proxy(&self, client: IpAddr, proto: &str) -> Self {
        let last = proto.rsplit(',').next().unwrap_or_default().trim().to_ascii_lowercase();
        match &*last {
            "https" | "wss" if self.scheme != "https" => Self::new(client, 443, "https"),
            "http" | "ws" if self.scheme != "http" => Self::new(client, 80, "http"),
            _ => Self::new(client, self.port, self.scheme),
        }
    }

    /// `http` or `https`.
    pub(crate) fn scheme(&self) -> &'static str {
        self.scheme
    }

    /// Sets the forwarding headers, replacing any that the client sent.
    pub(crate) fn put(&self, headers: &mut HeaderMap, host: &HeaderValue) {
        remove_forwarding(headers);
        headers.insert(FORWARDED_FOR, self.client.clone());
        headers.insert(REAL_IP, self.client.clone());
        headers.insert(FORWARDED_PORT, self.port_header.clone());
        headers.insert(FORWARDED_PROTO, HeaderValue::from_static(self.scheme));
        headers.insert(FORWARDED_HOST, host.clone());
        headers.insert(HOST, host.clone());
        join_cookies(headers);
    }
}

/// Removes the fields that backends trust to be from the proxy.
pub(crate) fn remove_forwarding(fields: &mut HeaderMap) {
    remove_where(fields, |name| {
        let mut known = PROXY_ONLY.into_iter().chain(IDENTITY.iter().map(HeaderName::as_str));
        name.as_str().starts_with(['x', 'f', 'p']) && known.any(|other| is_alias(name, other))
    });
}

/// Removes the hop-by-hop headers, and returns the requested upgrade, if it is allowed.
pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) -> Option<HeaderValue> {
    // An HTTP/1.1 client names `TE` in `Connection` too.
    let accepts_trailers = trailers::are_accepted(headers);

    let mut wants_upgrade = false;
    if headers.get_all(CONNECTION).iter().any(|value| value != "keep-alive") {
        let values = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
        let names: Vec<HeaderName> = values
            .flat_map(|value| value.split(','))
            .filter_map(|name| name.trim().parse().ok())
            .collect();
        wants_upgrade = names.contains(&UPGRADE);
        // `Connection` must not remove `Host` or `Content-Length`.
        for name in names.iter().filter(|name| **name != HOST && **name != CONTENT_LENGTH) {
            if *name != UPGRADE {
                headers.remove(name);
            }
        }
    }

    let upgrade = headers.get(UPGRADE).cloned();
    remove_where(headers, |name| HOP_BY_HOP.contains(name));
    if accepts_trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    upgrade.filter(|protocol| wants_upgrade && protocol.to_str().is_ok_and(is_allowed_upgrade))
}

/// Whether `Upgrade` names one protocol that does not carry HTTP. After `h2c`, a client could send
/// requests that bypass the rules.
fn is_allowed_upgrade(protocol: &str) -> bool {
    let (name, version) = protocol.split_once('/').unwrap_or((protocol, "1"));
    let carries_http = ["h2", "http", "tls"].map(|it| name.to_ascii_lowercase().starts_with(it));
    is_token(name) && is_token(version) && !carries_http.contains(&true)
}

/// Removes matching headers in one pass, which is cheaper than looking up each usually absent name.
pub(crate) fn remove_where(headers: &mut HeaderMap, is_unwanted: impl Fn(&HeaderName) -> bool) {
    while let Some(name) = headers.keys().find(|name| is_unwanted(name)).cloned() {
        headers.remove(name);
    }
}

/// Whether CGI and WSGI servers would confuse two header names: they turn `-` into `_`, and PHP
/// also `.`.
fn is_alias(name: &HeaderName, other: &str) -> bool {
    let fold =
        |byte: u8| if matches!(byte, b'_' | b'.') { b'-' } else { byte.to_ascii_lowercase() };
    name.as_str().len() == other.len()
        && name.as_str().bytes().map(fold).eq(other.bytes().map(fold))
}

/// Replaces a header and its aliases with these values, which may be none.
pub(crate) fn replace(
    headers: &mut HeaderMap,
    name: &str,
    values: impl IntoIterator<Item = HeaderValue>,
) {
    remove_where(headers, |known| is_alias(known, name));
    let Ok(name) = HeaderName::try_from(name) else { return };
    for value in values {
        headers.append(&name, value);
    }
}

/// Joins `Cookie` headers: HTTP/2 may split them, but HTTP/1.1 allows only one.
fn join_cookies(headers: &mut HeaderMap) {
    let mut cookies = headers.get_all(COOKIE).iter();
    let (Some(first), Some(_)) = (cookies.next(), cookies.next()) else { return };

    let rest = headers.get_all(COOKIE).iter().skip(1);
    let joined = rest.fold(first.as_bytes().to_vec(), |text, cookie| {
        [&text, cookie.as_bytes()].join(&b"; "[..])
    });
    if let Ok(joined) = HeaderValue::from_bytes(&joined) {
        headers.insert(COOKIE, joined);
    }
}

/// Like [`edit`], but also removes the aliases of the headers that are removed or set.
pub(crate) fn edit_request(headers: &mut HeaderMap, filter: &HeaderEdit) {
    for name in filter.remove.iter().chain(filter.set.iter().map(|(name, _)| name)) {
        remove_where(headers, |known| is_alias(known, name) && !is_protected(known));
    }
    edit(headers, filter);
}

/// Whether a header must stay when a filter names only an alias of it, such as `Content_Length`.
fn is_protected(name: &HeaderName) -> bool {
    name == CONTENT_LENGTH || IDENTITY.contains(name)
}

/// Applies a rule's header filter. Invalid headers are skipped.
pub(crate) fn edit(headers: &mut HeaderMap, edit: &HeaderEdit) {
    for name in &edit.remove {
        headers.remove(&**name);
    }
    let pair = |(name, value): &(Box<str>, Box<str>)| {
        Some((HeaderName::try_from(&**name).ok()?, HeaderValue::from_bytes(value.as_bytes()).ok()?))
    };
    for (name, value) in edit.set.iter().filter_map(pair) {
        headers.insert(name, value);
    }
    for (name, value) in edit.add.iter().filter_map(pair) {
        headers.append(name, value);
    }
}

/// Sets these headers, replacing existing values.
pub(crate) fn put_all(headers: &mut HeaderMap, pairs: Vec<(&'static str, String)>) {
    for (name, value) in pairs {
        if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
            headers.insert(name, value);
        }
    }
}
