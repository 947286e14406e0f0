//! Asks an authentication service whether a request may pass (`auth-url`).
//!
//! Invariant: the request reaches only a Service that the Ingress may use, a host of the Ingress's
//! own namespace as the client could reach it, or an address that the operator has allowed.

use std::sync::Arc;
use std::time::Duration;

use http::header::{CONTENT_LENGTH, HOST, SET_COOKIE, TRAILER, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use knarr_gateway_core::{Check, Decision, ExternalAuth, Place, Rule, Transport, normalised};
use tracing::debug;

use crate::body::RequestBody;
use crate::checks::{Admission, Rejection, reject};
use crate::headers::replace;
use crate::pool::Answer;
use crate::proxy::{Proxy, Refusal, Verdict, find_backend, redirect};
use crate::quotas::OVERLOADED;

const TIMEOUT: Duration = Duration::from_secs(60);
/// A response body is read up to this size, so that its connection can be reused.
const MAX_BODY: usize = 64 << 10;
const FAILED: &str = "the authentication service failed or cannot be reached\n";

impl Proxy {
    pub(crate) async fn authenticate(
        &self,
        auth: &ExternalAuth,
        verdict: &Verdict,
        head: &mut Parts,
        admission: &mut Admission,
    ) -> Result<(), Rejection> {
        let failed = |refusal: Refusal| subrequest_failure(refusal, verdict);

        let uri = head.uri.clone();
        let place = self.place(verdict, &uri);
        let request = subrequest(auth, head, &place).ok_or((StatusCode::BAD_REQUEST, FAILED));
        let request = request.map_err(failed)?;
        let target = self.auth_target(auth, verdict, &request).map_err(failed)?;
        for check in &target.decision.checks {
            admission.limit(check, self)?;
        }

        let response = tokio::time::timeout(TIMEOUT, self.send_subrequest(&target, request)).await;
        let response = response.unwrap_or(Err((StatusCode::GATEWAY_TIMEOUT, "timed out")));
        let response = response.map_err(failed)?;

        let values =
            |name: &str| response.headers.get_all(name).iter().cloned().collect::<Vec<_>>();
        let mut rejection = match (response.status, &auth.sign_in) {
            (status, _) if status.is_success() => {
                for name in &auth.response_headers {
                    replace(&mut head.headers, name, values(name));
                }
                admission.cookies.extend(values(SET_COOKIE.as_str()));
                return Ok(());
            }
            (StatusCode::UNAUTHORIZED, Some(url)) => Box::new(redirect(302, place.expand(url))),
            (StatusCode::UNAUTHORIZED, None) => {
                reject(response.status, "authentication required\n")
            }
            (StatusCode::FORBIDDEN, _) => reject(response.status, "access denied\n"),
            (status, _) => return Err(failed((status, "unexpected status"))),
        };

        for name in [SET_COOKIE, WWW_AUTHENTICATE] {
            replace(rejection.headers_mut(), name.as_str(), values(name.as_str()));
        }
        Err(rejection)
    }

    async fn send_subrequest(
        &self,
        target: &Verdict,
        request: Request<RequestBody>,
    ) -> Result<http::response::Parts, Refusal> {
        let response: Response<Answer> = self.forward(target, request).await?;
        let (head, body) = response.into_parts();
        let mut body = Limited::new(body, MAX_BODY);
        while let Some(Ok(_)) = body.frame().await {}
        Ok(head)
    }

    /// The destination of the authentication subrequest.
    fn auth_target(
        &self,
        auth: &ExternalAuth,
        original: &Verdict,
        request: &Request<RequestBody>,
    ) -> Result<Verdict, Refusal> {
        let router = self.current.load();
        let host = request.headers()[HOST].clone();
        let text = host.to_str().unwrap_or_default();
        let name = normalised(text).unwrap_or_else(|| text.to_owned());

        if !auth.is_service
            && let Some(port) = router.auth_port(auth, self.port, &name)
        {
            let target = self.decide(&router, port, host, request)?;
            let is_met = |check: &Arc<Check>| match **check {
                Check::Limit(_) => true,
                Check::Certificate(_) => original.decision.checks.contains(check),
                Check::Basic(_) | Check::External(_) => false,
            };
            if !target.decision.checks.iter().all(is_met) {
                return Err((StatusCode::FORBIDDEN, "it needs authentication"));
            }
            return Ok(target);
        }

        // The routing table does not serve this name: call the configured backend directly.
        let transport = Some(Arc::new(Transport { tls: auth.tls.clone(), ..Transport::default() }));
        let rule =
            Arc::new(Rule { backends: vec![auth.backend.clone()], transport, ..Rule::default() });
        let decision = Decision { rule, prefix: 0, checks: Vec::new(), backend: None };

        let backend = find_backend(&router, Some(&auth.backend));
        let method = request.method().clone();
        let (_, turn) = self.pool.next_sample();
        Ok(Verdict { host, method, decision, turn, chosen: Some(0), backend })
    }
}

/// The response when the subrequest fails. The client learns the cause only if it is overload.
fn subrequest_failure((code, reason): Refusal, verdict: &Verdict) -> Rejection {
    if (code, reason) == OVERLOADED {
        return reject(code, reason);
    }

    let route = &verdict.decision.rule.route;
    debug!(?route, why = reason, "external authentication failed");
    reject(StatusCode::INTERNAL_SERVER_ERROR, FAILED)
}

/// Builds the authentication subrequest: the client's headers without a body, plus headers that
/// describe the original request and that the client cannot set.
fn subrequest(
    auth: &ExternalAuth,
    head: &Parts,
    place: &Place<'_>,
) -> Option<Request<RequestBody>> {
    // A `Host` with invalid characters would reach other rules, and falsify the original URL.
    if place.authority.is_empty() {
        return None;
    }

    let url = &auth.url;
    let query = url.query.as_ref().map(|query| format!("?{}", place.expand(query)));
    let request = Request::builder().method(&*auth.method);
    let request = request.uri(format!("{}{}", url.path, query.unwrap_or_default()));
    let mut request = request.body(RequestBody::default()).ok()?;

    // These have the case of the header names.
    request.extensions_mut().clone_from(&head.extensions);
    let headers = request.headers_mut();
    headers.clone_from(&head.headers);
    headers.remove(CONTENT_LENGTH);
    headers.remove(TRAILER);

    let uri = head.uri.path_and_query()?.as_str();
    for (name, value) in [
        ("host", url.host.as_deref().unwrap_or(place.authority)),
        ("x-original-url", &format!("{}://{}{uri}", place.scheme, place.authority)),
        ("x-original-uri", uri),
        ("x-forwarded-uri", uri),
        ("x-auth-request-redirect", uri),
        ("x-original-method", head.method.as_str()),
        ("x-forwarded-method", head.method.as_str()),
    ] {
        replace(headers, name, [HeaderValue::from_bytes(value.as_bytes()).ok()?]);
    }
    Some(request)
}
