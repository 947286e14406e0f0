//! Delegated authentication and authorization: a caller is identified by certificate or token, and
//! the API server decides its access.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use http::HeaderMap;
use knarr_api_core::Resource;
use knarr_client::{Client, ClientError};
use knarr_json_core::{Value, json};
use knarr_os::sync::lock;
use sha2::{Digest, Sha256};

const TOKEN_REVIEWS: Resource = Resource::new("authentication.k8s.io/v1", "tokenreviews");
const ACCESS_REVIEWS: Resource = Resource::new("authorization.k8s.io/v1", "subjectaccessreviews");
/// Cache TTLs of reviews; upstream's defaults.
const TOKEN_HOLDS: Duration = Duration::from_secs(120);
const ALLOWED_HOLDS: Duration = Duration::from_secs(300);
const REFUSED_HOLDS: Duration = Duration::from_secs(30);
/// The size of the cache, which unauthenticated clients can fill.
const MAX_ANSWERS: usize = 1024;

/// The status and expiry of each review, by the hash of its spec.
type ReviewCache = HashMap<[u8; 32], (Value, Instant)>;

/// Sends TokenReviews and SubjectAccessReviews, and caches the results.
#[derive(Default)]
pub struct Authorizer(Mutex<ReviewCache>);

/// Why a request is refused.
#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Authentication failed.
    Unauthorized,
    /// Authorization was denied.
    Forbidden(String),
    /// The API server does not answer.
    Unknown(String),
}

impl Authorizer {
    fn cache(&self) -> MutexGuard<'_, ReviewCache> {
        lock(&self.0)
    }

    /// The UserInfo of a verified client certificate, or else of the bearer token.
    ///
    /// # Errors
    /// There is neither, or the token is not valid or cannot be reviewed.
    pub async fn authenticate(
        &self,
        client: &Client,
        peer: Option<&(String, Vec<String>)>,
        headers: &HeaderMap,
    ) -> Result<Value, Refusal> {
        match (peer, token(headers)) {
            (Some((name, groups)), _) => {
                let groups = [groups, &["system:authenticated".to_owned()][..]].concat();
                Ok(json!({"username": name, "groups": groups}))
            }
            (None, Some(token)) => self.user(client, token).await,
            (None, None) => Err(Refusal::Unauthorized),
        }
    }

    /// Whether a user is allowed what `spec`, of a SubjectAccessReview, describes.
    ///
    /// # Errors
    /// The API server does not answer.
    pub async fn allows(
        &self,
        client: &Client,
        user: &Value,
        mut spec: Value,
    ) -> Result<bool, Refusal> {
        for (key, value) in user.as_object().into_iter().flatten() {
            spec[if key == "username" { "user" } else { key }] = value.clone();
        }

        let is_allowed = |answer: &Value| answer["allowed"] == true;
        let ttl = |answer: &Value| if is_allowed(answer) { ALLOWED_HOLDS } else { REFUSED_HOLDS };
        let answer = self.review(client, ACCESS_REVIEWS, &spec, ttl).await?;
        Ok(is_allowed(&answer))
    }

    /// The UserInfo of a token.
    async fn user(&self, client: &Client, token: &str) -> Result<Value, Refusal> {
        let spec = json!({"token": token});
        let answer = self.review(client, TOKEN_REVIEWS, &spec, |_| TOKEN_HOLDS).await?;
        match answer["authenticated"] == true {
            true => Ok(answer["user"].clone()),
            false => Err(Refusal::Unauthorized),
        }
    }

    /// The status that the API server gives a review.
    async fn review(
        &self,
        client: &Client,
        review: Resource,
        spec: &Value,
        ttl: impl Fn(&Value) -> Duration,
    ) -> Result<Value, Refusal> {
        // Only the hash of a token is cached.
        let cache_key: [u8; 32] = Sha256::digest(format!("{}{spec}", review.plural)).into();
        let cached = self.cache().get(&cache_key).cloned();
        if let Some((answer, _)) = cached.filter(|(_, until)| *until > Instant::now()) {
            return Ok(answer);
        }

        let created = client.create(review, "", &json!({"spec": spec})).await;
        let response = created.map_err(|error: ClientError| Refusal::Unknown(error.to_string()))?;
        let answer = response["status"].clone();

        let now = Instant::now();
        let mut cache = self.cache();
        if cache.len() >= MAX_ANSWERS {
            cache.retain(|_, (_, until)| *until > now);
        }
        // Evict an entry, so that invalid tokens cannot keep valid ones out of the cache.
        if cache.len() >= MAX_ANSWERS
            && let Some(evicted) = cache.keys().next().copied()
        {
            cache.remove(&evicted);
        }
        cache.insert(cache_key, (answer.clone(), now + ttl(&answer)));
        Ok(answer)
    }
}

fn token(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(http::header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    Some(token.trim()).filter(|token| scheme.eq_ignore_ascii_case("bearer") && !token.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_bearer_scheme_yields_a_token() {
        let headers = |value: &str| {
            let value = value.parse().expect("a header");
            HeaderMap::from_iter([(http::header::AUTHORIZATION, value)])
        };
        assert_eq!(token(&headers("Bearer abc")), Some("abc"));
        assert_eq!(token(&headers("Basic abc")), None);
        assert_eq!(token(&headers("Bearer ")), None);
    }
}
