//! Reads a file of a release from a directory or over HTTP, up to a size limit.

use std::fs::File;
use std::io::{self, Read as _, Write};
use std::path::PathBuf;
use std::time::Duration;

use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::header::{LOCATION, PROXY_AUTHORIZATION, USER_AGENT};
use hyper::{Request, Response, StatusCode};
use knarr_http_client::{BoxError, Connector, Options, Proxy, with_causes};
use knarr_upgrade_core::Error;
use knarr_upgrade_core::release::redirect_target;
use tokio::time::timeout;

/// The time limit of the response's head, and of each part of its body.
const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_REDIRECTS: usize = 10;

/// A file of a release.
pub(crate) enum Location {
    Path(PathBuf),
    Url(String),
}

impl Location {
    pub(crate) fn of_url(url: String) -> Self {
        url.strip_prefix("file://").map(|path| Self::Path(path.into())).unwrap_or(Self::Url(url))
    }

    /// Another file in the same directory.
    pub(crate) fn sibling(&self, name: &str) -> Self {
        match self {
            Self::Path(path) => Self::Path(path.with_file_name(name)),
            Self::Url(url) => {
                Self::Url(format!("{}/{name}", url.rsplit_once('/').unwrap_or_default().0))
            }
        }
    }

    pub(crate) async fn read(&self, limit: u64) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::new();
        self.copy(limit, &mut bytes).await.map(|()| bytes)
    }

    /// Fails if the file is larger than `limit` bytes, or the transfer is incomplete.
    pub(crate) async fn copy(&self, limit: u64, out: &mut impl Write) -> Result<(), Error> {
        let (operation, size) = match self {
            Self::Url(url) => (format!("download {url}"), download(url, limit, out).await),
            Self::Path(path) => {
                let size = File::open(path).and_then(|it| io::copy(&mut it.take(limit + 1), out));
                (format!("copy {}", path.display()), size.map_err(Into::into))
            }
        };

        let cause = match size {
            Ok(size) if size <= limit => return Ok(()),
            Ok(_) => format!("it is larger than {limit} bytes"),
            Err(error) => with_causes(&*error),
        };
        Err(Error(format!("failed to {operation}: {cause}")))
    }
}

/// Returns the number of bytes, and stops once that exceeds `limit`.
async fn download(url: &str, limit: u64, out: &mut impl Write) -> Result<u64, BoxError> {
    let mut body = get(url).await?.into_body();
    let mut size = 0;
    while size <= limit
        && let Some(frame) = timeout(TIMEOUT, body.frame()).await.map_err(|_| "timed out")?
    {
        let data = frame?.into_data().unwrap_or_default();
        size += data.len() as u64;
        out.write_all(&data)?;
    }
    Ok(size)
}

async fn get(url: &str) -> Result<Response<Incoming>, BoxError> {
    let proxy = Proxy::from_environment();
    let tls = knarr_pki::client_config(knarr_pki::Trust::System, None)?;
    let pool = Connector::new(tls, Options { proxy: proxy.clone(), ..Options::default() });
    let pool = pool.into_pool();

    let mut url = url.to_owned();
    for _ in 0..=MAX_REDIRECTS {
        let mut request = Request::get(&url).header(USER_AGENT, "knarr").body(Full::default())?;
        if let Some(credentials) = proxy.authorization(request.uri()) {
            request.headers_mut().insert(PROXY_AUTHORIZATION, credentials);
        }

        let response = timeout(TIMEOUT, pool.request(request)).await.map_err(|_| "timed out")??;
        let status = response.status();
        match response.headers().get(LOCATION) {
            Some(location) if status.is_redirection() => {
                url = redirect_target(&url, location.to_str()?)?
            }
            _ if status == StatusCode::OK => return Ok(response),
            _ => return Err(format!("{status}; check the version and --release-url").into()),
        }
    }
    Err(format!("more than {MAX_REDIRECTS} redirects").into())
}
