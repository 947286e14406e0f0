//! Runs the checks of a request before it is forwarded.

use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode};
use knarr_gateway_core::{BasicAuth, Check};

use crate::limits::{self, Permit};
use crate::passwords;
use crate::proxy::{Proxy, ResponseBody, Verdict, answer};

/// The response to a request that fails a check.
pub(crate) type Rejection = Box<Response<ResponseBody>>;

pub(crate) fn reject(code: StatusCode, text: &'static str) -> Rejection {
    Box::new(answer(code, text))
}

/// The results of the checks that apply to the response.
#[derive(Default)]
pub(crate) struct Admission {
    /// Held until the response ends.
    pub(crate) permits: Vec<Permit>,
    /// The `Set-Cookie` headers of authentication services.
    pub(crate) cookies: Vec<HeaderValue>,
}

impl Admission {
    pub(crate) fn limit(&mut self, check: &Check, proxy: &Proxy) -> Result<(), Rejection> {
        let Check::Limit(limit) = check else { return Ok(()) };
        let exceeded = |_| reject(StatusCode::SERVICE_UNAVAILABLE, "rate limit exceeded\n");
        self.permits.extend(limits::admit(limit, proxy.client).map_err(exceeded)?);
        Ok(())
    }
}

impl Proxy {
    /// Runs the checks, and adds the headers with which they identify the client to the backend.
    pub(crate) async fn check(
        &self,
        verdict: &Verdict,
        head: &mut Parts,
    ) -> Result<Admission, Rejection> {
        let (mut admission, checks) = (Admission::default(), &verdict.decision.checks);
        for check in checks {
            match &**check {
                Check::Limit(_) => admission.limit(check, self)?,
                Check::Certificate(auth) => self.check_certificate(auth, verdict, head)?,
                Check::Basic(auth) => basic(auth, head).await?,
                Check::External(auth) => {
                    self.authenticate(auth, verdict, head, &mut admission).await?
                }
            }
        }
        // As in ingress-nginx, the backend does not get the password.
        if checks.iter().any(|check| matches!(**check, Check::Basic(_))) {
            head.headers.remove(AUTHORIZATION);
        }
        Ok(admission)
    }
}

async fn basic(auth: &BasicAuth, head: &Parts) -> Result<(), Rejection> {
    let busy = |_| reject(StatusCode::SERVICE_UNAVAILABLE, "too many password checks\n");
    if passwords::verify(auth, head.headers.get(AUTHORIZATION)).await.map_err(busy)? {
        return Ok(());
    }
    let mut rejection = reject(StatusCode::UNAUTHORIZED, "authentication required\n");
    let challenge = HeaderValue::from_bytes(auth.challenge.as_bytes());
    rejection.headers_mut().extend(challenge.ok().map(|value| (WWW_AUTHENTICATE, value)));
    Err(rejection)
}
