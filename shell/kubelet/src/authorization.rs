//! Authentication and authorization for the kubelet's server: a caller is identified by certificate
//! or token, and the API server decides its access to this node (upstream:
//! `pkg/kubelet/server/auth.go`, webhook mode).

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use http::{HeaderMap, Method};
use knarr_api_core::Resource;
use knarr_client::{Client, ClientError};
use knarr_sync::lock;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

const TOKEN_REVIEWS: Resource = Resource::new("authentication.k8s.io/v1", "tokenreviews");
const ACCESS_REVIEWS: Resource = Resource::new("authorization.k8s.io/v1", "subjectaccessreviews");
/// How long answers of the API server hold; upstream's defaults.
const TOKEN_HOLDS: Duration = Duration::from_secs(120);
const ALLOWED_HOLDS: Duration = Duration::from_secs(300);
const REFUSED_HOLDS: Duration = Duration::from_secs(30);
/// Answers that are kept: strangers can ask for any number.
const MAX_ANSWERS: usize = 1024;

/// What was asked, and the answer, until when it holds.
type Answers = HashMap<[u8; 32], (Value, Instant)>;

/// Asks the API server, and remembers its answers for a while.
#[derive(Default)]
pub(crate) struct Authorizer(Mutex<Answers>);

/// Why somebody is not let in.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// Nobody knows who it is.
    Unauthorized,
    /// They may not do this.
    Forbidden(String),
    /// The API server does not answer.
    Unknown(String),
}

/// What a request wants of this node: its verb, and the subresources of `nodes`, any of which will
/// do.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NodeAttributes {
    verb: &'static str,
    subresources: Vec<&'static str>,
}

impl NodeAttributes {
    /// Upstream's `GetRequestAttributes`.
    pub(crate) fn of(method: &Method, path: &str) -> Self {
        const WITH_PROXY: [(&str, &str); 4] = [
            ("pods", "pods"),
            ("healthz", "healthz"),
            ("configz", "configz"),
            ("runningpods", "pods"),
        ];
        const OWN: [(&str, &str); 4] = [
            ("stats", "stats"),
            ("metrics", "metrics"),
            ("logs", "log"),
            ("checkpoint", "checkpoint"),
        ];
        let first = path.trim_start_matches('/').split('/').next().unwrap_or_default();
        let found = |rows: &[(&str, &'static str)]| {
            rows.iter().find(|(name, _)| *name == first).map(|(_, subresource)| *subresource)
        };
        let last = found(&OWN).unwrap_or("proxy");
        let verb = match *method {
            Method::POST => "create",
            Method::GET => "get",
            Method::PUT => "update",
            Method::PATCH => "patch",
            Method::DELETE => "delete",
            _ => "",
        };
        Self { verb, subresources: found(&WITH_PROXY).into_iter().chain([last]).collect() }
    }
}

impl Authorizer {
    fn answers(&self) -> MutexGuard<'_, Answers> {
        lock(&self.0)
    }

    /// Whether somebody may do that with a node.
    ///
    /// # Errors
    /// They may not, or nobody can tell.
    pub(crate) async fn check(
        &self,
        client: &Client,
        node: &str,
        (peer, headers): (Option<&(String, Vec<String>)>, &HeaderMap),
        wanted: &NodeAttributes,
    ) -> Result<(), Refusal> {
        let user = match (peer, token(headers)) {
            (Some((name, groups)), _) => {
                let groups = [groups, &["system:authenticated".to_owned()][..]].concat();
                json!({"username": name, "groups": groups})
            }
            (None, Some(token)) => self.user(client, token).await?,
            (None, None) => return Err(Refusal::Unauthorized),
        };
        let name = user["username"].as_str().unwrap_or_default();
        let NodeAttributes { verb, subresources } = wanted;
        for subresource in subresources {
            let mut spec = user.clone();
            if let Some(fields) = spec.as_object_mut() {
                fields.remove("username");
            }
            spec["user"] = name.into();
            spec["resourceAttributes"] = json!({"verb": verb, "version": "v1", "resource": "nodes",
                "subresource": subresource, "name": node});
            let holds = |answer: &Value| match answer["allowed"] == true {
                true => ALLOWED_HOLDS,
                false => REFUSED_HOLDS,
            };
            if self.ask(client, ACCESS_REVIEWS, &spec, holds).await?["allowed"] == true {
                return Ok(());
            }
        }
        let subresources = subresources.join(" ");
        Err(Refusal::Forbidden(format!(
            "Forbidden (user={name}, verb={verb}, resource=nodes, \
             subresource(s)=[{subresources}])\n"
        )))
    }

    /// Whose token it is.
    async fn user(&self, client: &Client, token: &str) -> Result<Value, Refusal> {
        let spec = json!({"token": token});
        let answer = self.ask(client, TOKEN_REVIEWS, &spec, |_| TOKEN_HOLDS).await?;
        match answer["authenticated"] == true {
            true => Ok(answer["user"].clone()),
            false => Err(Refusal::Unauthorized),
        }
    }

    /// The status that the API server gives a review.
    async fn ask(
        &self,
        client: &Client,
        review: Resource,
        spec: &Value,
        holds: impl Fn(&Value) -> Duration,
    ) -> Result<Value, Refusal> {
        // A token stays in no memory but by its sum.
        let asked: [u8; 32] = Sha256::digest(format!("{}{spec}", review.plural)).into();
        let known = self.answers().get(&asked).cloned();
        if let Some((answer, _)) = known.filter(|(_, until)| *until > Instant::now()) {
            return Ok(answer);
        }
        let made = client.create(review, "", &json!({"spec": spec})).await;
        let answer = made.map_err(|error: ClientError| Refusal::Unknown(error.to_string()))?;
        let (answer, now) = (answer["status"].clone(), Instant::now());
        let mut answers = self.answers();
        if answers.len() >= MAX_ANSWERS {
            answers.retain(|_, (_, until)| *until > now);
        }
        // Strangers with wrong tokens keep nobody's answer out for good.
        let other = answers.keys().next().copied().filter(|_| answers.len() >= MAX_ANSWERS);
        other.map(|other| answers.remove(&other));
        answers.insert(asked, (answer.clone(), now + holds(&answer)));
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
    fn paths_are_subresources_of_nodes() {
        let of = |path: &str| NodeAttributes::of(&Method::GET, path).subresources.join(" ");
        for (path, subresources) in [
            ("/metrics/cadvisor", "metrics"),
            ("/stats/summary", "stats"),
            ("/logs/", "log"),
            ("/pods", "pods proxy"),
            ("/configz", "configz proxy"),
            ("/exec/a/b/c", "proxy"),
            ("/metricsx", "proxy"),
            ("/", "proxy"),
        ] {
            assert_eq!(of(path), subresources, "{path}");
        }
        assert_eq!(NodeAttributes::of(&Method::POST, "/run/a/b/c").verb, "create");
    }

    #[test]
    fn only_bearers_have_tokens() {
        let headers = |value: &str| {
            let value = value.parse().expect("a header");
            HeaderMap::from_iter([(http::header::AUTHORIZATION, value)])
        };
        assert_eq!(token(&headers("Bearer abc")), Some("abc"));
        assert_eq!(token(&headers("Basic abc")), None);
        assert_eq!(token(&headers("Bearer ")), None);
    }
}
