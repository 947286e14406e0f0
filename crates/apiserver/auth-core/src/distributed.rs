//! OIDC distributed claims (OpenID Connect Core 1.0, 5.6.2), which issuers use when a user has more
//! groups than fit in a token.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};

use knarr_json_core::Value;
use serde::Deserialize;

/// The endpoint of a distributed claim.
#[derive(Clone, PartialEq, Eq)]
pub struct ClaimSource {
    /// The claim's name.
    pub claim: String,
    /// The URL that returns a token with the claim.
    pub endpoint: String,
    /// The bearer token for the endpoint; empty if there is none.
    pub access_token: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Endpoint {
    endpoint: String,
    access_token: String,
}

/// The source of a distributed claim; `None` if the token has the claim itself, or names no source.
/// Fails if `_claim_names` or `_claim_sources` is malformed.
pub(crate) fn source(claims: &Value, claim: &str) -> Result<Option<ClaimSource>, String> {
    let names = &claims["_claim_names"];
    if claims.get(claim).is_some() || names.is_null() {
        return Ok(None);
    }

    let names = BTreeMap::<String, String>::deserialize(names)
        .map_err(|error| format!("oidc: error parsing distributed claim names: {error}"))?;
    let sources = claims.get("_claim_sources").ok_or("oidc: no claim sources")?;
    let mut sources = BTreeMap::<String, Endpoint>::deserialize(sources)
        .map_err(|_| "oidc: could not parse claim sources".to_string())?;

    let Some(name) = names.get(claim) else { return Ok(None) };
    let Endpoint { endpoint, access_token } = sources.remove(name).ok_or_else(|| {
        format!("id token _claim_names contained a source {name} missing in _claims_sources")
    })?;

    // A source without an endpoint is an aggregated claim, which is not supported.
    let has_endpoint = !endpoint.is_empty();
    Ok(has_endpoint.then(|| ClaimSource { claim: claim.to_string(), endpoint, access_token }))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a test fails by panicking
mod tests {
    use knarr_json_core::json;

    use super::*;

    #[test]
    fn distributed_claim_source_is_resolved_from_the_token() {
        let describe = |claims: &Value| match source(claims, "groups") {
            Ok(None) => "-".to_string(),
            Ok(Some(source)) => format!("{} {}", source.endpoint, source.access_token),
            Err(why) => why,
        };

        let claims = json!({"_claim_names": {"groups": "a", "other": "b"},
            "_claim_sources": {"a": {"endpoint": "https://a", "access_token": "t"},
                "b": {"endpoint": "https://b"}}});
        assert_eq!(describe(&claims), "https://a t");

        let with = |field: &str, value: Value| {
            let mut claims = claims.clone();
            claims[field] = value;
            describe(&claims)
        };
        assert_eq!(with("groups", json!(["own"])), "-");
        assert_eq!(with("_claim_names", json!({"other": "b"})), "-");
        assert_eq!(with("_claim_names", json!({"groups": "b"})), "https://b ");
        assert_eq!(with("_claim_sources", json!({"a": {"JWT": "aggregated"}})), "-");
        assert!(with("_claim_names", json!({"groups": 1})).contains("claim names"));
        assert!(with("_claim_names", json!({"groups": "c"})).contains("a source c missing"));
        assert!(with("_claim_sources", json!([])).contains("claim sources"));

        let mut without_sources = claims;
        without_sources.as_object_mut().unwrap().remove("_claim_sources");
        assert_eq!(describe(&without_sources), "oidc: no claim sources");
    }
}
