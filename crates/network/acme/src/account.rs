//! The cluster's account at a CA, in a Secret that all servers share.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use instant_acme::{Account, NewAccount};
use knarr_acme_core::ORDER_LOG;
use knarr_api_core::ObjectKey;
use knarr_api_core::json::text;
use knarr_gostd_core::fnv::fnv64a;
use knarr_http_client::BoxError;
use knarr_json_core::json;
use tracing::info;

use crate::https::Https;
use crate::objects::SECRETS;
use crate::{Config, Issuer};

/// The caller must hold the lock of the order log, so that only one account is created.
pub(crate) async fn load_or_create(issuer: &Issuer, https: &Https) -> Result<Account, BoxError> {
    let Config { email, directory, .. } = &issuer.config;
    let name = format!("acme-account-{:016x}", fnv64a(directory.as_bytes()));
    let key = ObjectKey::new(ORDER_LOG.0, name);
    let mut secret = issuer.objects.get(SECRETS, &key).await?;
    let exists = !secret.is_null();

    let contact = format!("mailto:{email}");
    let builder = Account::builder_with_http(Box::new(https.clone()));
    let account = if exists {
        let stored = STANDARD.decode(text(&secret, "/data/account.json")).unwrap_or_default();
        // The parser's error may quote the key.
        let unreadable = |_| format!("Secret {key} has no ACME account: delete it");
        let credentials = serde_json::from_slice(&stored).map_err(unreadable)?;
        let account = builder.from_credentials(credentials).await?;

        if secret["data"]["email"] == STANDARD.encode(email) {
            return Ok(account);
        }
        account.update_contacts(&[&contact]).await?;
        account
    } else {
        let terms = https.terms_of_service(directory).await?;
        let contact = &[contact.as_str()];
        let new =
            NewAccount { contact, terms_of_service_agreed: true, only_return_existing: false };
        let (account, credentials) = builder.create(&new, directory.clone(), None).await?;
        info!(directory, terms, "created an ACME account, which accepts the CA's terms of service");

        let annotations = json!({"network.knarr.io/acme-terms-of-service": terms});
        secret = json!({"apiVersion": "v1", "kind": "Secret",
            "metadata": {"name": key.name, "annotations": annotations},
            "data": {"account.json": STANDARD.encode(serde_json::to_vec(&credentials)?)}});
        account
    };

    secret["data"]["email"] = STANDARD.encode(email).into();
    let is_written = issuer.objects.put((SECRETS, &key), secret, "").await?;
    is_written.then_some(account).ok_or_else(|| format!("Secret {key} has changed").into())
}
