//! Parsers for the values of annotations. An error is a sentence about the value, without quoting
//! it.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::template::Template;
use knarr_api_core::ip::{Cidr, Family};

pub(super) type Parsed<T> = Result<T, String>;

/// A Secret or ConfigMap, written as `NAME` or `NAMESPACE/NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reference {
    /// `None` for the Ingress's namespace.
    pub namespace: Option<Box<str>>,
    /// The object's name.
    pub name: Box<str>,
}

/// The value of `rewrite-target`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RewriteTarget {
    /// Whether the target is a URL, to which the client is redirected.
    pub is_redirect: bool,
    /// The new path, or the URL without its query.
    pub path: Template,
    /// The start of the new query.
    pub query: Option<Template>,
    /// Whether the request's query is kept. A final `?` drops it.
    pub keeps_query: bool,
}

/// A value of the form `FROM TO`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replacement {
    /// The text to replace.
    pub from: Box<str>,
    /// Its replacement.
    pub to: Box<str>,
}

/// The value of `auth-url`. A request can influence only its query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthUrl {
    /// Whether the scheme is `https`.
    pub is_https: bool,
    /// The host in lower case; `None` for `$host`.
    pub host: Option<Box<str>>,
    /// The port, or the scheme's default.
    pub port: u16,
    /// The path.
    pub path: Box<str>,
    /// The query.
    pub query: Option<Template>,
}

fn require<T>(is_valid: bool, value: T, expected: &str) -> Parsed<T> {
    is_valid.then_some(value).ok_or_else(|| format!("it must be {expected}"))
}

/// The value of the choice that `text` names, in any case.
pub(super) fn choice<T: Copy>(text: &str, choices: &[(&str, T)]) -> Parsed<T> {
    let found = choices.iter().find(|(name, _)| name.eq_ignore_ascii_case(text));
    let names = || choices.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    found.map(|(_, value)| *value).ok_or_else(|| format!("it must be one of: {}", names()))
}

pub(super) fn boolean(text: &str) -> Parsed<bool> {
    let is_any = |words: [&str; 4]| words.iter().any(|word| word.eq_ignore_ascii_case(text));
    let is_true = is_any(["true", "t", "1", "on"]);
    require(is_true || is_any(["false", "f", "0", "off"]), is_true, "true or false")
}

pub(super) fn number(text: &str) -> Parsed<u32> {
    text.parse().map_err(|_| "it must be a whole number".into())
}

pub(super) fn seconds(text: &str) -> Parsed<Duration> {
    let seconds = number(text.strip_suffix('s').unwrap_or(text)).unwrap_or(0);
    require(seconds > 0, Duration::from_secs(seconds.into()), "a positive number of seconds")
}

/// Bytes, with an optional suffix `k`, `m` or `g`.
pub(super) fn size(text: &str) -> Parsed<u64> {
    let units = [(['k', 'K'], 10), (['m', 'M'], 20), (['g', 'G'], 30)];
    let scaled = units.iter().find_map(|(unit, shift)| Some((text.strip_suffix(*unit)?, *shift)));
    let (digits, shift) = scaled.unwrap_or((text, 0));
    let bytes = digits.parse::<u64>().ok().and_then(|count| count.checked_mul(1 << shift));
    bytes.ok_or_else(|| "it must be a size such as 512k or 8m".into())
}

pub(super) fn redirect_code(text: &str) -> Parsed<u16> {
    let code = text.parse().unwrap_or(0);
    require((300..=308).contains(&code), code, "a status code from 300 to 308")
}

/// Whether a text is an HTTP token (RFC 9110, 5.6.2), such as a header name.
pub fn is_token(text: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    (1..=128).contains(&text.len()) && text.bytes().all(is_valid)
}

pub(super) fn token(text: &str) -> Parsed<Box<str>> {
    require(is_token(text), text.into(), "a name without spaces or separators")
}

fn list(text: &str, item: fn(&str) -> Parsed<Box<str>>) -> Parsed<Vec<Box<str>>> {
    text.split(',').map(str::trim).filter(|one| !one.is_empty()).map(item).collect()
}

pub(super) fn tokens(text: &str) -> Parsed<Vec<Box<str>>> {
    list(text, token).map_err(|_| "it must be a comma-separated list of names".into())
}

pub(super) fn origins(text: &str) -> Parsed<Vec<Box<str>>> {
    list(text, |origin| {
        let is_valid = ["*", "null"].contains(&origin)
            || origin.split_once("://").is_some_and(|(scheme, host)| {
                is_token(scheme) && authority(host.strip_prefix("*.").unwrap_or(host)).is_ok()
            });
        require(
            is_valid,
            origin.into(),
            "a comma-separated list of SCHEME://HOST[:PORT], null or *",
        )
    })
}

/// Text for a header value or a quoted string.
pub(super) fn line(text: &str) -> Parsed<Box<str>> {
    let is_valid = !text.contains(char::is_control);
    require(is_valid, text.into(), "one line without control characters")
}

pub(super) fn authority(text: &str) -> Parsed<Box<str>> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
    let is_valid = (1..=260).contains(&text.len()) && text.bytes().all(is_valid);
    require(is_valid, text.into(), "a hostname with an optional port")
}

/// Whether a text is an absolute path that is safe in a URL, a header and a cookie attribute.
pub fn is_plain_path(text: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~%@:+=".contains(&byte);
    text.starts_with('/') && text.len() <= 256 && text.bytes().all(is_valid)
}

pub(super) fn path(text: &str) -> Parsed<Box<str>> {
    require(is_plain_path(text), text.into(), "an absolute path without variables")
}

pub(super) fn path_template(text: &str) -> Parsed<Template> {
    Template::parse(require(text.starts_with(['/', '$']), text, "an absolute path")?)
}

/// At most 256 DNS names, each with an optional wildcard label.
pub(super) fn hostnames(text: &str) -> Parsed<Vec<Box<str>>> {
    let names = list(&text.replace(' ', ","), |name| {
        let is_label = |label: &str| {
            !label.is_empty() && label.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-')
        };
        let is_valid =
            name.len() <= 253 && name.strip_prefix("*.").unwrap_or(name).split('.').all(is_label);
        require(is_valid, name.into(), "a comma-separated list of hostnames")
    })?;
    require(names.len() <= 256, names, "at most 256 hostnames")
}

/// An argument of nginx's `proxy_redirect`; `None` if nothing is replaced.
pub(super) fn url_prefix(text: &str) -> Parsed<Option<Template>> {
    let is_valid = !text.is_empty() && !text.starts_with('~');
    let text = require(is_valid, text, "the start of a URL, and not a regular expression")?;
    (!["off", "default"].contains(&text)).then(|| Template::parse(text)).transpose()
}

/// The arguments of nginx's `proxy_cookie_path` or `proxy_cookie_domain`; `None` for `off`.
pub(super) fn replacement(text: &str) -> Parsed<Option<Replacement>> {
    let (from, to) = text.split_once(' ').unwrap_or_default();
    let [from, to] = [from, to].map(|it| Box::<str>::from(it.trim().trim_matches('"')));
    let is_plain = !text.starts_with('~') && !text.contains('$') && line(text).is_ok();
    let replacement = (is_plain && !to.is_empty()).then_some(Replacement { from, to });
    let expected = "FROM TO, without variables or a regular expression";
    require(replacement.is_some() || text == "off", replacement, expected)
}

pub(super) fn reference(text: &str) -> Parsed<Reference> {
    let (namespace, name) = text.split_once('/').map_or((None, text), |(a, b)| (Some(a), b));
    let is_valid = namespace.into_iter().chain([name]).all(|part| authority(part).is_ok());
    let reference = Reference { namespace: namespace.map(Into::into), name: name.into() };
    require(is_valid, reference, "NAME or NAMESPACE/NAME")
}

/// The target of a redirect.
pub(super) fn url(text: &str) -> Parsed<Template> {
    let starts = ["http://", "https://", "$scheme://", "/"];
    let is_valid = starts.iter().any(|start| text.starts_with(start));
    let url =
        Template::parse(require(is_valid, text, "an http or https URL, or an absolute path")?)?;
    require(!url.has_capture(), url, "a URL without $1 to $9")
}

/// The target of a redirect that is extended later, as text.
pub(super) fn url_text(text: &str) -> Parsed<Box<str>> {
    url(text).map(|_| text.into())
}

pub(super) fn app_root(text: &str) -> Parsed<Template> {
    let path = require(text.starts_with('/') && text != "/", text, "an absolute path below /")?;
    Template::parse(&format!("$scheme://$http_host{path}"))
}

pub(super) fn rewrite_target(text: &str) -> Parsed<RewriteTarget> {
    let is_redirect = ["http://", "https://", "$scheme://"].iter().any(|it| text.starts_with(it));
    let is_path = !text.is_empty() && !text.contains("://") && !text.contains('#');
    let text = require(is_path || is_redirect, text, "a path, or an http or https URL")?;
    let (keeps_query, text) = text.strip_suffix('?').map_or((true, text), |rest| (false, rest));
    let (path, query) = split_query(text)?;
    Ok(RewriteTarget { is_redirect, path: Template::parse(path)?, query, keeps_query })
}

fn split_query(text: &str) -> Parsed<(&str, Option<Template>)> {
    match text.split_once('?') {
        Some((path, query)) => Ok((path, Some(Template::parse(query)?))),
        None => Ok((text, None)),
    }
}

pub(super) fn auth_url(text: &str) -> Parsed<AuthUrl> {
    let expected = "it must be an http or https URL with variables only as $host or in its query";
    let invalid = || String::from(expected);

    let (scheme, rest) = text.split_once("://").ok_or_else(invalid)?;
    let is_https = choice(scheme, &[("http", false), ("https", true)]).map_err(|_| invalid())?;
    let (rest, query) = split_query(rest)?;
    let (host_and_port, path) = rest.find('/').map_or((rest, "/"), |slash| rest.split_at(slash));
    let (host, port) = host_and_port
        .split_once(':')
        .unwrap_or((host_and_port, if is_https { "443" } else { "80" }));

    let host = match host {
        "$host" | "$http_host" | "$best_http_host" => None,
        _ => Some(authority(host.trim_end_matches('.')).map_err(|_| invalid())?),
    };
    let port = port.parse().map_err(|_| invalid())?;
    if !is_plain_path(path) {
        return Err(invalid());
    }
    let host = host.map(|host| host.to_ascii_lowercase().into());
    Ok(AuthUrl { is_https, host, port, path: path.into(), query })
}

/// Addresses and CIDRs. An empty list or entry is an error, as in ingress-nginx.
///
/// # Errors
/// The reason why the list is invalid.
pub fn ranges(list: &str) -> Result<Vec<Cidr>, String> {
    let single = |entry| {
        let address = knarr_api_core::ip::parse(entry).ok()?;
        Cidr::new(address, Family::of(address).bits())
    };
    let entries = list.split(',').map(str::trim);
    let ranges: Option<_> = entries.map(|entry| entry.parse().ok().or(single(entry))).collect();
    ranges.ok_or_else(|| "it must be a comma-separated list of IP addresses and CIDRs".into())
}
