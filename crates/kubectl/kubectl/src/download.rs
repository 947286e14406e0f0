//! Gets manifests from any HTTP server, without the cluster's credentials.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{Request, Response, StatusCode, Uri, header};
use http_body_util::Full;
use hyper::body::Incoming;
use knarr_gostd_core::{percent, url};
use knarr_http_client::{Connector, Options, Proxy};
use knarr_kubeconfig::Kubeconfig;
use knarr_kubectl_core::Result;
use knarr_kustomize_core::limits::MAX_FILE_BYTES;
use knarr_pki::Trust;

use crate::api::{self, Body, CONNECT_TIMEOUT, RUNTIME};
use crate::connection_error;

/// Go's redirect limit.
const MAX_REDIRECTS: usize = 10;
/// Upstream's attempts for a URL of `-f`, and the delay between them.
const MAX_ATTEMPTS: usize = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// As [`download`], but repeated after a connection error or a status of 5xx.
pub(crate) fn download_with_retries(url: &str) -> Result<(StatusCode, Vec<u8>)> {
    for _ in 1..MAX_ATTEMPTS {
        match download(url) {
            Ok((status, _)) if status.is_server_error() => {}
            Err(error) if error.is_transient() => {}
            done => return done,
        }
        std::thread::sleep(RETRY_DELAY);
    }
    download(url)
}

/// The status and the body after redirects. A user and password in a URL go only to its host.
pub(crate) fn download(url: &str) -> Result<(StatusCode, Vec<u8>)> {
    let mut next = url.to_owned();
    for _ in 0..MAX_REDIRECTS {
        let response = get(&percent::encode(&next, ":/?#[]@!$&'()*+,;=%"))?;
        let location = response.headers().get(header::LOCATION).and_then(|it| it.to_str().ok());
        let status = response.status();
        match location {
            Some(location) if status.is_redirection() => next = url::resolve(&next, location),
            _ => return Ok((status, Body::new(response, None).read_at_most(MAX_FILE_BYTES)?)),
        }
    }
    Err(format!("stopped after {MAX_REDIRECTS} redirects").into())
}

fn get(url: &str) -> Result<Response<Incoming>> {
    let invalid = |error: &dyn std::error::Error| format!("the URL is not valid: {error}");
    let uri: Uri = url.parse().map_err(|error| invalid(&error))?;
    let authority = uri.authority().ok_or("the URL has no host")?.as_str();
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));

    let scheme = uri.scheme_str().unwrap_or_default();
    let path = uri.path_and_query();
    let mut request =
        Request::get(format!("{scheme}://{host}{}", path.map_or("/", |it| it.as_str())))
            .header(header::ACCEPT, "*/*")
            .header(header::USER_AGENT, "kubectl");
    if !user.is_empty() {
        let colon = if user.contains(':') { "" } else { ":" };
        let secret = STANDARD.encode(format!("{}{colon}", percent::decode(user)));
        request = request.header(header::AUTHORIZATION, format!("Basic {secret}"));
    }

    let proxy = proxy(&uri)?;
    if let Some(credentials) = proxy.authorization(&uri) {
        request = request.header(header::PROXY_AUTHORIZATION, credentials);
    }
    let request = request.body(Full::default()).map_err(|error| invalid(&error))?;

    let tls = knarr_pki::client_config(Trust::System, None).map_err(|error| error.to_string())?;
    let options = Options { connect_timeout: Some(CONNECT_TIMEOUT), proxy, ..Options::default() };
    let response =
        RUNTIME.block_on(async { Connector::new(tls, options).into_pool().request(request).await });
    response.map_err(|error| connection_error::from_transport(host, &error))
}

/// The proxy that the environment selects for a URL.
fn proxy(uri: &Uri) -> Result<Proxy> {
    let mut config = Kubeconfig::new(uri.to_string(), "");
    config.transport.plaintext = uri.scheme_str() == Some("http");
    api::use_environment_proxy(&mut config, uri);
    let proxy = config.transport.proxy_url.as_deref().map(Proxy::forwarding).transpose();
    Ok(proxy.map_err(|why| why.to_string())?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    /// Redirects `/dir/old`, sends `/endless` without end, refuses the first `/busy`, and otherwise
    /// echoes the request.
    fn serve() -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();

        std::thread::spawn(move || {
            for (count, mut client) in listener.incoming().flatten().enumerate() {
                let lines = BufReader::new(&client).lines().map(std::io::Result::unwrap);
                let head = lines.take_while(|it| !it.is_empty()).collect::<Vec<_>>().join("\n");
                if head.starts_with("GET /dir/old") {
                    _ = write!(client, "HTTP/1.0 302 Found\r\nLocation: new\r\n\r\n");
                    continue;
                }
                if head.starts_with("GET /busy") && count == 0 {
                    _ = write!(client, "HTTP/1.0 503 Busy\r\n\r\n");
                    continue;
                }

                _ = write!(client, "HTTP/1.0 200 OK\r\n\r\n{head}");
                while head.starts_with("GET /endless") && client.write_all(&[0; 1 << 16]).is_ok() {}
            }
        });
        address
    }

    #[test]
    fn relative_redirect_keeps_the_credentials() {
        let (_, echo) =
            download(&format!("http://Aladdin:open%20sesame@{}/dir/old", serve())).unwrap();
        let echo = String::from_utf8(echo).unwrap();
        // The example of RFC 7617.
        assert!(echo.contains("Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ=="), "{echo}");
        assert!(echo.starts_with("GET /dir/new "), "{echo}");
    }

    #[test]
    fn server_error_is_retried_and_a_space_is_encoded() {
        let (status, echo) =
            download_with_retries(&format!("http://{}/busy a%21", serve())).unwrap();
        assert!(status.is_success() && echo.starts_with(b"GET /busy%20a%21 "));
    }

    #[test]
    fn endless_response_body_is_rejected() {
        let error = download(&format!("http://{}/endless", serve())).unwrap_err();
        assert_eq!(error.text(), "the response is larger than 67108864 bytes");
    }
}
