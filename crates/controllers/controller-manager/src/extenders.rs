//! The HTTP client for scheduler extenders.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use http::Request;
use http::header::CONTENT_TYPE;
use http_body_util::Full;
use knarr_client::Client;
use knarr_http_client::{Connector, Options, Pool, read_body};
use knarr_json_core::Value;
use knarr_pki::{Signed, Trust};
use knarr_scheduler_core::{Extender, ExtenderCall, ExtenderTls};
use rustls::pki_types::ServerName;

/// The default timeout of an extender call.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The response size limit, larger than any list of nodes.
const MAX_ANSWER: usize = 64 << 20;

type Failure = Box<dyn Error + Send + Sync>;

struct Connection {
    url: String,
    timeout: Duration,
    pool: Pool,
}

/// The connection to each extender, or its configuration error.
#[derive(Clone)]
pub(crate) struct Extenders(Arc<Vec<Result<Connection, String>>>);

impl Extenders {
    pub(crate) fn new(extenders: &[Extender]) -> Self {
        let connect = |extender: &Extender| {
            let url = &extender.url_prefix;
            connect(extender).map_err(|why| format!("extender {url}: {why}"))
        };
        Self(Arc::new(extenders.iter().map(connect).collect()))
    }

    /// Reads the objects that a call needs, and calls the extender.
    pub(crate) async fn ask(&self, client: &Client, call: &ExtenderCall) -> Result<Value, String> {
        let connection = self.0[call.extender].as_ref().map_err(Clone::clone)?;
        let objects = join_all(call.objects().into_iter().map(|(kind, key)| async move {
            let object = client.get(kind.resource(), &key).await;
            object.map(|object| ((kind, key), object)).map_err(|error| error.to_string())
        }));
        let objects: BTreeMap<_, _> = objects.await.into_iter().collect::<Result<_, _>>()?;

        let body =
            call.body(&|kind, key| objects.get(&(kind, key.clone())).cloned().unwrap_or_default());
        let url = format!("{}/{}", connection.url, call.verb);
        match tokio::time::timeout(connection.timeout, post(connection, &url, &body)).await {
            Ok(answer) => answer.map_err(|cause| format!("Post {url:?}: {cause}")),
            Err(_) => Err(format!("Post {url:?}: context deadline exceeded")),
        }
    }
}

async fn post(connection: &Connection, url: &str, body: &Value) -> Result<Value, Failure> {
    let request = Request::post(url).header(CONTENT_TYPE, "application/json");
    let request = request.body(Full::from(serde_json::to_vec(body)?))?;
    let answer = connection.pool.request(request).await?;
    if answer.status() != http::StatusCode::OK {
        return Err(format!("code {}", answer.status().as_u16()).into());
    }
    let answer = read_body(answer, MAX_ANSWER).await?;
    Ok(serde_json::from_slice(&answer)?)
}

fn connect(extender: &Extender) -> Result<Connection, Failure> {
    let tls = extender.tls_config.clone().unwrap_or_default();
    let ExtenderTls { cert_file, key_file, ca_file, cert_data, key_data, ca_data, .. } = &tls;
    let ca = pem(ca_file, ca_data)?;
    let trust = match &*ca {
        _ if extender.trusts_anyone() => Trust::Anyone,
        "" => Trust::System,
        ca => Trust::Bundle(ca),
    };

    let client = Signed { certificate: pem(cert_file, cert_data)?, key: pem(key_file, key_data)? };
    let client = Some(client).filter(|client| !client.certificate.is_empty());
    let config = knarr_pki::client_config(trust, client.as_ref())?;

    let server_name = Some(tls.server_name).filter(|name| !name.is_empty());
    let server_name = server_name.map(ServerName::try_from).transpose()?;
    Ok(Connection {
        url: extender.url_prefix.trim_end_matches('/').to_owned(),
        timeout: if extender.http_timeout.is_zero() { TIMEOUT } else { extender.http_timeout },
        pool: Connector::new(config, Options { server_name, ..Options::default() }).into_pool(),
    })
}

/// The PEM from base64 `data`, or else from `file`.
fn pem(file: &str, data: &str) -> Result<String, Failure> {
    Ok(match (data, file) {
        ("", "") => String::new(),
        ("", file) => std::fs::read_to_string(file).map_err(|why| format!("{file}: {why}"))?,
        (data, _) => String::from_utf8(STANDARD.decode(data)?)?,
    })
}
