//! Webhook clients: one per name and CA, with connections kept alive.

use std::collections::HashMap;
use std::error::Error;
use std::fmt::Display;
use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use futures_util::future::join_all;
use http::header::{CONTENT_TYPE, HOST};
use http::{Request, Uri};
use http_body_util::Full;
use hyper::body::Incoming;
use knarr_api_core::IoError;
use knarr_apiserver_core::{WebhookRequest, WebhookResponse};
use knarr_client::{Session, http_options};
use knarr_http_client::{Connector, Options, Pool, read_body, root_cause};
use knarr_kubeconfig::Kubeconfig;
use knarr_metrics::{apiserver, observe};
use knarr_pki::{PkiError, Trust};
use rustls::pki_types::ServerName;

/// The response size limit, larger than any object with its patch.
const MAX_ANSWER: usize = 8 << 20;
/// The client cache is cleared at this size, which drops those of deleted webhooks.
const MAX_CLIENTS: usize = 256;

type Failure = Box<dyn Error + Send + Sync>;

/// Webhook clients, by server name and CA bundle.
#[derive(Default)]
pub(crate) struct Webhooks(Mutex<HashMap<(String, Bytes), Pool>>);

impl Webhooks {
    /// Sends all requests at once; answers come in the same order.
    pub(crate) async fn send(
        &self,
        requests: Vec<WebhookRequest>,
    ) -> Vec<Result<WebhookResponse, IoError>> {
        join_all(requests.into_iter().map(|request| self.post(request).map_err(IoError))).await
    }

    async fn post(&self, mut request: WebhookRequest) -> Result<WebhookResponse, String> {
        let timeout = request.timeout;
        let address = request.address.clone();
        let admission = request.admission.take();

        let began = Instant::now();
        let result = match tokio::time::timeout(timeout, self.exchange(request)).await {
            Ok(answer) => answer.map_err(|error| reason(&*error, &address)),
            Err(_) => Err("context deadline exceeded".to_owned()),
        };

        if let Some(call) = admission {
            let metric = apiserver::apiserver_admission_webhook_admission_duration_seconds;
            observe(metric, &call.labels(result.as_ref().ok()), began.elapsed().as_secs_f64());
        }
        result
    }

    async fn exchange(&self, request: WebhookRequest) -> Result<WebhookResponse, Failure> {
        let WebhookRequest { address, url, ca_bundle, body, .. } = request;
        let url: Uri = url.parse()?;
        let client = self.client(url.host().unwrap_or_default(), ca_bundle)?;
        let path = url.path_and_query().map_or("/", |path| path.as_str());
        let request = Request::post(format!("https://{address}{path}"))
            .header(HOST, url.authority().map_or("", |authority| authority.as_str()))
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(body))?;
        let response = client.request(request).await?;
        let code = response.status().as_u16();
        let body = read_body(response, MAX_ANSWER).await?;
        Ok(WebhookResponse { code, body })
    }

    fn client(&self, name: &str, ca: Bytes) -> Result<Pool, Failure> {
        let mut clients = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (name.to_owned(), ca);
        if let Some(client) = clients.get(&key) {
            return Ok(client.clone());
        }

        let trust = match &*key.1 {
            [] => Trust::System,
            ca => Trust::Bundle(std::str::from_utf8(ca)?),
        };
        let config = knarr_pki::client_config(trust, None)?;
        let name = ServerName::try_from(name.trim_matches(['[', ']']).to_owned())?;
        let options = Options { server_name: Some(name), requires_tls: true, ..Options::default() };
        let client = Connector::new(config, options).into_pool();

        if clients.len() >= MAX_CLIENTS {
            clients.clear();
        }
        clients.insert(key, client.clone());
        Ok(client)
    }
}

/// A webhook configured by a kubeconfig file.
pub(crate) struct ConfiguredWebhook {
    url: Uri,
    session: Session<Pool>,
}

fn connect_configured(config: &Kubeconfig) -> Result<Pool, PkiError> {
    let tls = knarr_pki::client_config(config.trust(), config.client.as_ref())?;
    Ok(Connector::new(tls, http_options(&config.transport)?).into_pool())
}

impl ConfiguredWebhook {
    pub(crate) fn new(config: &Kubeconfig) -> Result<Self, PkiError> {
        let bad = |why: &dyn Display| PkiError::Material(format!("{}: {why}", config.server));
        let url: Uri = config.server.parse().map_err(|error| bad(&error))?;
        Ok(Self { url, session: Session::new(config, connect_configured)? })
    }

    async fn exchange(&self, mut request: Request<Full<Bytes>>) -> Result<Bytes, Failure> {
        let (client, credentials) = self.session.authorize(request.headers_mut()).await?;
        let response = client.request(request).await?;
        if response.status() == http::StatusCode::UNAUTHORIZED {
            credentials.reject();
        }
        read(response).await
    }

    /// Posts JSON and returns the response body.
    pub(crate) async fn post(&self, body: Bytes, timeout: Duration) -> Result<Bytes, String> {
        let request = Request::post(&self.url).header(CONTENT_TYPE, "application/json");
        let request = request.body(Full::new(body)).map_err(|error| error.to_string())?;
        let exchange = self.exchange(request);
        let authority = self.url.authority().map_or("", |authority| authority.as_str());
        match tokio::time::timeout(timeout, exchange).await {
            Ok(answer) => answer.map_err(|error: Failure| reason(&*error, authority)),
            Err(_) => Err("context deadline exceeded".to_owned()),
        }
    }
}

/// The body of a successful response.
pub(crate) async fn read(response: http::Response<Incoming>) -> Result<Bytes, Failure> {
    let code = response.status();
    let body = read_body(response, MAX_ANSWER).await?;
    match code.is_success() {
        true => Ok(body),
        false => Err(format!("{code}: {}", String::from_utf8_lossy(&body).trim()).into()),
    }
}

/// The root cause, in Go's wording for errors that users search for.
fn reason(error: &(dyn Error + 'static), address: &str) -> String {
    let cause = root_cause(error);
    match cause.downcast_ref::<io::Error>().map(io::Error::kind) {
        Some(io::ErrorKind::ConnectionRefused) => {
            format!("dial tcp {address}: connect: connection refused")
        }
        _ => cause.to_string(),
    }
}
