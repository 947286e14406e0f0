//! Service account tokens: bound tokens (KEP-1205), and the legacy tokens that upstream's
//! controller manager writes into Secrets.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use jsonwebtoken::Validation;
use knarr_apiserver_core::{Claims, Method, TokenPolicy};
use knarr_json_core::{Value, json};
use tokio::sync::mpsc;

use crate::server::{Server, now};
use crate::token_keys::TokenKeys;
use crate::ttl_cache::Remembered;

/// How long a signature check is cached, in seconds. The objects that a token is bound to are
/// still checked on each request.
const CACHE_SECONDS: i64 = 60;
const LEGACY_ISSUER: &str = "kubernetes/serviceaccount";
/// The queue size for recording uses of legacy tokens. A dropped use is queued again later.
const MAX_USES: usize = 256;

pub(crate) struct Tokens {
    policy: TokenPolicy,
    keys: TokenKeys,
    /// The cache of tokens for this server whose signature was verified.
    verified: Remembered<Claims>,
    /// Queues the Secret path of each legacy token that is used.
    used: mpsc::Sender<String>,
}

impl Tokens {
    /// The receiver is for [`record_legacy_use`].
    pub(crate) fn new(policy: TokenPolicy, keys: TokenKeys) -> (Self, mpsc::Receiver<String>) {
        let (used, uses) = mpsc::channel(MAX_USES);
        (Self { policy, keys, verified: Remembered::default(), used }, uses)
    }

    /// A token for `claims`, good for `seconds`.
    pub(crate) fn sign(&self, claims: &Claims, audiences: &[String], seconds: i64) -> String {
        let now = now().as_second();
        let reference = |bound: &Option<(String, String)>| {
            bound.as_ref().map(|(name, uid)| json!({"name": name, "uid": uid}))
        };

        let mut private = json!({"namespace": claims.namespace,
            "serviceaccount": {"name": claims.name, "uid": claims.uid}});
        let bound = [("pod", &claims.pod), ("secret", &claims.secret), ("node", &claims.node)];
        for (key, bound) in bound {
            if let Some(reference) = reference(bound) {
                private[key] = reference;
            }
        }

        let audiences = if audiences.is_empty() { &self.policy.audiences } else { audiences };
        self.keys.sign(&json!({
            "iss": self.policy.issuers[0], "aud": audiences, "jti": claims.id,
            "sub": format!("system:serviceaccount:{}:{}", claims.namespace, claims.name),
            "iat": now, "nbf": now, "exp": now + seconds, "kubernetes.io": private,
        }))
    }

    /// The API server's audiences among `wanted`; all of them if that is empty.
    pub(crate) fn own_audiences(&self, wanted: &[String]) -> Vec<String> {
        let audiences = self.policy.audiences.iter();
        audiences.filter(|it| wanted.is_empty() || wanted.contains(it)).cloned().collect()
    }

    /// The claims of a valid token for this server.
    pub(crate) fn authenticate(&self, token: &str) -> Option<Claims> {
        if let Some(claims) = self.verified.get(token) {
            return Some(claims);
        }
        let body = self.decode(token)?;
        let (claims, _) = self.read(token, &body, &self.policy.audiences)?;
        let left = body["exp"].as_i64().unwrap_or(i64::MAX).saturating_sub(now().as_second());
        if let Ok(seconds) = u64::try_from(left.min(CACHE_SECONDS)) {
            self.verified.put(token, claims.clone(), Duration::from_secs(seconds));
        }
        Some(claims)
    }

    /// The claims of a token that is valid for any of `audiences` (empty: this server's), and the
    /// audiences that matched.
    pub(crate) fn review(
        &self,
        token: &str,
        audiences: &[String],
    ) -> Option<(Claims, Vec<String>)> {
        let audiences = if audiences.is_empty() { &self.policy.audiences } else { audiences };
        self.read(token, &self.decode(token)?, audiences)
    }

    /// Checks the signature, and the lifetime if there is one.
    fn decode(&self, token: &str) -> Option<Value> {
        self.keys.verifying.iter().find_map(|key| {
            let mut rules = Validation::new(key.algorithm);
            rules.required_spec_claims.clear();
            (rules.validate_nbf, rules.validate_aud) = (true, false);
            Some(jsonwebtoken::decode(token, &key.key, &rules).ok()?.claims)
        })
    }

    fn read(&self, token: &str, body: &Value, wanted: &[String]) -> Option<(Claims, Vec<String>)> {
        let (claims, audiences) = if body["iss"] == LEGACY_ISSUER {
            (legacy_claims(token, body)?, self.own_audiences(wanted))
        } else if self.policy.issuers.iter().any(|issuer| body["iss"] == **issuer) {
            let audiences = wanted.iter().filter(|audience| has_audience(body, audience));
            (bound_claims(body)?, audiences.cloned().collect())
        } else {
            return None;
        };

        if let Some((secret, _)) = &claims.legacy {
            let path = format!("/api/v1/namespaces/{}/secrets/{secret}", claims.namespace);
            self.used.try_send(path).ok();
        }
        (!audiences.is_empty()).then_some((claims, audiences))
    }

    /// The OpenID discovery document, for verifiers outside the cluster.
    pub(crate) fn discovery(&self) -> Value {
        let TokenPolicy { issuers, jwks_uri, .. } = &self.policy;
        let own_uri = || format!("{}/openid/v1/jwks", issuers[0].trim_end_matches('/'));
        let algorithms = self.keys.verifying.iter().filter_map(|key| key.jwk["alg"].as_str());
        json!({
            "issuer": issuers[0], "jwks_uri": jwks_uri.clone().unwrap_or_else(own_uri),
            "response_types_supported": ["id_token"], "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": algorithms.collect::<BTreeSet<_>>(),
        })
    }

    /// The public keys, as a JSON Web Key Set.
    pub(crate) fn keys(&self) -> Value {
        json!({"keys": self.keys.verifying.iter().map(|key| &key.jwk).collect::<Vec<_>>()})
    }
}

/// The `aud` claim is one string or a list of them.
fn has_audience(body: &Value, audience: &str) -> bool {
    match &body["aud"] {
        Value::Array(list) => list.iter().any(|it| it.as_str() == Some(audience)),
        single => single.as_str() == Some(audience),
    }
}

fn bound_claims(body: &Value) -> Option<Claims> {
    if !body["exp"].is_u64() {
        return None;
    }

    let private = body.get("kubernetes.io")?;
    let text_at = |pointer: &str| Some(private.pointer(pointer)?.as_str()?.to_owned());
    let bound =
        |object: &str| text_at(&format!("/{object}/name")).zip(text_at(&format!("/{object}/uid")));

    Some(Claims {
        namespace: text_at("/namespace")?,
        name: text_at("/serviceaccount/name")?,
        uid: text_at("/serviceaccount/uid")?,
        pod: bound("pod"),
        secret: bound("secret"),
        node: bound("node"),
        legacy: None,
        id: body["jti"].as_str().unwrap_or_default().to_owned(),
    })
}

fn legacy_claims(token: &str, body: &Value) -> Option<Claims> {
    let word = |key| Some(body[format!("kubernetes.io/serviceaccount/{key}")].as_str()?.to_owned());
    let digest = digest(&SHA256, token.as_bytes()).as_ref().try_into().ok()?;
    Some(Claims {
        namespace: word("namespace")?,
        name: word("service-account.name")?,
        uid: word("service-account.uid")?,
        legacy: Some((word("secret.name")?, digest)),
        ..Claims::default()
    })
}

/// Labels the Secrets of legacy tokens with the date of their use. The legacy token cleaner
/// invalidates those that seem unused.
pub(crate) async fn record_legacy_use(server: Weak<Server>, mut uses: mpsc::Receiver<String>) {
    while let Some(path) = uses.recv().await
        && let Some(server) = server.upgrade()
    {
        let today = now().strftime("%F").to_string();
        let labels = json!({"kubernetes.io/legacy-token-last-used": today});
        server.send(Method::Patch, path, &json!({"metadata": {"labels": labels}})).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys() -> TokenKeys {
        TokenKeys::new(&knarr_pki::new_key().unwrap()).unwrap()
    }

    fn tokens(issuers: &[&str], keys: &TokenKeys) -> Tokens {
        let issuers = issuers.iter().map(ToString::to_string).collect();
        Tokens::new(TokenPolicy::new(issuers), keys.clone()).0
    }

    fn claims() -> Claims {
        Claims {
            namespace: "ns".into(),
            name: "sa".into(),
            uid: "u".into(),
            id: "1".into(),
            pod: Some(("p".into(), "v".into())),
            ..Claims::default()
        }
    }

    #[test]
    fn token_needs_a_valid_key_issuer_audience_and_lifetime() {
        let keys = keys();
        let claims = claims();
        let issuer = tokens(&["https://a"], &keys);
        let [a, b] = ["https://a", "https://b"].map(|name| vec![name.to_owned()]);

        let token = issuer.sign(&claims, &[], 600);
        assert_eq!(issuer.authenticate(&token), Some(claims.clone()));
        assert_eq!(issuer.verified.get(&token), Some(claims.clone()));
        assert_eq!(issuer.review(&token, &b), None);
        assert_eq!(
            issuer.review(&token, &[&b[..], &a].concat()),
            Some((claims.clone(), a.clone()))
        );

        let foreign = issuer.sign(&claims, &b, 600);
        assert!(issuer.review(&foreign, &b).is_some() && issuer.authenticate(&foreign).is_none());

        // A token within the leeway is not cached.
        let expired = issuer.sign(&claims, &[], -5);
        assert!(issuer.authenticate(&expired).is_some() && issuer.verified.get(&expired).is_none());

        let mut endless = issuer.decode(&token).unwrap();
        endless.as_object_mut().unwrap().remove("exp");
        for bad in [
            issuer.sign(&claims, &[], -600),
            token.replace('.', ".x"),
            keys.sign(&endless),
            tokens(&["https://b"], &keys).sign(&claims, &a, 600),
            tokens(&["https://a"], &self::keys()).sign(&claims, &[], 600),
        ] {
            assert_eq!(issuer.authenticate(&bad), None, "{bad}");
        }
    }

    #[test]
    fn former_issuers_and_keys_still_verify() {
        let old = keys();
        let mut new = keys();
        let token = tokens(&["https://a"], &old).sign(&claims(), &[], 600);
        new.trust_keys(old);
        let issuer = tokens(&["https://b", "https://a"], &new);
        assert_eq!(issuer.review(&token, &[]), Some((claims(), vec!["https://a".to_owned()])));
        assert_eq!(issuer.decode(&issuer.sign(&claims(), &[], 600)).unwrap()["iss"], "https://b");
    }
}
