//! Authorization webhooks.

use std::collections::HashMap;

use knarr_apiserver_core::{Question, Verdict};
use knarr_auth_core::{Authorizer, Webhook};
use knarr_json_core::Value;
use knarr_kubeconfig::Kubeconfig;
use knarr_pki::PkiError;

use crate::ttl_cache::Remembered;
use crate::webhooks::ConfiguredWebhook;

/// The webhooks among a server's authorizers, by their names.
pub(crate) struct Authorization(HashMap<String, (Webhook, ConfiguredWebhook)>, Remembered<Verdict>);

impl Authorization {
    pub(crate) fn new(authorizers: &[Authorizer]) -> Result<Self, PkiError> {
        let webhooks = authorizers.iter().filter_map(|authorizer| match authorizer {
            Authorizer::Webhook(webhook) => Some(webhook),
            _ => None,
        });
        let webhooks = webhooks.map(|webhook| {
            let config = Kubeconfig::read(webhook.config.as_ref())
                .map_err(|error| PkiError::Material(error.to_string()))?;
            let client = ConfiguredWebhook::new(&config)?;
            Ok::<_, PkiError>((webhook.name.clone(), (webhook.clone(), client)))
        });
        Ok(Self(webhooks.collect::<Result<_, _>>()?, Remembered::default()))
    }

    /// Asks a webhook, and caches the answer for its configured TTL.
    pub(crate) async fn ask(&self, question: &Question) -> Verdict {
        let Self(webhooks, cache) = self;
        let Question { webhook: name, spec } = question;
        let Some((webhook, client)) = webhooks.get(name) else {
            return Verdict::Deny(format!("no webhook {name:?}"));
        };

        let key = format!("{name} {spec}");
        if let Some(verdict) = cache.get(&key) {
            return verdict;
        }

        let head = r#"{"kind":"SubjectAccessReview","apiVersion":"authorization.k8s.io/v1""#;
        let review =
            format!(r#"{head},"metadata":{{}},"spec":{spec},"status":{{"allowed":false}}}}"#);
        let answer = client.post(review.into(), webhook.timeout).await;
        let answer = answer.and_then(|body| {
            serde_json::from_slice::<Value>(&body).map_err(|error| error.to_string())
        });
        let status = match &answer {
            Ok(answer) => &answer["status"],
            Err(error) if webhook.denies_on_failure => return Verdict::Deny(error.clone()),
            Err(error) => return Verdict::NoOpinion(error.clone()),
        };

        let reason = status["reason"].as_str().unwrap_or_default().to_owned();
        let (verdict, ttl) = match (&status["denied"], &status["allowed"]) {
            (Value::Bool(true), _) => (Verdict::Deny(reason), webhook.unauthorized),
            (_, Value::Bool(true)) => (Verdict::Allow, webhook.authorized),
            _ => (Verdict::NoOpinion(reason), webhook.unauthorized),
        };
        cache.put(&key, verdict.clone(), ttl);
        verdict
    }
}
