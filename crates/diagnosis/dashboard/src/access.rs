//! Session authentication: the first browser that presents the one-time secret gets the session.
//!
//! The session is not a cookie, because cookies are sent to every port of a host, and tenants'
//! Services answer on 127.0.0.1 too.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::HeaderMap;
use http::header::{AUTHORIZATION, HOST, ORIGIN};
use subtle::ConstantTimeEq as _;

pub(crate) struct Access {
    pub(crate) port: u16,
    pub(crate) secret: String,
    is_secret_used: AtomicBool,
    session: String,
}

fn random() -> io::Result<String> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(URL_SAFE_NO_PAD.encode(bytes))
}

fn has_token(headers: &HeaderMap, token: &str) -> bool {
    let given = headers.get(AUTHORIZATION).and_then(|it| it.as_bytes().strip_prefix(b"Bearer "));
    given.is_some_and(|given| given.ct_eq(token.as_bytes()).into())
}

impl Access {
    pub(crate) fn new(port: u16) -> io::Result<Self> {
        Ok(Self { port, secret: random()?, is_secret_used: false.into(), session: random()? })
    }

    /// Whether a request is addressed to the dashboard, and comes from no other site. The `Host`
    /// check defeats DNS rebinding.
    pub(crate) fn is_same_origin(&self, headers: &HeaderMap) -> bool {
        let host = headers.get(HOST).and_then(|it| it.to_str().ok()).unwrap_or_default();
        let (name, port) = host.split_once(':').unwrap_or((host, "80"));
        matches!(name, "127.0.0.1" | "localhost")
            && port == self.port.to_string()
            && headers.get(ORIGIN).is_none_or(|origin| *origin == format!("http://{host}"))
    }

    /// Exchanges the secret for the session, once.
    pub(crate) fn open_session(&self, headers: &HeaderMap) -> Option<&str> {
        let is_first = || !self.is_secret_used.swap(true, Ordering::SeqCst);
        (has_token(headers, &self.secret) && is_first()).then_some(&self.session)
    }

    pub(crate) fn has_session(&self, headers: &HeaderMap) -> bool {
        has_token(headers, &self.session)
    }
}
