//! The HTTPS client for the CA. It limits responses, and remembers a `Retry-After`.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::header::RETRY_AFTER;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use knarr_api_core::json::text;
use knarr_http_client::{BoxError, Connector, Options, Pool, Proxy, read_body, with_causes};
use knarr_informer::now;
use knarr_pki::{Trust, client_config};

use crate::Config;

const MAX_RESPONSE: usize = 256 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone)]
pub(crate) struct Https {
    pool: Pool,
    retry_at: Arc<AtomicI64>,
}

impl Https {
    pub(crate) fn new(config: &Config) -> Result<Self, BoxError> {
        let trust = config.authorities.as_deref().map_or(Trust::System, Trust::SystemAnd);
        let options = Options {
            connect_timeout: Some(CONNECT_TIMEOUT),
            proxy: Proxy::from_environment(),
            requires_tls: true,
            ..Options::default()
        };
        let pool = Connector::new(client_config(trust, None)?, options).into_pool();
        Ok(Self { pool, retry_at: Arc::default() })
    }

    /// The end of the last error's `Retry-After`, in seconds since the Unix epoch; 0 without one.
    pub(crate) fn retry_at(&self) -> i64 {
        self.retry_at.load(Ordering::Relaxed)
    }

    /// The URL of the terms of service in a directory; empty if it names none.
    pub(crate) async fn terms_of_service(&self, directory: &str) -> Result<String, BoxError> {
        let agent = concat!("knarr/", env!("CARGO_PKG_VERSION"));
        let request = Request::get(directory).header("user-agent", agent).body(Full::default())?;
        let directory = serde_json::from_slice(self.send(request).await?.body());
        let directory = directory.map_err(|_| "--acme-directory is not an ACME directory")?;
        Ok(text(&directory, "/meta/termsOfService").to_owned())
    }

    async fn send(&self, request: Request<Full<Bytes>>) -> Result<Response<Bytes>, BoxError> {
        let uri = request.uri().clone();
        let response = self.pool.request(request).await.map_err(|error| {
            let causes = with_causes(&error);
            let is_unknown_ca = causes.contains("UnknownIssuer");
            let remedy = if is_unknown_ca { "; for a private CA, set --acme-ca-file" } else { "" };
            format!("failed to reach {uri}: {causes}{remedy}")
        })?;

        // Reading the body consumes the response.
        let mut head = Response::new(());
        *head.status_mut() = response.status();
        *head.headers_mut() = response.headers().clone();

        let retry_after = head.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
        if !head.status().is_success()
            && let Some(time) = retry_after.and_then(end_of)
        {
            self.retry_at.store(time, Ordering::Relaxed);
        }

        let body = read_body(response, MAX_RESPONSE).await?;
        Ok(head.map(|()| body))
    }
}

/// The end of a `Retry-After`, which has seconds or a date.
fn end_of(value: &str) -> Option<i64> {
    let parser = jiff::fmt::rfc2822::DateTimeParser::new();
    let date = || parser.parse_timestamp(value).ok().map(jiff::Timestamp::as_second);
    value.parse::<u32>().ok().map(|seconds| now().as_second() + i64::from(seconds)).or_else(date)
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
            let request = Request::from_parts(head, Full::new(body.to_bytes()));
            Ok(client.send(request).await.map_err(Error::Other)?.map(Full::new).into())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The examples of RFC 9110, section 10.2.3.
    #[test]
    fn retry_after_has_seconds_or_a_date() {
        assert_eq!(end_of("Fri, 31 Dec 1999 23:59:59 GMT"), Some(946_684_799));
        let before = now().as_second();
        assert!(end_of("120") >= Some(before + 120));
        assert_eq!(end_of("soon"), None);
    }
}
