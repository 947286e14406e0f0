//! One order, from its challenges to its certificate.

use std::collections::BTreeSet;

use instant_acme::{
    Account, AuthorizationStatus, ChallengeType, Identifier, NewOrder, Order, OrderStatus,
    RetryPolicy,
};
use knarr_acme_core::{Attempt, ORDER_TIMEOUT};
use knarr_http_client::{BoxError, Retries};
use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256};

use crate::https::Https;

const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(ORDER_TIMEOUT);
/// Attempts to poll an order, and to download its certificate.
const ATTEMPTS: u32 = 5;

/// Returns the certificate chain and its new key, in PEM. Records in `attempt` the names that fail
/// validation, and whether the CA has issued a certificate.
pub(crate) async fn order(
    account: &Account,
    https: &Https,
    hosts: &BTreeSet<String>,
    attempt: &mut Attempt,
) -> Result<(String, String), BoxError> {
    let identifiers: Vec<Identifier> = hosts.iter().cloned().map(Identifier::Dns).collect();
    let mut order = account.new_order(&NewOrder::new(&identifiers)).await?;

    // A fast CA reports a failed validation in its answer to the start.
    if let Err(error) = start_challenges(&mut order).await {
        let order = account.order(order.url().to_owned()).await?;
        let reason = validation_error(order, &mut attempt.failed_hosts).await?;
        return Err(reason.map_or(error, BoxError::from));
    }

    let mut retries = Retries::new(ATTEMPTS);
    let mut status = order.poll_ready(&POLLING).await;
    while status.is_err() && https.wait_to_retry(&mut retries).await {
        status = order.poll_ready(&POLLING).await;
    }

    if !matches!(status, Ok(OrderStatus::Ready)) {
        let order = account.order(order.url().to_owned()).await?;
        let reason = match (validation_error(order, &mut attempt.failed_hosts).await?, status) {
            (Some(validation_error), _) => validation_error,
            (None, Err(poll_error)) => poll_error.to_string(),
            (None, Ok(_)) => "the CA has declared the order invalid".to_owned(),
        };
        return Err(reason.into());
    }

    // `Order::finalize` would choose P-384, whose handshakes cost several times as much.
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let mut request = CertificateParams::new(Vec::from_iter(hosts.iter().cloned()))?;
    request.distinguished_name = DistinguishedName::new();
    order.finalize_csr(request.serialize_request(&key)?.der()).await?;

    Ok((download_chain(&mut order, https, &mut attempt.is_issued).await?, key.serialize_pem()))
}

async fn start_challenges(order: &mut Order) -> Result<(), BoxError> {
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        if authorization.status == AuthorizationStatus::Pending {
            let challenge = authorization.challenge(ChallengeType::Http01);
            challenge.ok_or("the CA offers no HTTP-01 challenge")?.set_ready().await?;
        }
    }
    Ok(())
}

/// A certificate counts against the CA's limits even if its download fails.
async fn download_chain(
    order: &mut Order,
    https: &Https,
    is_issued: &mut bool,
) -> Result<String, instant_acme::Error> {
    let mut retries = Retries::new(ATTEMPTS);
    loop {
        let chain = order.poll_certificate(&POLLING).await;
        *is_issued = order.state().status == OrderStatus::Valid;
        if chain.is_ok() || !https.wait_to_retry(&mut retries).await {
            return chain;
        }
    }
}

/// The CA's reason for the first name that failed validation.
async fn validation_error(
    mut order: Order,
    failed: &mut BTreeSet<String>,
) -> Result<Option<String>, BoxError> {
    let mut authorizations = order.authorizations();
    let mut first_error = None;
    while let Some(authorization) = authorizations.next().await.transpose()? {
        let Some(problem) = authorization.challenges.iter().find_map(|it| it.error.as_ref()) else {
            continue;
        };

        let host = authorization.identifier().to_string();
        first_error.get_or_insert(format!(
            "the CA could not validate {host}, whose DNS records must lead to port 80 of the \
             gateway: {}",
            problem.detail.as_deref().unwrap_or_default()
        ));
        failed.insert(host);
    }
    Ok(first_error)
}

#[cfg(test)]
mod tests {
    use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
    use std::net::TcpListener;

    use instant_acme::NewAccount;
    use knarr_http_client::{ExternalClient, ExternalOptions};
    use knarr_pki::{Trust, client_config};

    use super::*;

    /// Serves as the directory, the account and a valid order.
    const DOCUMENT: &str = r#"{"newNonce": "@", "newAccount": "@", "newOrder": "@", "finalize": "@",
        "status": "valid", "authorizations": [], "certificate": "@chain"}"#;

    /// The URL of a CA that answers the first download with this status and these headers.
    fn serve(refusal: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let document = DOCUMENT.replace('@', &url);
        let headers = format!("replay-nonce: n\r\nlocation: {url}");

        std::thread::spawn(move || {
            let mut refusal = Some((refusal, "{}"));
            for mut stream in listener.incoming().flatten().map(BufReader::new) {
                let lines = stream.by_ref().lines().map(Result::unwrap);
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
                let length = length.map_or(0, |digits| digits.parse().unwrap());
                io::copy(&mut stream.by_ref().take(length), &mut io::sink()).unwrap();

                let (status, body) = match head[0].as_str() {
                    "POST /chain HTTP/1.1" => refusal.take().unwrap_or(("200 OK", "chain")),
                    "HEAD / HTTP/1.1" => ("200 OK", ""),
                    _ => ("200 OK", document.as_str()),
                };
                let response = format!("HTTP/1.0 {status}\r\n{headers}\r\n\r\n{body}");
                stream.get_mut().write_all(response.as_bytes()).unwrap();
            }
        });
        url
    }

    #[tokio::test]
    async fn download_is_retried_within_the_order_and_counts_as_issued() {
        for (refusal, expected) in [
            ("503 Busy\r\nretry-after: 0", Some("chain")),
            ("503 Busy\r\nretry-after: 3600", None),
            ("403 Forbidden", None),
        ] {
            let url = serve(refusal);
            let tls = client_config(Trust::Anyone, None).unwrap();
            let options = ExternalOptions { requires_tls: false, ..ExternalOptions::new("") };
            let https = Https::with_client(ExternalClient::new(tls, options));

            let new = NewAccount {
                contact: &[],
                terms_of_service_agreed: true,
                only_return_existing: false,
            };
            let builder = Account::builder_with_http(Box::new(https.clone()));
            let (account, _) = builder.create(&new, url.clone(), None).await.unwrap();
            let mut order = account.order(url).await.unwrap();

            let mut is_issued = false;
            let chain = download_chain(&mut order, &https, &mut is_issued).await;
            assert_eq!(chain.ok().as_deref(), expected, "{refusal}");
            assert!(is_issued);
        }
    }
}
