//! Gets manifests from any HTTP server, without the cluster's credentials.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{StatusCode, Uri, header};
use knarr_gostd_core::{percent, url};
use knarr_kubeconfig::Kubeconfig;
use knarr_kubectl_core::Result;
use knarr_kustomize_core::limits::MAX_FILE_BYTES;

use crate::api::{Api, Body, Request};

/// Go's redirect limit.
const MAX_REDIRECTS: usize = 10;

/// The status and the body after redirects. A user and password in a URL go only to its host.
pub(crate) fn download(url: &str) -> Result<(StatusCode, Vec<u8>)> {
    let mut next = url.to_owned();
    for _ in 0..MAX_REDIRECTS {
        let uri: Uri = next.parse().map_err(|why| format!("the URL is not valid: {why}"))?;
        let authority = uri.authority().ok_or("the URL has no host")?.as_str();
        let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        let scheme = uri.scheme_str().unwrap_or_default();
        let mut config = Kubeconfig::new(format!("{scheme}://{host}"), "");
        config.transport.plaintext = scheme == "http";
        let mut request = Request::get(uri.path_and_query().map_or("/", |it| it.as_str())).once();
        if !user.is_empty() {
            let colon = if user.contains(':') { "" } else { ":" };
            let secret = STANDARD.encode(format!("{}{colon}", percent::decode(user)));
            request = request.header(header::AUTHORIZATION, format!("Basic {secret}"));
        }
        let response = Api::new(config, "kubectl".to_owned(), 0)?.send(&mut request)?;
        let location = response.headers().get(header::LOCATION).and_then(|it| it.to_str().ok());
        match location.filter(|_| response.status().is_redirection()) {
            Some(location) => next = url::resolve(&next, location),
            None => {
                return Ok((response.status(), Body::new(response, None).at_most(MAX_FILE_BYTES)?));
            }
        }
    }
    Err(format!("stopped after {MAX_REDIRECTS} redirects").into())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    /// Redirects `/dir/old`, sends `/endless` without end, and otherwise echoes the request.
    fn serve() -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for mut client in listener.incoming().flatten() {
                let lines = BufReader::new(&client).lines().map(std::io::Result::unwrap);
                let head = lines.take_while(|it| !it.is_empty()).collect::<Vec<_>>().join("\n");
                if head.starts_with("GET /dir/old") {
                    _ = write!(client, "HTTP/1.0 302 Found\r\nLocation: new\r\n\r\n");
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
    fn endless_response_body_is_rejected() {
        let error = download(&format!("http://{}/endless", serve())).unwrap_err();
        assert_eq!(error.text(), "the response is larger than 67108864 bytes");
    }
}
