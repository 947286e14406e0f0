//! Converts a kubeconfig's transport settings to those of the HTTP client.

use knarr_http_client::{Options, Proxy};
use knarr_kubeconfig::TransportOptions;
use knarr_pki::PkiError;
use rustls::pki_types::ServerName;

/// The proxy, the TLS server name and the scheme that a kubeconfig asks for.
///
/// # Errors
/// The proxy's URL or the TLS server name is invalid.
pub fn http_options(transport: &TransportOptions) -> Result<Options, PkiError> {
    let server_name = |name: &String| {
        let invalid = |_| PkiError::Material(format!("invalid tls-server-name {name:?}"));
        ServerName::try_from(name.clone()).map_err(invalid)
    };
    Ok(Options {
        proxy: transport.proxy_url.as_deref().map(Proxy::from_url).transpose()?.unwrap_or_default(),
        server_name: transport.server_name.as_ref().map(server_name).transpose()?,
        requires_tls: !transport.plaintext,
        ..Options::default()
    })
}
