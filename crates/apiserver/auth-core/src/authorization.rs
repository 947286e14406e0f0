//! `AuthorizationConfiguration` (apiserver.config.k8s.io/v1): the ordered chain of authorizers.

use alloc::borrow::ToOwned;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::names;
use knarr_cel_core::{Environment, Program, Type};
use knarr_gostd_core::duration::parse_lenient;
use knarr_json_core::Value;
use serde::{Deserialize, Deserializer};

use crate::compile;

const GROUP: &str = "apiserver.config.k8s.io/";
/// The cost limit of all conditions of a webhook for one request.
const LIMIT: u64 = 10_000_000;
const OBJECTS: &[(&str, &str)] = &[
    ("kubernetes.SelectorRequirement", "key: string; operator: string; values: list(string)"),
    (
        "kubernetes.SelectorAttributes",
        "rawSelector: string; requirements: list(kubernetes.SelectorRequirement)",
    ),
    (
        "kubernetes.ResourceAttributes",
        "namespace: string; verb: string; group: string; version: string; resource: string; \
         subresource: string; name: string; fieldSelector: kubernetes.SelectorAttributes; \
         labelSelector: kubernetes.SelectorAttributes",
    ),
    ("kubernetes.NonResourceAttributes", "path: string; verb: string"),
    (
        "kubernetes.SubjectAccessReviewSpec",
        "resourceAttributes: kubernetes.ResourceAttributes; \
         nonResourceAttributes: kubernetes.NonResourceAttributes; user: string; \
         groups: list(string); extra: map(string, list(string)); uid: string",
    ),
];

/// One authorizer in the chain. The first to allow or deny decides.
#[derive(Clone, Debug)]
pub enum Authorizer {
    /// Allows everything.
    AlwaysAllow,
    /// Denies everything that no earlier authorizer allowed.
    AlwaysDeny,
    /// The Node authorizer.
    Node,
    /// Roles and their bindings.
    Rbac,
    /// An external webhook.
    Webhook(Webhook),
}

/// A server that answers SubjectAccessReviews.
#[derive(Clone, Debug)]
pub struct Webhook {
    /// The webhook's name in the configuration.
    pub name: String,
    /// The webhook's kubeconfig.
    pub config: String,
    /// How long it may take.
    pub timeout: Duration,
    /// How long allowed decisions are cached.
    pub authorized: Duration,
    /// How long other decisions are cached.
    pub unauthorized: Duration,
    /// Whether a request is denied when the webhook fails.
    pub denies_on_failure: bool,
    conditions: Vec<Program>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct File {
    kind: String,
    api_version: String,
    authorizers: Vec<AuthorizerConfiguration>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AuthorizerConfiguration {
    #[serde(rename = "type")]
    kind: String,
    name: String,
    webhook: Option<WebhookConfiguration>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct WebhookConfiguration {
    #[serde(deserialize_with = "duration")]
    timeout: Duration,
    #[serde(
        rename = "authorizedTTL",
        default = "default_authorized_ttl",
        deserialize_with = "duration"
    )]
    authorized: Duration,
    #[serde(
        rename = "unauthorizedTTL",
        default = "default_unauthorized_ttl",
        deserialize_with = "duration"
    )]
    unauthorized: Duration,
    subject_access_review_version: String,
    #[serde(default)]
    match_condition_subject_access_review_version: String,
    failure_policy: FailurePolicy,
    connection_info: ConnectionInfo,
    #[serde(default)]
    match_conditions: Vec<MatchCondition>,
}

#[derive(Clone, Copy, Deserialize, PartialEq, Eq)]
enum FailurePolicy {
    NoOpinion,
    Deny,
}

#[derive(Deserialize)]
#[serde(tag = "type", deny_unknown_fields)]
enum ConnectionInfo {
    KubeConfigFile {
        #[serde(rename = "kubeConfigFile")]
        file: String,
    },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MatchCondition {
    expression: String,
}

fn default_authorized_ttl() -> Duration {
    Duration::from_secs(5 * 60)
}

fn default_unauthorized_ttl() -> Duration {
    Duration::from_secs(30)
}

fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    let duration = parse_lenient(&String::deserialize(from)?);
    let duration = duration.map_err(serde::de::Error::custom)?;
    let positive = duration.try_into().ok().filter(|duration: &Duration| !duration.is_zero());
    positive.ok_or_else(|| serde::de::Error::custom("must be > 0s"))
}

fn environment() -> Environment {
    let declare = |environment: Environment, (name, fields): &(&str, &str)| {
        let fields = fields.split("; ").filter_map(|field| field.split_once(": "));
        environment.object(name, fields.map(|(name, ty)| (name.to_owned(), Type::parse(ty))))
    };
    let request = Type::object("kubernetes.SubjectAccessReviewSpec");
    OBJECTS.iter().fold(Environment::default(), declare).variable("request", request)
}

impl Authorizer {
    /// The authorizers that a configuration names.
    ///
    /// # Errors
    /// If the input is invalid; the error describes the problem.
    pub fn read<'de>(tree: impl Deserializer<'de>) -> Result<Vec<Self>, String> {
        let File { kind, api_version, authorizers } =
            File::deserialize(tree).map_err(|error| error.to_string())?;
        if kind != "AuthorizationConfiguration" || !api_version.starts_with(GROUP) {
            let wanted = "AuthorizationConfiguration of \"apiserver.config.k8s.io/v1\"";
            return Err(format!("{kind} of {api_version:?} is not an {wanted}"));
        }
        if authorizers.is_empty() {
            let detail = "at least one authorization mode must be defined";
            return Err(format!("authorizers: Required value: {detail}"));
        }

        let mut names = BTreeSet::new();
        let mut kinds = BTreeSet::new();
        let mut parsed = Vec::new();
        for (index, entry) in authorizers.into_iter().enumerate() {
            let is_duplicate_kind = entry.kind != "Webhook" && !kinds.insert(entry.kind.clone());
            if is_duplicate_kind || !names.insert(entry.name.clone()) {
                return Err(format!("authorizers[{index}]: Duplicate value: {:?}", entry.name));
            }
            parsed.push(Self::of(entry).map_err(|error| format!("authorizers[{index}].{error}"))?);
        }
        Ok(parsed)
    }

    /// One without settings, by its name in `--authorization-mode`.
    ///
    /// # Errors
    /// If the name is unknown.
    pub fn named(kind: &str) -> Result<Self, String> {
        Ok(match kind {
            "AlwaysAllow" => Self::AlwaysAllow,
            "AlwaysDeny" => Self::AlwaysDeny,
            "Node" => Self::Node,
            "RBAC" => Self::Rbac,
            _ => {
                let supported =
                    r#"supported values: "AlwaysAllow", "AlwaysDeny", "Node", "RBAC", "Webhook""#;
                return Err(format!("type: Unsupported value: {kind:?}: {supported}"));
            }
        })
    }

    fn of(one: AuthorizerConfiguration) -> Result<Self, String> {
        let AuthorizerConfiguration { kind, name, webhook } = one;
        names::dns1123_subdomain(&name)
            .map_err(|why| format!("name: Invalid value: {name:?}: {why}"))?;
        match (&*kind, webhook) {
            ("Webhook", Some(webhook)) => Webhook::new(name, webhook).map(Self::Webhook),
            ("Webhook", None) => Err("webhook: Required value: required when type=Webhook".into()),
            (_, Some(_)) => {
                Err("webhook: Invalid value: may only be specified when type=Webhook".into())
            }
            (kind, None) => Self::named(kind),
        }
    }
}

impl Webhook {
    fn new(name: String, webhook: WebhookConfiguration) -> Result<Self, String> {
        let WebhookConfiguration { timeout, authorized, unauthorized, .. } = webhook;
        if timeout > Duration::from_secs(30) {
            return Err("webhook.timeout: Invalid value: must be > 0s and <= 30s".to_string());
        }

        for (field, version, is_needed) in [
            ("subjectAccessReviewVersion", &webhook.subject_access_review_version, true),
            (
                "matchConditionSubjectAccessReviewVersion",
                &webhook.match_condition_subject_access_review_version,
                !webhook.match_conditions.is_empty(),
            ),
        ] {
            if is_needed && version != "v1" {
                let detail = "supported values: \"v1\"";
                return Err(format!("webhook.{field}: Unsupported value: {version:?}: {detail}"));
            }
        }

        let environment = environment();
        let conditions = webhook.match_conditions.iter().enumerate().map(|(index, condition)| {
            compile(&environment, &condition.expression, Some(&Type::Bool))
                .map_err(|detail| format!("webhook.matchConditions[{index}].{detail}"))
        });

        let ConnectionInfo::KubeConfigFile { file } = webhook.connection_info;
        Ok(Self {
            name,
            config: file,
            timeout,
            authorized,
            unauthorized,
            denies_on_failure: webhook.failure_policy == FailurePolicy::Deny,
            conditions: conditions.collect::<Result<_, _>>()?,
        })
    }

    /// Whether its match conditions select a request (the `spec` of a SubjectAccessReview).
    ///
    /// # Errors
    /// If a match condition cannot be evaluated.
    pub fn matches_conditions(&self, spec: &Value) -> Result<bool, knarr_cel_core::Error> {
        let activation = BTreeMap::from([("request", knarr_cel_core::Value::from(spec))]);
        let mut budget = LIMIT;
        let mut first_error = None;

        // A false condition takes precedence over the errors of others.
        for condition in &self.conditions {
            let evaluation = condition.evaluate(&activation, budget);
            budget = budget.saturating_sub(evaluation.cost);
            match evaluation.result {
                Ok(knarr_cel_core::Value::Bool(true)) => {}
                Ok(_) => return Ok(false),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }

        first_error.map_or(Ok(true), Err)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a test fails by panicking
mod tests {
    use super::*;
    use knarr_json_core::json;

    const WEBHOOK: &str = "{type: Webhook, name: w, webhook: {timeout: 3s, failurePolicy: Deny, \
         subjectAccessReviewVersion: v1, matchConditionSubjectAccessReviewVersion: v1, \
         connectionInfo: {type: KubeConfigFile, kubeConfigFile: /a}, \
         matchConditions: [CONDITION]}}";

    fn read(authorizers: &str) -> Result<Vec<Authorizer>, String> {
        let text = format!(
            "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthorizationConfiguration\n\
             authorizers: {authorizers}\n"
        );
        Authorizer::read(&serde_saphyr::from_str::<Value>(&text).unwrap())
    }

    #[test]
    fn authorization_webhook_is_called_only_if_match_conditions_hold() {
        let conditions = "{expression: has(request.resourceAttributes)}, \
             {expression: request.resourceAttributes.namespace == 'a'}";
        let authorizers =
            format!("[{}, {{type: RBAC, name: r}}]", WEBHOOK.replace("CONDITION", conditions));
        let [Authorizer::Webhook(webhook), Authorizer::Rbac] = &read(&authorizers).unwrap()[..]
        else {
            panic!("other authorizers");
        };

        let matches = |spec| webhook.matches_conditions(&spec);
        assert_eq!(matches(json!({"resourceAttributes": {"namespace": "a"}})), Ok(true));
        assert_eq!(matches(json!({"resourceAttributes": {"namespace": "b"}})), Ok(false));
        assert_eq!(matches(json!({"nonResourceAttributes": {"path": "/"}})), Ok(false));
        assert!(matches(json!({"resourceAttributes": {}})).is_err());
        assert_eq!(webhook.authorized, Duration::from_secs(300));
    }

    #[test]
    fn invalid_authorization_configuration_is_rejected() {
        let webhook = |from: &str, to: &str| {
            format!("[{}]", WEBHOOK.replace("CONDITION", "").replace(from, to))
        };

        for (authorizers, expected) in [
            ("[]".to_owned(), "at least one"),
            ("[{type: RBAC, name: a}, {type: RBAC, name: b}]".to_owned(), "Duplicate value"),
            ("[{type: ABAC, name: a}]".to_owned(), "Unsupported value"),
            ("[{type: Webhook, name: a}]".to_owned(), "required when type=Webhook"),
            (webhook("3s", "40s"), "<= 30s"),
            (webhook("failurePolicy: Deny", "failurePolicy: Allow"), "unknown variant"),
            (webhook("ReviewVersion: v1,", "ReviewVersion: v2,"), "Unsupported value: \"v2\""),
            (webhook("[]", "[{expression: request.user}]"), "must evaluate to bool"),
        ] {
            let error = read(&authorizers).unwrap_err();
            assert!(error.contains(expected), "{authorizers}: {error}");
        }
    }
}
