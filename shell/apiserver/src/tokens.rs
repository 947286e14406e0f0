//! Service account tokens: JWTs signed with the cluster's ECDSA P-256 key (KEP-1205).

use std::time::Duration;

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use knarr_apiserver_core::Claims;
use knarr_pki::{Authority, PkiError};
use serde_json::{Value, json};

use crate::ttl_cache::Remembered;

/// How long a signature check is cached, in seconds. The objects that a token is bound to are
/// still checked on each request.
const CACHE_SECONDS: i64 = 60;

/// Signs and checks tokens.
pub(crate) struct Tokens {
    issuer: String,
    signing: EncodingKey,
    checking: DecodingKey,
    key: Value,
    /// Tokens for this server whose signature was checked.
    verified: Remembered<Claims>,
}

impl Tokens {
    pub(crate) fn new(issuer: &str, authority: &Authority) -> Result<Self, PkiError> {
        let (private, public) = authority.token_keys();
        let material = |error: jsonwebtoken::errors::Error| PkiError::Material(error.to_string());
        let signing = EncodingKey::from_ec_pem(private.as_bytes()).map_err(material)?;
        let checking = DecodingKey::from_ec_pem(public.as_bytes()).map_err(material)?;
        let key = public_key(authority.token_public_point());
        Ok(Self {
            issuer: issuer.to_owned(),
            signing,
            checking,
            key,
            verified: Remembered::default(),
        })
    }

    /// A token for `claims`, good for `seconds`.
    pub(crate) fn sign(&self, claims: &Claims, audiences: &[String], seconds: i64) -> String {
        let now = crate::server::now().as_second();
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
        let own = [self.issuer.clone()];
        let audiences = if audiences.is_empty() { &own[..] } else { audiences };
        let body = json!({
            "iss": self.issuer, "aud": audiences, "jti": claims.id,
            "sub": format!("system:serviceaccount:{}:{}", claims.namespace, claims.name),
            "iat": now, "nbf": now, "exp": now + seconds, "kubernetes.io": private,
        });
        let mut header = Header::new(Algorithm::ES256);
        header.kid = self.key["kid"].as_str().map(str::to_owned);
        jsonwebtoken::encode(&header, &body, &self.signing).expect("a P-256 key signs")
    }

    /// The claims of a token that is ours, alive, and meant for some of `audiences` (empty: us),
    /// and for which.
    pub(crate) fn verify(
        &self,
        token: &str,
        audiences: &[String],
    ) -> Option<(Claims, Vec<String>)> {
        if token.split('.').count() != 3 {
            return None;
        }
        let own = [self.issuer.clone()];
        let is_default_audience = audiences.is_empty();
        if is_default_audience && let Some(claims) = self.verified.get(token) {
            return Some((claims, own.into()));
        }
        let audiences = if is_default_audience { &own } else { audiences };
        let mut rules = Validation::new(Algorithm::ES256);
        rules.set_audience(audiences);
        rules.set_issuer(&[&self.issuer]);
        rules.validate_nbf = true;
        let body = jsonwebtoken::decode::<Value>(token, &self.checking, &rules).ok()?.claims;
        let private = body.get("kubernetes.io")?;
        let word = |pointer: &str| Some(private.pointer(pointer)?.as_str()?.to_owned());
        let bound = |what: &str| word(&format!("/{what}/name")).zip(word(&format!("/{what}/uid")));
        let is_for = |audience: &&String| match &body["aud"] {
            Value::Array(list) => list.iter().any(|one| one == *audience),
            one => one == *audience,
        };
        let claims = Claims {
            namespace: word("/namespace")?,
            name: word("/serviceaccount/name")?,
            uid: word("/serviceaccount/uid")?,
            pod: bound("pod"),
            secret: bound("secret"),
            node: bound("node"),
            id: body.get("jti").and_then(Value::as_str).unwrap_or_default().to_owned(),
        };
        let left =
            body["exp"].as_i64().unwrap_or(0).saturating_sub(crate::server::now().as_second());
        if is_default_audience && let Ok(seconds) = u64::try_from(left.min(CACHE_SECONDS)) {
            self.verified.put(token, claims.clone(), Duration::from_secs(seconds));
        }
        Some((claims, audiences.iter().filter(is_for).cloned().collect()))
    }

    /// OpenID discovery, for whoever checks our tokens elsewhere.
    pub(crate) fn discovery(&self) -> Value {
        json!({
            "issuer": self.issuer, "jwks_uri": format!("{}/openid/v1/jwks", self.issuer),
            "response_types_supported": ["id_token"], "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": ["ES256"],
        })
    }

    /// The public key, as a JSON Web Key Set.
    pub(crate) fn keys(&self) -> Value {
        json!({"keys": [self.key]})
    }
}

/// An uncompressed point (0x04, x, y) as a JSON Web Key.
fn public_key(point: &[u8]) -> Value {
    use base64::Engine;
    let encode = |bytes: &[u8]| base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(bytes);
    let (x, y) = point.get(1..).unwrap_or_default().split_at(point.len().saturating_sub(1) / 2);
    let kid = encode(&x[..x.len().min(16)]);
    json!({"use": "sig", "kty": "EC", "kid": kid, "crv": "P-256", "alg": "ES256",
        "x": encode(x), "y": encode(y)})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_living_tokens_for_the_right_audience_pass() {
        let dir = tempfile::tempdir().expect("a directory");
        let authority = Authority::load_or_create(dir.path()).expect("a CA");
        let tokens = Tokens::new("https://a", &authority).expect("keys");
        let claims = Claims {
            namespace: "ns".into(),
            name: "sa".into(),
            uid: "u".into(),
            pod: Some(("p".into(), "v".into())),
            id: "1".into(),
            ..Claims::default()
        };
        let token = tokens.sign(&claims, &[], 600);
        let own = vec!["https://a".to_owned()];
        let other = "other".to_owned();
        assert_eq!(tokens.verify(&token, &[]), Some((claims.clone(), own.clone())));
        assert_eq!(tokens.verified.get(&token), Some(claims.clone()));
        assert_eq!(tokens.verify(&token, std::slice::from_ref(&other)), None);
        // Neither a review for another audience nor a token within the leeway is cached.
        let foreign = tokens.sign(&claims, std::slice::from_ref(&other), 600);
        assert!(tokens.verify(&foreign, std::slice::from_ref(&other)).is_some());
        assert_eq!(tokens.verify(&foreign, &[]), None);
        let expired = tokens.sign(&claims, &[], -5);
        assert!(tokens.verify(&expired, &[]).is_some() && tokens.verified.get(&expired).is_none());
        // It says of none that it is for them where it is not.
        assert_eq!(tokens.verify(&token, &[other, own[0].clone()]), Some((claims.clone(), own)));
        assert_eq!(tokens.verify(&tokens.sign(&claims, &[], -600), &[]), None);
        assert_eq!(tokens.verify(&token.replace('.', ".x"), &[]), None);
        let other_cluster = Tokens::new("https://b", &authority).expect("keys");
        assert_eq!(
            other_cluster.verify(&tokens.sign(&claims, &["https://b".into()], 600), &[]),
            None
        );
        let elsewhere = tempfile::tempdir().expect("a directory");
        let stranger = Authority::load_or_create(elsewhere.path()).expect("a CA");
        let stranger = Tokens::new("https://a", &stranger).expect("keys");
        assert_eq!(tokens.verify(&stranger.sign(&claims, &[], 600), &[]), None);
    }
}
