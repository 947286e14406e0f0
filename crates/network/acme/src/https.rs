//! The HTTPS client for the CA. It limits responses, and remembers whether the last request
//! may be repeated, which the ACME library's errors do not say.

use std::pin::Pin;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use knarr_api_core::json::text;
use knarr_http_client::redirect::Downgrade;
use knarr_http_client::{
    BoxError, ExternalClient, ExternalOptions, RequestError, Retries, is_transient_status,
    read_body, retry_after,
};
use knarr_informer::now;
use knarr_pki::{Trust, client_config};

use crate::Config;

const MAX_RESPONSE: usize = 256 << 10;

#[derive(Clone)]
pub(crate) struct Https {
    client: ExternalClient,
    retry_at: Arc<AtomicI64>,
    last_outcome: Arc<Mutex<Outcome>>,
}

#[derive(Default)]
struct Outcome {
    is_transient_failure: bool,
    retry_after: Option<Duration>,
}

impl Https {
    pub(crate) fn new(config: &Config) -> Result<Self, BoxError> {
        let trust = config.authorities.as_deref().map_or(Trust::System, Trust::SystemAnd);
        let options = ExternalOptions::new("--acme-ca-file");
        Ok(Self::with_client(ExternalClient::new(client_config(trust, None)?, options)))
    }

    pub(crate) fn with_client(client: ExternalClient) -> Self {
        Self { client, retry_at: Arc::default(), last_outcome: Arc::default() }
    }

    /// Waits for another attempt, if the last request failed transiently. The caller must repeat
    /// the request, because each needs a new nonce and signature.
    pub(crate) async fn wait_to_retry(&self, retries: &mut Retries) -> bool {
        let outcome = std::mem::take(&mut *self.last_outcome());
        outcome.is_transient_failure && retries.wait(outcome.retry_after).await
    }

    fn last_outcome(&self) -> MutexGuard<'_, Outcome> {
        self.last_outcome.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The end of the last error's `Retry-After`, in seconds since the Unix epoch; 0 without one.
    pub(crate) fn retry_at(&self) -> i64 {
        self.retry_at.load(Ordering::Relaxed)
    }

    /// The URL of the terms of service in a directory; empty if it names none.
    pub(crate) async fn terms_of_service(&self, directory: &str) -> Result<String, BoxError> {
        let request = Request::get(directory).body(Bytes::new())?;
        let directory = serde_json::from_slice(self.send(request).await?.body());
        let directory = directory.map_err(|_| "--acme-directory is not an ACME directory")?;
        Ok(text(&directory, "/meta/termsOfService").to_owned())
    }

    async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, BoxError> {
        let answer = self.client.send(request, Downgrade::Refuse).await;
        // This outcome also stands if the body breaks off.
        let is_refused =
            matches!(answer, Err(RequestError::Certificate(_) | RequestError::Redirect(_)));
        *self.last_outcome() = Outcome { is_transient_failure: !is_refused, retry_after: None };
        let response = answer.map_err(|error| format!("failed to reach the CA: {error}"))?.response;

        // Reading the body consumes the response.
        let mut head = Response::new(());
        *head.status_mut() = response.status();
        *head.headers_mut() = response.headers().clone();

        let retry_after = retry_after(head.headers()).filter(|_| !head.status().is_success());
        if let Some(delay) = retry_after {
            let time = now().as_second().saturating_add_unsigned(delay.as_secs());
            self.retry_at.store(time, Ordering::Relaxed);
        }

        let body = read_body(response, MAX_RESPONSE).await?;
        let is_transient_failure = is_transient_status(head.status().as_u16());
        *self.last_outcome() = Outcome { is_transient_failure, retry_after };
        Ok(head.map(|()| body))
    }
}

impl HttpClient for Https {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let client = self.clone();
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let request = Request::from_parts(head, body.to_bytes());
            Ok(client.send(request).await.map_err(Error::Other)?.map(Full::new).into())
        })
    }
}
