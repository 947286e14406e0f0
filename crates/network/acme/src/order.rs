//! One order, from its challenges to its certificate.

use std::collections::BTreeSet;

use instant_acme::{
    Account, AuthorizationStatus, ChallengeType, Identifier, NewOrder, Order, OrderStatus,
    RetryPolicy,
};
use knarr_acme_core::ORDER_TIMEOUT;
use knarr_http_client::BoxError;

const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(ORDER_TIMEOUT);

/// Returns the certificate chain and its new key, in PEM. Names that fail validation are added to
/// `failed`.
pub(crate) async fn order(
    account: &Account,
    hosts: &BTreeSet<String>,
    failed: &mut BTreeSet<String>,
) -> Result<(String, String), BoxError> {
    let identifiers: Vec<Identifier> = hosts.iter().cloned().map(Identifier::Dns).collect();
    let mut order = account.new_order(&NewOrder::new(&identifiers)).await?;

    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        if authorization.status == AuthorizationStatus::Pending {
            let challenge = authorization.challenge(ChallengeType::Http01);
            challenge.ok_or("the CA offers no HTTP-01 challenge")?.set_ready().await?;
        }
    }

    let status = order.poll_ready(&POLLING).await;
    if !matches!(status, Ok(OrderStatus::Ready)) {
        let order = account.order(order.url().to_owned()).await?;
        let reason = match (validation_error(order, failed).await?, status) {
            (Some(validation_error), _) => validation_error,
            (None, Err(poll_error)) => poll_error.to_string(),
            (None, Ok(_)) => "the CA has declared the order invalid".to_owned(),
        };
        return Err(reason.into());
    }

    let key = order.finalize().await?;
    Ok((order.poll_certificate(&POLLING).await?, key))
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
