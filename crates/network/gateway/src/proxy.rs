//! The HTTP reverse proxy: matches a request to a rule, forwards it to an endpoint, and returns the
//! response.
//!
//! Invariant: a new client certificate requirement also applies to open and upgraded connections.

use std::borrow::Cow;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, CONNECTION, CONTENT_LENGTH,
    HOST, HeaderValue, LOCATION, ORIGIN, SET_COOKIE, UPGRADE,
};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, Method, Request, Response, StatusCode, Uri, Version};
use http_body::Body as _;
use http_body_util::{Either, Full};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use knarr_gateway_core::{
    Backend, ClientTls, Decision, Denial, Filters, LocalPort, NoRoute, PathStep, Place, Preflight,
    Protocol, RequestHead, ResponseFault, RouteName, Router, Rule, UrlRedirect, WeightedBackend,
    forwarded_client, is_trusted, normalised, normalised_path, without_port,
};
use knarr_http::LingeringBody;
use knarr_http_client::{Filtered, UncleanClose};
use rustls::pki_types::CertificateDer;
use tokio::io::copy_bidirectional;
use tokio::sync::Notify;

use crate::Current;
use crate::access_log::Observation;
use crate::admission::{RequestPermit, longest_timeout};
use crate::body::RequestBody;
use crate::checks::Admission;
use crate::connection::Open;
use crate::exchange::Exchange;
use crate::headers::{FORWARDED_PREFIX, Forwarded, edit, edit_request, put_all, remove_hop_by_hop};
use crate::keys::KeyPair;
use crate::pool::{Answer, Pool};
use crate::upload::{Upload, upload_limits};
use crate::{acme, nginx_headers, rejections, sessions, trailers};

/// A response body: an endpoint's, or the gateway's own.
pub(crate) type ResponseBody = Either<Answer, Full<Bytes>>;

/// The status and message of a request that is not forwarded.
pub(crate) type Refusal = (StatusCode, &'static str);

pub(crate) const NO_ENDPOINT: Refusal =
    (StatusCode::SERVICE_UNAVAILABLE, "the Service has no endpoint\n");
pub(crate) const UNUSABLE_SERVICE: Refusal =
    (StatusCode::SERVICE_UNAVAILABLE, "the Service or its port is unusable\n");

/// The state shared by a connection's requests.
#[derive(Clone)]
pub(crate) struct Proxy {
    pub(crate) current: Current,
    pub(crate) port: LocalPort,
    pub(crate) client: IpAddr,
    /// The TLS handshake's parameters; `None` without TLS.
    pub(crate) handshake: Option<Handshake>,
    /// Notified when the connection must close after its current requests.
    pub(crate) outdated: Arc<Notify>,
    pub(crate) forwarded: Forwarded,
    pub(crate) pool: Arc<Pool>,
    pub(crate) open: Open,
}

/// The parameters of a connection's TLS handshake.
#[derive(Clone)]
pub(crate) struct Handshake {
    /// The SNI.
    pub(crate) name: String,
    /// The client certificate validation at the time of the handshake.
    pub(crate) clients: Option<Arc<ClientTls>>,
    /// The client's chain, which the handshake has validated only if `clients` requires one.
    pub(crate) certificates: Arc<[CertificateDer<'static>]>,
}

impl Handshake {
    /// Whether the client certificate validation has changed since the handshake.
    fn is_outdated(&self, router: &Router<KeyPair>, port: LocalPort) -> bool {
        router.clients(port, &self.name) != self.clients.as_ref()
    }
}

/// The routing decision for a request.
pub(crate) struct Verdict {
    pub(crate) host: HeaderValue,
    pub(crate) method: Method,
    pub(crate) decision: Decision,
    pub(crate) turn: u32,
    /// The index of the chosen backend; `None` if the rule has none, or redirects.
    pub(crate) chosen: Option<usize>,
    /// The backend's endpoints, unless it is an ExternalName.
    pub(crate) backend: Result<Arc<Backend>, Refusal>,
}

impl Verdict {
    fn rule(&self) -> &Rule {
        &self.decision.rule
    }

    /// The object of the chosen backend: the rule's, or its canary.
    fn route(&self) -> Option<&Arc<RouteName>> {
        self.rule().route_of(self.chosen)
    }

    fn chosen(&self) -> Option<&WeightedBackend> {
        self.chosen.map(|at| &self.rule().backends[at])
    }

    /// The Service port or external host of the chosen backend.
    fn backend_name(&self) -> &str {
        let Some(chosen) = self.chosen() else { return "" };
        chosen.external.as_ref().map_or(&chosen.name, |external| &external.host)
    }

    /// The filters of the rule, then those of its backend.
    fn filters(&self) -> impl Iterator<Item = &Filters> {
        let of_backend = self.chosen().and_then(|backend| backend.filters.as_deref());
        self.rule().filters.as_deref().into_iter().chain(of_backend)
    }
}

pub(crate) fn answer(code: StatusCode, text: &'static str) -> Response<ResponseBody> {
    let mut response = Response::new(Either::Right(Full::from(text)));
    *response.status_mut() = code;
    response
}

pub(crate) fn redirect(code: u16, location: String) -> Response<ResponseBody> {
    let Ok(location) = HeaderValue::from_bytes(location.as_bytes()) else {
        return answer(StatusCode::BAD_REQUEST, "the request cannot be redirected\n");
    };
    let mut response = answer(StatusCode::from_u16(code).unwrap_or(StatusCode::FOUND), "");
    response.headers_mut().insert(LOCATION, location);
    response
}

/// The endpoints of a rule's backend.
pub(crate) fn find_backend(
    router: &Router<KeyPair>,
    chosen: Option<&WeightedBackend>,
) -> Result<Arc<Backend>, Refusal> {
    let name = chosen.map(|backend| &backend.name).filter(|name| !name.is_empty());
    match name.map(|name| router.backend(name)) {
        None => Err((StatusCode::INTERNAL_SERVER_ERROR, "the rule has no usable backend\n")),
        Some(Some(backend)) if backend.wakes || !backend.endpoints.is_empty() => {
            Ok(backend.clone())
        }
        Some(Some(_)) => Err(NO_ENDPOINT),
        Some(None) => Err(UNUSABLE_SERVICE),
    }
}

fn refusal(why: NoRoute) -> Refusal {
    match why {
        NoRoute::NotFound => (StatusCode::NOT_FOUND, "no route matches this request\n"),
        NoRoute::Denied(Denial::Source) => {
            (StatusCode::FORBIDDEN, "the client's address is not allowed\n")
        }
        NoRoute::Denied(Denial::Refused) => {
            (StatusCode::SERVICE_UNAVAILABLE, "the Ingress is not served; see its Events\n")
        }
        NoRoute::TooLong => {
            (StatusCode::URI_TOO_LONG, "too long for the regular expressions of this host\n")
        }
    }
}

impl Proxy {
    /// Answers a request.
    pub(crate) async fn answer(&self, request: Request<LingeringBody>) -> Response<ResponseBody> {
        let behind_proxy = self.behind_proxy(request.headers());
        behind_proxy.as_ref().unwrap_or(self).answer_client(request).await
    }

    /// The state for one request of a trusted proxy, with the address and scheme of its client.
    fn behind_proxy(&self, headers: &HeaderMap) -> Option<Self> {
        let proxies = &self.current.load().trusted_proxies;
        is_trusted(proxies, self.client).then(|| {
            let header = |name| joined_values(headers, name).unwrap_or_default();
            let client = forwarded_client(proxies, self.client, &header("x-forwarded-for"));
            let forwarded = self.forwarded.behind_proxy(client, &header("x-forwarded-proto"));
            Self { client, forwarded, ..self.clone() }
        })
    }

    async fn answer_client(&self, mut request: Request<LingeringBody>) -> Response<ResponseBody> {
        let observation = Observation::begin(&request, self.current.load().has_access_log);
        let is_head = request.method() == Method::HEAD && request.version() == Version::HTTP_2;

        let verdict = normalise(request.uri_mut()).and_then(|()| self.route_request(&request));
        let rule = verdict.as_ref().ok().map(Verdict::rule);
        let challenge = acme::respond(&self.current, request.uri().path(), || host(&request), rule);
        let mut response = match (challenge, &verdict) {
            (Some(response), _) => response,
            (None, Ok(verdict)) => self.respond(verdict, request).await,
            (None, Err((code, message))) => answer(*code, message),
        };

        // hyper drops the body in HTTP/1 only; in HTTP/2 it is a protocol error.
        if is_head && let Either::Right(body) = response.body_mut() {
            *body = Full::default();
        }

        let verdict = verdict.as_ref().ok();
        let route = verdict.and_then(Verdict::route).map(Arc::as_ref);
        let backend = verdict.and_then(Verdict::chosen).map_or("", |chosen| &chosen.name);
        observation.finish(self.client, route, backend, response.status());
        response
    }

    async fn respond(
        &self,
        verdict: &Verdict,
        request: Request<LingeringBody>,
    ) -> Response<ResponseBody> {
        if let Some(mut response) = self.filter_response(verdict, &request) {
            self.put_hsts(verdict, &mut response);
            return response;
        }

        let origin = request.headers().get(ORIGIN).cloned();
        let result = self.check_and_forward(verdict, request).await;
        let result = result.inspect_err(|refusal| {
            if refusal.0 == StatusCode::BAD_GATEWAY {
                rejections::note_fault(verdict.route(), ResponseFault::BadGateway);
            }
            // A canary has the limits of its primary.
            rejections::note(verdict.rule().route.as_ref(), *refusal);
        });
        let mut response = result.unwrap_or_else(|(code, message)| answer(code, message));

        self.put_hsts(verdict, &mut response);
        for filters in verdict.filters() {
            edit(response.headers_mut(), &filters.response);
            if let Some((cors, origin)) = filters.cors.as_ref().zip(origin.as_ref()) {
                put_all(response.headers_mut(), cors.answer(origin.to_str().unwrap_or_default()));
            }
        }
        response
    }

    fn fault(
        &self,
        verdict: &Verdict,
        uri: &Uri,
        response: &Response<Answer>,
    ) -> Option<ResponseFault> {
        if response.status().is_server_error() {
            return Some(ResponseFault::ServerError);
        }

        // With a new cookie, the next request differs.
        if !response.status().is_redirection() || response.headers().contains_key(SET_COOKIE) {
            return None;
        }
        let location = response.headers().get(LOCATION)?.to_str().ok()?;
        ResponseFault::of_redirect(&self.place(verdict, uri), location)
    }

    fn put_hsts(&self, verdict: &Verdict, response: &mut Response<ResponseBody>) {
        if verdict.rule().has_hsts && self.handshake.is_some() {
            nginx_headers::put_hsts(response.headers_mut());
        }
    }

    fn route_request(&self, request: &Request<LingeringBody>) -> Result<Verdict, Refusal> {
        let host = host(request).filter(|_| request.method() != Method::CONNECT);
        let host = host.ok_or((StatusCode::BAD_REQUEST, "missing or ambiguous host\n"))?;
        let router = self.current.load();
        if self.handshake.is_some() {
            let text = host.to_str().unwrap_or_default();
            self.check_handshake(&router, normalised(text).as_deref().unwrap_or(text))?;
        }
        self.decide(&router, self.port, host, request)
    }

    /// Finds the rule and the backend for a request.
    pub(crate) fn decide<B>(
        &self,
        router: &Router<KeyPair>,
        port: LocalPort,
        host: HeaderValue,
        request: &Request<B>,
    ) -> Result<Verdict, Refusal> {
        let text = host.to_str().unwrap_or_default();
        let normalised_host = normalised(text);
        let header = |name: &str| joined_values(request.headers(), name);

        // An authentication subrequest may be routed at another port than the client's.
        let is_https = self.is_https_at(port);

        let head = RequestHead {
            client: self.client,
            is_https,
            host: normalised_host.as_deref().unwrap_or(text),
            path: request.uri().path(),
            query: request.uri().query().unwrap_or_default(),
            method: request.method().as_str(),
            header: &header,
        };
        let decision = router.route(port, &head).map_err(refusal)?;

        let (share, turn) = self.pool.next_sample();
        let rule = &decision.rule;
        let redirects = rule.filters.as_ref().is_some_and(|filters| filters.redirect.is_some());
        let sticky = session_backend(router, rule, request.headers());
        let mut chosen = if redirects {
            None
        } else {
            sticky.or(decision.backend).or_else(|| rule.backend(share))
        };
        let mut backend = find_backend(router, chosen.map(|index| &rule.backends[index]));

        // As in ingress-nginx, the primary stands in for a canary without endpoints.
        let is_canary_chosen = rule.canary.is_some() && chosen == Some(1);
        if is_canary_chosen && backend.is_err() && rule.backends[1].external.is_none() {
            chosen = Some(0);
            backend = find_backend(router, rule.backends.first());
        }
        Ok(Verdict { host, method: request.method().clone(), decision, turn, chosen, backend })
    }

    /// At the client's own port, the forwarded scheme decides; at any other, the port's protocol.
    fn is_https_at(&self, port: LocalPort) -> bool {
        let (_, (number, protocol)) = port;
        let (_, arrival_port) = self.port;
        if (number, protocol) == arrival_port {
            self.forwarded.scheme() == "https"
        } else {
            protocol == Protocol::Tls
        }
    }

    /// The request's URL, for redirects and rewrites.
    pub(crate) fn place<'a>(&self, verdict: &'a Verdict, uri: &'a Uri) -> Place<'a> {
        let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
        let authority = verdict.host.to_str().ok().filter(|text| text.bytes().all(is_safe));
        let authority = authority.unwrap_or_default();

        Place {
            method: verdict.method.as_str(),
            scheme: self.forwarded.scheme(),
            host: without_port(authority),
            authority,
            port: self.forwarded.port,
            path: uri.path(),
            prefix: verdict.decision.prefix,
            query: uri.query().unwrap_or_default(),
        }
    }

    /// Rejects misdirected requests, and connections whose client certificate validation has
    /// changed.
    fn check_handshake(&self, router: &Router<KeyPair>, host: &str) -> Result<(), Refusal> {
        let Some(handshake) = &self.handshake else { return Ok(()) };
        if handshake.is_outdated(router, self.port) {
            // Close the connection, because not every client reconnects after a 421.
            self.outdated.notify_one();
            let why = "client certificate validation changed; reconnect\n";
            return Err((StatusCode::MISDIRECTED_REQUEST, why));
        }
        if router.is_misdirected(self.port, &handshake.name, host) {
            return Err((StatusCode::MISDIRECTED_REQUEST, "this connection is for another host\n"));
        }
        Ok(())
    }

    /// The response of a filter that needs no endpoint: a redirect or a CORS preflight.
    fn filter_response(
        &self,
        verdict: &Verdict,
        request: &Request<LingeringBody>,
    ) -> Option<Response<ResponseBody>> {
        let cors = verdict.filters().filter_map(|filters| filters.cors.as_ref()).last();
        let headers = request.headers();
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
        if let Some(cors) = cors
            && let Some(origin) = text(ORIGIN)
            && request.method() == Method::OPTIONS
            && let Some(method) = text(ACCESS_CONTROL_REQUEST_METHOD)
        {
            let requested_headers = text(ACCESS_CONTROL_REQUEST_HEADERS);
            let preflight = Preflight { method: Some(method), headers: requested_headers };
            let mut response = answer(StatusCode::NO_CONTENT, "");
            put_all(response.headers_mut(), cors.preflight(origin, preflight));
            return Some(response);
        }

        let mut response = match self.redirect_target(verdict, request.uri()).transpose()? {
            Ok((code, location)) => redirect(code, location),
            Err((code, message)) => answer(code, message),
        };
        verdict.filters().for_each(|filters| edit(response.headers_mut(), &filters.response));
        Some(response)
    }

    /// The status and `Location` of the redirect for a request, if there is one.
    fn redirect_target(
        &self,
        verdict: &Verdict,
        uri: &Uri,
    ) -> Result<Option<(u16, String)>, Refusal> {
        let redirects = &verdict.rule().redirects;
        let fixed = verdict.filters().find_map(|filters| filters.redirect.as_ref());
        let rewrite = verdict.filters().find_map(|filters| filters.rewrite.as_ref());
        let rewrite = rewrite.filter(|rewrite| rewrite.is_redirect());
        if redirects.is_empty() && fixed.is_none() && rewrite.is_none() {
            return Ok(None);
        }

        let place = self.place(verdict, uri);
        if let Some(target) = UrlRedirect::find(redirects, &place).map_err(refusal)? {
            return Ok(Some(target));
        }
        if let Some(fixed) = fixed {
            return Ok(Some((fixed.code, fixed.location(&place))));
        }

        let location = rewrite.and_then(|rewrite| rewrite.apply(&place));
        Ok(location.map(|location| (302, location)))
    }

    fn put_forwarding_headers(&self, verdict: &Verdict, headers: &mut HeaderMap) {
        if !verdict.rule().is_nginx {
            return self.forwarded.put(headers, &verdict.host);
        }
        nginx_headers::remove_invalid(headers);
        nginx_headers::keep_original(headers);
        self.forwarded.put(headers, &verdict.host);
        nginx_headers::describe_request(headers, self.forwarded.scheme());
    }

    /// Checks a client's request and forwards it.
    async fn check_and_forward(
        &self,
        verdict: &Verdict,
        mut request: Request<LingeringBody>,
    ) -> Result<Response<ResponseBody>, Refusal> {
        let client_upgrade = hyper::upgrade::on(&mut request);
        let (mut head, body) = request.into_parts();
        let limits = upload_limits(verdict.rule(), &body);
        let transport = limits.as_ref();
        let upload = transport.map(|transport| Upload::begin(transport, &body)).transpose()?;
        let request_permit = RequestPermit::new(self, verdict.rule(), &head, &body)?;
        let mut body = Box::new(request_permit.request_body(verdict.rule(), head.version, body)?);

        let upgrade_protocol = remove_hop_by_hop(&mut head.headers);
        let wants_chunked_trailers =
            head.version == Version::HTTP_11 && trailers::are_accepted(&head.headers);
        self.put_forwarding_headers(verdict, &mut head.headers);
        let client_uri = head.uri;
        head.uri = origin_form(&client_uri);

        let mut admission = Admission::default();
        // Boxed, so that requests without checks do not carry their state.
        if !verdict.decision.checks.is_empty() {
            admission = match Box::pin(self.check(verdict, &mut head)).await {
                Ok(admission) => admission,
                Err(rejection) => return Ok(*rejection),
            };
        }

        if let Some(upgrade_protocol) = &upgrade_protocol {
            head.headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
            head.headers.insert(UPGRADE, upgrade_protocol.clone());
        }

        body.upload.clone_from(&upload);
        let request = Request::from_parts(head, RequestBody::Stream(body, Vec::new()));
        let forwarded = pin!(self.forward(verdict, request));
        let mut response = match transport.zip(upload) {
            Some((transport, upload)) => Box::pin(upload.supervise(transport, forwarded)).await?,
            None => forwarded.await?,
        };

        request_permit.attach(&mut response)?;
        for cookie in admission.cookies {
            response.headers_mut().append(SET_COOKIE, cookie);
        }
        if let Some(fault) = self.fault(verdict, &client_uri, &response) {
            rejections::note_fault(verdict.route(), fault);
        }

        let answer = response.body_mut();
        answer.route_timeout = longest_timeout(verdict.rule());
        answer.permits = admission.permits;
        if let Some(read_timeout) = transport.and_then(|it| it.read_timeout) {
            answer.timed.idle = read_timeout;
        }

        let has_http2_body =
            response.version() == Version::HTTP_2 && !response.body().is_end_stream();
        let mut response =
            self.finish(response, upgrade_protocol.is_some().then_some(client_upgrade))?;
        if wants_chunked_trailers && has_http2_body && trailers::are_expected(response.headers()) {
            trailers::use_chunks(response.headers_mut());
        }
        Ok(response)
    }

    /// Sends a request to the chosen backend, as the filters change it.
    pub(crate) async fn forward(
        &self,
        verdict: &Verdict,
        request: Request<RequestBody>,
    ) -> Result<Response<Answer>, Refusal> {
        let rule = verdict.rule();
        let namespace = rule.route.as_ref().map_or("", |route| &route.namespace);
        let backend = &*match verdict.chosen().and_then(|chosen| chosen.external.as_ref()) {
            Some(name) => Box::pin(self.pool.resolver.backend(name, namespace)).await?,
            None => verdict.backend.clone()?,
        };

        let session = rule.session.as_ref();
        let session_token = session.and_then(|it| sessions::read_token(it, request.headers()));
        let owned_token = session_token.map(ToOwned::to_owned);

        let (mut head, body) = request.into_parts();
        let response_rewrite = rule.filters.as_ref().and_then(|it| it.response_rewrite.as_ref());
        // The response is rewritten for the URI that the client sent, which filters may change.
        let response_rewrite =
            response_rewrite.map(|response_rewrite| (response_rewrite, head.uri.clone()));
        for filters in verdict.filters() {
            self.apply(filters, verdict, &mut head)?;
        }

        let exchange = Exchange {
            pool: &self.pool,
            name: verdict.backend_name(),
            backend,
            rule,
            client: self.client,
            turn: verdict.turn,
            session_token: owned_token,
        };
        let mut request = Request::from_parts(head, body);
        for mirror in verdict.filters().flat_map(|filters| &filters.mirrors) {
            if u64::from(self.pool.next_sample().0) < mirror.share {
                // The pool reports a refusal, which must not fail the client's request.
                self.mirror(mirror, verdict.turn, &mut request).ok();
            }
        }

        let (endpoint, mut response) = exchange.forward(request).await?;
        if let Some((response_rewrite, original_uri)) = &response_rewrite {
            nginx_headers::rewrite(
                response.headers_mut(),
                response_rewrite,
                &self.place(verdict, original_uri),
            );
        }
        if let Some(session) = session
            && !exchange.is_session_endpoint(endpoint)
        {
            let is_secure = rule.is_nginx && self.handshake.is_some();
            sessions::write_token(session, endpoint, is_secure, response.headers_mut());
        }
        Ok(response)
    }

    fn apply(&self, filters: &Filters, verdict: &Verdict, head: &mut Parts) -> Result<(), Refusal> {
        edit_request(&mut head.headers, &filters.request);
        if let Some(host) = filters.host.as_deref().and_then(|host| host.as_bytes().try_into().ok())
        {
            head.headers.insert(HOST, host);
        }
        if let Some(path) = &filters.path
            && let Some(uri) =
                with_path(&head.uri, &path.apply(head.uri.path(), verdict.decision.prefix))
        {
            head.uri = uri;
        }

        let ambiguous = (StatusCode::BAD_REQUEST, "ambiguous rewritten path\n");
        if !filters.path_steps.is_empty() {
            let (path, headers) =
                PathStep::apply(&filters.path_steps, head.uri.path()).ok_or(ambiguous)?;
            head.uri = with_path(&head.uri, &path).ok_or(ambiguous)?;
            for (name, value) in headers {
                head.headers.append(name, value.as_bytes().try_into().map_err(|_| ambiguous)?);
            }
        }

        if let Some(rewrite) = &filters.rewrite {
            let place = self.place(verdict, &head.uri);
            let prefix =
                rewrite.forwarded_prefix(&place).and_then(|it| it.as_bytes().try_into().ok());
            head.headers.extend(prefix.map(|prefix| (FORWARDED_PREFIX, prefix)));

            let target = rewrite.apply(&place);
            let target = target.and_then(|target| PathAndQuery::try_from(target).ok());
            head.uri = target.ok_or(ambiguous)?.into();
        }
        Ok(())
    }

    /// Prepares an endpoint's response for the client. After an upgrade, it proxies between the
    /// two, whose sockets are reset unless the copy shuts them down.
    fn finish(
        &self,
        mut response: Response<Answer>,
        client: Option<OnUpgrade>,
    ) -> Result<Response<ResponseBody>, Refusal> {
        // With an endpoint's HTTP/1.0, hyper would end the body by closing the connection, also a
        // body that is cut off. It lowers the version for an HTTP/1.0 client.
        *response.version_mut() = Version::HTTP_11;

        let switches = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        let endpoint = switches.then(|| hyper::upgrade::on(&mut response));
        let protocol = remove_hop_by_hop(response.headers_mut());
        if response.status() == StatusCode::NO_CONTENT {
            // HTTP/2 clients treat a length without a body as a protocol error.
            response.headers_mut().remove(CONTENT_LENGTH);
        }

        if let Some(endpoint) = endpoint {
            let unasked =
                (StatusCode::BAD_GATEWAY, "the backend sent an unrequested protocol upgrade\n");
            let (client, protocol) = client.zip(protocol).ok_or(unasked)?;
            let headers = response.headers_mut();
            headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
            headers.insert(UPGRADE, protocol);

            let answer = response.body_mut();
            let permits = std::mem::take(&mut answer.permits);
            let slots =
                (self.open.clone(), answer.request_permit.take(), answer.backend_request.take());
            let outdated = self.outdated();
            tokio::spawn(async move {
                let _held = (permits, slots);
                if let (Ok(client), Ok(endpoint)) = tokio::join!(client, endpoint) {
                    let mut client = Filtered(TokioIo::new(client), UncleanClose);
                    let mut endpoint = TokioIo::new(endpoint);
                    tokio::select! {
                        _ = copy_bidirectional(&mut client, &mut endpoint) => {}
                        () = outdated => {}
                    }
                }
            });
        }
        Ok(response.map(Either::Left))
    }

    /// Completes when the connection's client certificate validation changes.
    fn outdated(&self) -> impl Future<Output = ()> + use<> {
        let handshake = self.handshake.clone();
        let port = self.port;
        let current = self.current.clone();
        let mut routed = self.open.routed.clone();

        async move {
            let Some(handshake) = handshake else { return std::future::pending().await };
            while !handshake.is_outdated(&current.load(), port) {
                if routed.changed().await.is_err() {
                    // The gateway is shutting down, which closes the connection anyway.
                    return std::future::pending().await;
                }
            }
        }
    }
}

/// The index of the rule's backend that has the endpoint of the request's session.
fn session_backend(router: &Router<KeyPair>, rule: &Rule, headers: &HeaderMap) -> Option<usize> {
    let token = sessions::read_token(rule.session.as_ref()?, headers)?;
    rule.backends.iter().position(|weighted| {
        let Some(backend) = router.backend(&weighted.name) else { return false };
        backend.endpoints.iter().any(|endpoint| sessions::is_token_of(*endpoint, token))
    })
}

/// All values of a header, with commas between them.
fn joined_values<'a>(headers: &'a HeaderMap, name: &str) -> Option<Cow<'a, str>> {
    let mut values = headers.get_all(name).iter();
    let first = String::from_utf8_lossy(values.next()?.as_bytes());
    Some(values.fold(first, |joined, value| {
        Cow::Owned(format!("{joined},{}", String::from_utf8_lossy(value.as_bytes())))
    }))
}

/// A request's host; `None` if it is missing or ambiguous.
fn host(request: &Request<LingeringBody>) -> Option<HeaderValue> {
    let mut named = request.headers().get_all(HOST).iter();
    let first = named.next();
    if named.next().is_some() {
        return None;
    }
    match request.uri().authority() {
        Some(authority) => HeaderValue::from_bytes(authority.as_str().as_bytes()).ok(),
        None => first.cloned(),
    }
}

/// Normalizes the path, so that rules and endpoints see the same one.
fn normalise(uri: &mut Uri) -> Result<(), Refusal> {
    let ambiguous = (StatusCode::BAD_REQUEST, "ambiguous request path\n");
    let path = normalised_path(uri.path()).ok_or(ambiguous)?;
    if path != uri.path() {
        *uri = with_path(uri, &path).ok_or(ambiguous)?;
    }
    Ok(())
}

/// The URI reduced to its path and query.
fn origin_form(uri: &Uri) -> Uri {
    match uri.authority() {
        None => uri.clone(),
        Some(_) => uri.path_and_query().cloned().map_or_else(Uri::default, Uri::from),
    }
}

/// The URI with another path.
fn with_path(uri: &Uri, path: &str) -> Option<Uri> {
    let text = match uri.query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    };
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(PathAndQuery::try_from(text).ok()?);
    Uri::from_parts(parts).ok()
}
