//! Git URLs in `resources`, `components` and the command's argument.

use alloc::format;
use alloc::string::String;
use core::time::Duration;

use knarr_gostd_core::{duration, percent};

use crate::go;

const SCHEMES: [&str; 4] = ["ssh://", "https://", "http://", "file://"];
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(27);

/// A directory in a git repository.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repository {
    /// The URL to fetch from.
    pub url: String,
    /// The directory, relative to the repository's root and lexically inside it.
    pub path: String,
    /// The branch, tag or commit; empty for `HEAD`.
    pub reference: String,
    /// Whether to check out submodules, recursively.
    pub submodules: bool,
    /// The time limit of each git command.
    pub timeout: Duration,
}

impl Repository {
    /// Parses `[SCHEME][USER@]HOST/REPOSITORY[//PATH][?ref=…]`; `None` if the text is no git URL.
    pub fn parse(text: &str) -> Option<Self> {
        let (address, query) = text.split_once('?').unwrap_or((text, ""));
        let (host, rest) = split_host(strip_prefix(address, "git::").unwrap_or(address))?;
        let (repository, path) = split_repository(rest, &host)?;
        let path = path.strip_prefix('/').unwrap_or(path);
        if repository.is_empty() || go::join(".", path).split('/').next() == Some("..") {
            return None;
        }

        let parameter = |name: &str| query_parameter(query, name);
        let is_false =
            |value: String| ["0", "f", "F", "false", "False", "FALSE"].contains(&&*value);

        Some(Self {
            url: host + repository,
            path: path.into(),
            reference: parameter("ref").or_else(|| parameter("version")).unwrap_or_default(),
            submodules: !parameter("submodules").is_some_and(is_false),
            timeout: parameter("timeout").and_then(|t| timeout(&t)).unwrap_or(DEFAULT_TIMEOUT),
        })
    }
}

/// The first value of a query parameter, unless it is empty.
fn query_parameter(query: &str, name: &str) -> Option<String> {
    let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    let (_, value) = pairs.find(|(key, _)| *key == name)?;
    (!value.is_empty()).then(|| percent::decode_query(value).into_owned())
}

fn timeout(text: &str) -> Option<Duration> {
    let timeout = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => Duration::from_nanos(duration::parse_nanos(text)?.try_into().ok()?),
    };
    (!timeout.is_zero()).then_some(timeout)
}

/// Like `str::strip_prefix`, but case-insensitive.
pub(crate) fn strip_prefix<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    let (start, rest) = text.split_at_checked(prefix.len())?;
    start.eq_ignore_ascii_case(prefix).then_some(rest)
}

/// Splits off the host, including the scheme, the user and the trailing separator.
fn split_host(address: &str) -> Option<(String, &str)> {
    let with_scheme = SCHEMES.into_iter().find_map(|s| Some((s, strip_prefix(address, s)?)));
    let (scheme, rest) = with_scheme.unwrap_or(("", address));
    if scheme == "file://" {
        return Some((scheme.into(), rest));
    }

    let user_end = match rest.split_once('@') {
        Some((name, _)) if is_user_name(name) => name.len() + 1,
        _ => 0,
    };
    let (user, rest) = rest.split_at(user_end);

    let is_github = strip_prefix(rest, "github.com").is_some_and(|r| r.starts_with(['/', ':']));
    if scheme.is_empty() && user.is_empty() && !is_github {
        return None;
    }

    let separator = if scheme.is_empty() { rest.find(['/', ':']) } else { rest.find('/') };
    let (host, rest) = rest.split_at(separator? + 1);
    let host = match is_github {
        true if scheme == "ssh://" || !user.is_empty() => format!("{user}github.com:"),
        true => "https://github.com/".into(),
        false => format!("{scheme}{user}{host}"),
    };
    Some((host, rest))
}

fn is_user_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
}

/// Splits the repository from the path: after `_git/NAME`, at `//`, after `.git`, or else after two
/// segments.
fn split_repository<'a>(text: &'a str, host: &str) -> Option<(&'a str, &'a str)> {
    let segment_end = |start: usize| text[start..].find('/').map_or(text.len(), |at| start + at);
    if let Some(at) = text.find("_git/") {
        Some(text.split_at(segment_end(at + "_git/".len())))
    } else if let Some(parts) = text.split_once("//") {
        Some(parts)
    } else if let Some(at) = text.find(".git") {
        Some(text.split_at(at + ".git".len()))
    } else if host == "file://" {
        Some((text, ""))
    } else {
        Some(text.split_at(segment_end(text.find('/')? + 1)))
    }
}
