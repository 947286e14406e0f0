//! Parses `AuthenticationConfiguration` and validates it as upstream does.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use serde::{Deserialize, Deserializer};

use crate::mapping::{Authenticator, ClaimMappings, ClaimValidationRule, UserValidationRule};

const GROUP: &str = "apiserver.config.k8s.io/";

/// The trusted JWT issuers and the settings for anonymous requests.
#[derive(Clone, Debug, Default)]
pub struct Configuration {
    /// One for each issuer.
    pub jwt: Vec<Authenticator>,
    /// The settings for anonymous requests, if configured.
    pub anonymous: Option<Anonymous>,
}

/// The settings for anonymous requests.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct Anonymous {
    enabled: bool,
    #[serde(default)]
    conditions: Vec<AnonymousCondition>,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
struct AnonymousCondition {
    path: String,
}

impl Anonymous {
    /// Allows anonymous requests on all paths, or on none.
    pub fn everywhere(enabled: bool) -> Self {
        Self { enabled, conditions: Vec::new() }
    }

    /// Whether anonymous requests are allowed at a path.
    pub fn takes(&self, path: &str) -> bool {
        let Self { enabled, conditions } = self;
        *enabled && (conditions.is_empty() || conditions.iter().any(|only| only.path == path))
    }
}

/// A JWT issuer and its accepted audiences.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Issuer {
    /// The `iss` value, and by default the base URL of the discovery document.
    pub url: String,
    /// Overrides the URL of the discovery document.
    #[serde(default, rename = "discoveryURL")]
    pub discovery_url: Option<String>,
    /// The CA bundle in PEM; empty uses the system's roots.
    #[serde(default)]
    pub certificate_authority: String,
    /// A token must have at least one of these audiences.
    pub audiences: Vec<String>,
    #[serde(default)]
    audience_match_policy: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct File {
    kind: String,
    api_version: String,
    #[serde(default)]
    jwt: Vec<JwtAuthenticator>,
    anonymous: Option<Anonymous>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct JwtAuthenticator {
    issuer: Issuer,
    #[serde(default, rename = "claimValidationRules")]
    claims: Vec<ClaimValidationRule>,
    #[serde(rename = "claimMappings")]
    mappings: ClaimMappings,
    #[serde(default, rename = "userValidationRules")]
    users: Vec<UserValidationRule>,
}

impl Configuration {
    /// Parses a configuration. No entry may use `cluster_issuer`.
    ///
    /// # Errors
    /// If the input is invalid; the error describes the problem.
    pub fn read<'de>(tree: impl Deserializer<'de>, cluster_issuer: &str) -> Result<Self, String> {
        let File { kind, api_version, jwt, anonymous } =
            File::deserialize(tree).map_err(|error| error.to_string())?;
        if kind != "AuthenticationConfiguration" || !api_version.starts_with(GROUP) {
            let wanted = "AuthenticationConfiguration of \"apiserver.config.k8s.io/v1\"";
            return Err(format!("{kind} of {api_version:?} is not an {wanted}"));
        }

        if anonymous.as_ref().is_some_and(|it| !it.enabled && !it.conditions.is_empty()) {
            let detail = "enabled should be set to true when conditions are defined";
            return Err(format!("anonymous.conditions: Invalid value: {detail}"));
        }

        let mut authenticators = Vec::<Authenticator>::new();
        for (index, JwtAuthenticator { issuer, claims, mappings, users }) in
            jwt.into_iter().enumerate()
        {
            let with_path = |detail| format!("jwt[{index}].{detail}");
            issuer.check(cluster_issuer).map_err(|detail| with_path(format!("issuer.{detail}")))?;
            if authenticators.iter().any(|other| other.issuer.url == issuer.url) {
                return Err(with_path(format!("issuer.url: Duplicate value: {:?}", issuer.url)));
            }
            authenticators
                .push(Authenticator::new(issuer, mappings, claims, users).map_err(with_path)?);
        }
        Ok(Self { jwt: authenticators, anonymous })
    }
}

impl Issuer {
    fn check(&self, cluster_issuer: &str) -> Result<(), String> {
        let Self { url, discovery_url, audiences, audience_match_policy, .. } = self;
        if url == cluster_issuer {
            let detail = "URL must not overlap with disallowed issuers";
            return Err(format!("url: Invalid value: {url:?}: {detail}"));
        }
        check_url(url).map_err(|detail| format!("url: Invalid value: {url:?}: {detail}"))?;

        if let Some(discovery) = discovery_url {
            let invalid = |detail| format!("discoveryURL: Invalid value: {discovery:?}: {detail}");
            check_url(discovery).map_err(invalid)?;
            if discovery.trim_end_matches('/') == url.trim_end_matches('/') {
                return Err(invalid("discoveryURL must be different from URL"));
            }
        }

        match (&audiences[..], &**audience_match_policy) {
            ([], _) => Err("audiences: Required value: at least one is required".to_string()),
            (audiences, _) if audiences.iter().any(String::is_empty) => {
                Err("audiences: Required value: an audience must not be empty".to_string())
            }
            ([_], "") | (_, "MatchAny") => Ok(()),
            (_, other) => Err(format!(
                "audienceMatchPolicy: Invalid value: {other:?}: audienceMatchPolicy must be \
                 MatchAny for multiple audiences"
            )),
        }
    }
}

fn check_url(url: &str) -> Result<(), &'static str> {
    let rest = url.strip_prefix("https://").ok_or("URL scheme must be https")?;
    let host = rest.split('/').next().unwrap_or_default();
    match () {
        () if host.contains('@') => Err("URL must not contain a username or password"),
        () if rest.contains('?') => Err("URL must not contain a query"),
        () if rest.contains('#') => Err("URL must not contain a fragment"),
        () if host.is_empty() => Err("URL must have a host"),
        () => Ok(()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a test fails by panicking
mod tests {
    use super::*;

    fn read(rest: &str) -> Result<Configuration, String> {
        let head = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\n";
        let tree: knarr_json_core::Value =
            serde_saphyr::from_str(&format!("{head}{rest}")).unwrap();
        Configuration::read(&tree, "https://own")
    }

    fn with(jwt: &str) -> Result<Authenticator, String> {
        let issuer = "issuer: {url: 'https://a', audiences: [us]}";
        let username = "username: {claim: sub, prefix: 'a:'}";
        let jwt = jwt.replace("ISSUER", issuer).replace("USERNAME", username);
        read(&format!("jwt: [{{{jwt}}}]\n")).map(|mut read| read.jwt.remove(0))
    }

    /// kube-apiserver 1.34 accepts `"groups": null`.
    #[test]
    fn null_claim_means_no_groups_but_is_no_username() {
        let jwt = "ISSUER, claimMappings: {USERNAME, groups: {claim: groups, prefix: 'g:'}}";
        let authenticator = with(jwt).unwrap();

        let user = authenticator.user(&knarr_json_core::json!({"sub": "ann", "groups": null}));
        assert!(user.unwrap().groups.is_empty());
        assert!(authenticator.user(&knarr_json_core::json!({"sub": null})).is_err());
    }

    #[test]
    fn jwt_claims_are_mapped_to_a_user() {
        let claims = knarr_json_core::json!({"sub": "ann", "groups": "one", "teams": ["x", "", "y"],
            "email": "ann@a", "email_verified": true, "jti": "7", "admin": true});

        for (jwt, expected) in [
            ("ISSUER, claimMappings: {USERNAME}", Ok("a:ann  []")),
            (
                "ISSUER, claimMappings: {USERNAME, groups: {claim: groups, prefix: 'g:'},
                 uid: {claim: jti}}",
                Ok("a:ann 7 [\"g:one\"]"),
            ),
            (
                "ISSUER, claimMappings: {username: {expression: 'claims.email.split(\"@\")[0]'},
                 groups: {expression: claims.teams}, extra: [{key: example.com/admin,
                 valueExpression: 'claims.admin ? \"yes\" : \"\"'}]},
                 claimValidationRules: [{expression: claims.email_verified}]",
                Ok("ann  [\"x\", \"y\"] example.com/admin=yes"),
            ),
            (
                "ISSUER, claimMappings: {username: {claim: email, prefix: ''}},
                 claimValidationRules: [{claim: sub, requiredValue: bob}]",
                Err("required claim sub value does not match"),
            ),
            (
                "ISSUER, claimMappings: {USERNAME}, claimValidationRules:
                 [{expression: claims.sub == 'bob', message: only bob}]",
                Err("only bob"),
            ),
            (
                "ISSUER, claimMappings: {USERNAME}, userValidationRules:
                 [{expression: '!user.username.startsWith(\"a:\")', message: no a}]",
                Err("no a"),
            ),
            (
                "ISSUER, claimMappings: {username: {claim: name, prefix: ''}}",
                Err("claim not present"),
            ),
        ] {
            let user = with(jwt).unwrap().user(&claims).map(|user| {
                let mut text = format!("{} {} {:?}", user.name, user.uid, user.groups);
                let extra = user.extra.iter().filter(|(key, _)| key.starts_with("example"));
                extra.for_each(|(key, values)| text += &format!(" {key}={}", values.join(",")));
                text
            });

            match (user, expected) {
                (Ok(user), Ok(expected)) => assert_eq!(user, expected, "{jwt}"),
                (Err(error), Err(expected)) => assert!(error.contains(expected), "{jwt}: {error}"),
                (user, _) => panic!("{jwt}: {user:?}"),
            }
        }
    }

    #[test]
    fn unverified_email_is_rejected_as_a_username() {
        let by_email = "ISSUER, claimMappings: {username: {claim: email, prefix: ''}}";
        let claims = knarr_json_core::json!({"email": "a@b", "email_verified": false});
        assert!(with(by_email).unwrap().user(&claims).unwrap_err().contains("email not verified"));
        let unseen = "ISSUER, claimMappings: {username: {expression: claims.email}}";
        assert!(with(unseen).unwrap_err().contains("claims.email_verified must be used"));
    }

    #[test]
    fn invalid_authentication_configuration_is_rejected() {
        let issuer =
            |issuer: &str| with(&format!("issuer: {{{issuer}}}, claimMappings: {{USERNAME}}"));
        for (issuer_text, expected) in [
            ("url: 'http://a', audiences: [a]", "scheme must be https"),
            ("url: 'https://own', audiences: [a]", "disallowed issuers"),
            ("url: 'https://u:p@a', audiences: [a]", "username or password"),
            ("url: 'https://a?b', audiences: [a]", "must not contain a query"),
            ("url: 'https://a', audiences: []", "audiences: Required value"),
            ("url: 'https://a', audiences: [a, b]", "must be MatchAny"),
            ("url: 'https://a', audiences: [a], discoveryURL: 'https://a/'", "must be different"),
        ] {
            let error = issuer(issuer_text).unwrap_err();
            assert!(error.contains(expected), "{issuer_text}: {error}");
        }

        for (jwt, expected) in [
            ("ISSUER, claimMappings: {username: {claim: sub}}", "prefix is required"),
            ("ISSUER, claimMappings: {username: {}}", "claim or expression is required"),
            (
                "ISSUER, claimMappings: {username: {expression: claims.sub, prefix: 'a:'}}",
                "prefix: Invalid value: may not be specified when expression is set",
            ),
            (
                "ISSUER, claimMappings: {USERNAME},
                 claimValidationRules: [{claim: a, expression: 'true'}]",
                "claimValidationRules[0].Invalid value: \"a\": claim and expression can't both",
            ),
            (
                "ISSUER, claimMappings: {USERNAME},
                 claimValidationRules: [{requiredValue: a, expression: 'true'}]",
                "requiredValue: Invalid value: \"a\": may not be specified when expression is set",
            ),
            ("ISSUER, claimMappings: {username: {expression: 'claims.'}}", "compilation failed"),
            (
                "ISSUER, claimMappings: {USERNAME, extra: [{key: k8s.io/a, valueExpression: '1'}]}",
                "reserved for Kubernetes",
            ),
            (
                "ISSUER, claimMappings: {USERNAME, extra: [{key: a, valueExpression: '1'}]}",
                "domain-prefixed path",
            ),
            (
                "ISSUER, claimMappings: {USERNAME}, claimValidationRules: [{expression: '1'}]",
                "must evaluate to bool",
            ),
        ] {
            let error = with(jwt).unwrap_err();
            assert!(error.contains(expected), "{jwt}: {error}");
        }

        let twice = "jwt: [A, A]\n".replace(
            'A',
            "{issuer: {url: 'https://a', audiences: [u]}, \
             claimMappings: {username: {claim: s, prefix: ''}}}",
        );
        assert!(read(&twice).unwrap_err().contains("Duplicate value"));
    }

    #[test]
    fn anonymous_auth_is_limited_to_the_configured_paths() {
        let anonymous = |text| read(text).map(|read| read.anonymous.unwrap());
        let some = anonymous("anonymous: {enabled: true, conditions: [{path: /livez}]}\n").unwrap();
        assert!(some.takes("/livez") && !some.takes("/api"));
        assert!(!anonymous("anonymous: {enabled: false}\n").unwrap().takes("/livez"));
        let odd = anonymous("anonymous: {enabled: false, conditions: [{path: /livez}]}\n");
        assert!(odd.unwrap_err().contains("should be set to true"));
    }
}
