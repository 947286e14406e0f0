//! Checks that a request must pass before it is forwarded: client certificates, rate limits and
//! authentication. The router finds them, and the data plane runs them.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;
use core::net::IpAddr;
use core::time::Duration;

use knarr_api_core::ip::Cidr;
use knarr_ingress_annotations_core::{AuthUrl, SourceFilter, Template, VerifyClient};

use crate::policies::BackendTls;
use crate::rule::{RouteName, WeightedBackend};

/// A value that `Debug` does not show.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Redacted<T>(pub T);

impl<T> fmt::Debug for Redacted<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("[redacted]")
    }
}

/// A check of a request.
#[derive(Debug, PartialEq)]
pub enum Check {
    /// Client certificate validation.
    Certificate(ClientAuth),
    /// Limits for each client address.
    Limit(RateLimit),
    /// HTTP basic authentication.
    Basic(BasicAuth),
    /// A request to an authentication service.
    External(Box<ExternalAuth>),
}

impl Check {
    /// Checks run in this order, so that limits also protect authentication.
    pub(crate) fn order(&self) -> u8 {
        match self {
            Self::Limit(_) => 0,
            Self::Certificate(_) => 1,
            Self::Basic(_) => 2,
            Self::External(_) => 3,
        }
    }

    /// Whether no request over plain HTTP can pass.
    pub(crate) fn requires_certificate(&self) -> bool {
        matches!(self, Self::Certificate(auth) if auth.mode == VerifyClient::On)
    }
}

/// Client certificate validation for each request, after a handshake that accepts any.
#[derive(Debug, PartialEq)]
pub struct ClientAuth {
    /// The CA bundle in PEM; empty if it cannot be read.
    pub authorities: Arc<str>,
    /// Which clients are served.
    pub mode: VerifyClient,
    /// The most intermediate certificates.
    pub depth: usize,
    /// Whether the backend gets the certificate.
    pub passes_certificate: bool,
    /// Where rejected clients are redirected.
    pub error_page: Option<Template>,
}

/// Limits for each client address, counted across all rules of a route.
#[derive(Debug, PartialEq)]
pub struct RateLimit {
    /// The route.
    pub route: Arc<RouteName>,
    /// The most concurrent requests.
    pub connections: Option<u32>,
    /// Request rates.
    pub rates: Vec<Rate>,
    pub(crate) exempt: Vec<Cidr>,
}

impl RateLimit {
    /// Whether the limits apply to a client.
    pub fn applies_to(&self, client: IpAddr) -> bool {
        !self.exempt.iter().any(|range| range.contains(client.to_canonical()))
    }
}

/// A leaky bucket, as nginx's `limit_req` with `nodelay`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Rate {
    pub(crate) interval: Duration,
    /// The requests that are admitted ahead of the rate.
    pub(crate) burst: u32,
}

impl Rate {
    /// Admits a request to a bucket that is empty at `empty_at`, and returns the new such time.
    pub fn admit(self, empty_at: Duration, now: Duration) -> Option<Duration> {
        let backlog = empty_at.saturating_sub(now);
        (backlog <= self.interval.saturating_mul(self.burst)).then(|| now + backlog + self.interval)
    }
}

/// Password hashes by user name.
pub type Users = Redacted<BTreeMap<Box<str>, Box<str>>>;

/// HTTP basic authentication.
#[derive(Debug, PartialEq)]
pub struct BasicAuth {
    /// The namespace, which is charged for hashing.
    pub namespace: Box<str>,
    /// The value of `WWW-Authenticate`.
    pub challenge: Box<str>,
    /// The users.
    pub users: Arc<Users>,
    /// Whether the backend gets the `Authorization` header.
    pub keeps_header: bool,
    /// The header in which the backend gets the user's name.
    pub user_header: Option<Box<str>>,
    /// The clients that need no password (`satisfy: any`).
    pub exempt: Option<Arc<SourceFilter>>,
}

/// The format of a password hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PasswordHash<'a> {
    /// bcrypt with a cost of at most 12.
    Bcrypt,
    /// MD5-crypt: the prefix, the salt and the digest.
    Md5(&'static str, &'a str, &'a str),
    /// A SHA-1 digest in base64.
    Sha1(&'a str),
    /// The password itself.
    Plain(&'a str),
}

impl<'a> PasswordHash<'a> {
    /// `None` for an unsupported or too expensive format.
    pub fn parse(hash: &'a str) -> Option<Self> {
        let md5 = ["$apr1$", "$1$"].into_iter().find_map(|prefix| {
            let (salt, digest) = hash.strip_prefix(prefix)?.split_once('$')?;
            (salt.len() <= 8).then_some(Self::Md5(prefix, salt, digest))
        });
        let bcrypt = ["$2a$", "$2b$", "$2y$"].into_iter().find_map(|prefix| {
            let cost: u8 = hash.strip_prefix(prefix)?.split_once('$')?.0.parse().ok()?;
            (cost <= 12).then_some(Self::Bcrypt)
        });
        let sha1 = hash.strip_prefix("{SHA}").map(Self::Sha1);
        md5.or(bcrypt).or(sha1).or(hash.strip_prefix("{PLAIN}").map(Self::Plain))
    }
}

/// Authentication by another service.
#[derive(Debug, PartialEq)]
pub struct ExternalAuth {
    /// The service's URL.
    pub url: AuthUrl,
    /// The namespace whose hosts may be reached through the routing table. Other namespaces are
    /// excluded: one could claim an external service's hostname and answer in its place.
    pub(crate) namespace: Box<str>,
    /// Whether the URL names a Service.
    pub is_service: bool,
    /// That Service, or the host outside the cluster.
    pub backend: WeightedBackend,
    /// The TLS settings for it.
    pub tls: Option<Arc<BackendTls>>,
    /// The method of the request to it.
    pub method: Box<str>,
    /// The redirect target after status 401.
    pub sign_in: Option<Template>,
    /// The headers of its response that the backend gets.
    pub response_headers: Vec<Box<str>>,
    /// The clients for which the service is not asked (`satisfy: any`).
    pub exempt: Option<Arc<SourceFilter>>,
    /// Passwords that are accepted in place of the service's consent (`satisfy: any`).
    pub alternative: Option<BasicAuth>,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// nginx's documentation of `limit_req`: `burst` requests beyond the rate are served at once.
    #[test]
    fn rate_limit_admits_the_burst_and_then_the_rate() {
        let rate = Rate { interval: Duration::from_secs(1), burst: 5 };
        let second = Duration::from_secs;
        let mut empty_at = Duration::ZERO;
        let mut admitted = |now| {
            let mut admit = || rate.admit(empty_at, second(now)).map(|next| empty_at = next);
            (0..20).filter(|_| admit().is_some()).count()
        };
        assert_eq!([admitted(10), admitted(11), admitted(13), admitted(100)], [6, 1, 2, 6]);
    }
}
