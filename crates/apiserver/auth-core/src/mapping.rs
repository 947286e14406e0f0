//! JWT claim validation and claim mappings: from a token's claims to a user.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::{User, names};
use knarr_cel_core::{Environment, Program, Type};
use knarr_json_core::{Value, json};
use serde::Deserialize;

use crate::compile;
use crate::configuration::Issuer;
use crate::distributed::{self, ClaimSource};

/// The cost limit of one expression.
const LIMIT: u64 = 1_000_000;
const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";

/// `claimMappings`
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClaimMappings {
    username: ClaimOrExpression,
    #[serde(default)]
    groups: ClaimOrExpression,
    #[serde(default)]
    uid: ClaimOrExpression,
    #[serde(default)]
    extra: Vec<ExtraMapping>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ClaimOrExpression {
    claim: String,
    prefix: Option<String>,
    expression: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ExtraMapping {
    key: String,
    value_expression: String,
}

/// `claimValidationRules`
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct ClaimValidationRule {
    claim: String,
    required_value: String,
    expression: String,
    message: String,
}

/// `userValidationRules`
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct UserValidationRule {
    expression: String,
    #[serde(default)]
    message: String,
}

/// The source of one attribute of the user.
#[derive(Clone, Debug)]
enum Source {
    Claim { name: String, prefix: String },
    Expression(Program),
}

/// A condition, and its failure message.
#[derive(Clone, Debug)]
struct Rule {
    condition: Program,
    message: String,
}

/// Maps the tokens of one issuer to users.
#[derive(Clone, Debug)]
pub struct Authenticator {
    /// The issuer of the tokens.
    pub issuer: Issuer,
    username: Source,
    groups: Option<Source>,
    uid: Option<Source>,
    extra: Vec<(String, Program)>,
    required: Vec<(String, String)>,
    claim_rules: Vec<Rule>,
    user_rules: Vec<Rule>,
}

fn claims() -> Environment {
    Environment::default().variable("claims", Type::map(Type::String, Type::Dyn))
}

fn user() -> Environment {
    let fields = "username: string; uid: string; groups: list(string); \
                  extra: map(string, list(string))";
    let fields = fields.split("; ").filter_map(|field| field.split_once(": "));
    Environment::default()
        .object("kubernetes.UserInfo", fields.map(|(name, ty)| (name.to_owned(), Type::parse(ty))))
        .variable("user", Type::object("kubernetes.UserInfo"))
}

/// Whether an expression reads a claim.
fn reads(expression: &str, claim: &str) -> bool {
    ["claims.", "claims.?"].iter().any(|before| {
        let read = format!("{before}{claim}");
        let mut rest = expression.split(&*read).skip(1);
        rest.any(|rest| !rest.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_'))
    })
}

impl ClaimOrExpression {
    fn source(&self, prefix_rule: Prefix) -> Result<Option<Source>, String> {
        let requires_prefix = prefix_rule == Prefix::Required;
        match (&*self.claim, &*self.expression) {
            ("", "") => Ok(None),
            (name, "") => match &self.prefix {
                None if requires_prefix => {
                    Err("prefix: Required value: prefix is required when claim \
                         is set. It can be set to an empty string to disable \
                         prefixing"
                        .to_string())
                }
                prefix => {
                    let prefix = prefix.clone().unwrap_or_default();
                    Ok(Some(Source::Claim { name: name.to_owned(), prefix }))
                }
            },
            ("", _) if self.prefix.is_some() => {
                Err("prefix: Invalid value: may not be specified when expression is set".into())
            }
            ("", text) => Ok(Some(Source::Expression(compile(&claims(), text, None)?))),
            _ => Err("expression: Invalid value: claim and expression can't both be set".into()),
        }
    }
}

impl ClaimValidationRule {
    /// Refuses fields that belong to the other form of rule, instead of ignoring them.
    fn check(&self) -> Result<(), String> {
        let forbid = |field: &str, value: &str, other_field: &str| match value {
            "" => Ok(()),
            _ => Err(format!(
                "{field}: Invalid value: {value:?}: may not be specified when {other_field} is set"
            )),
        };

        match (&*self.claim, &*self.expression) {
            ("", "") => Err("Required value: claim or expression is required".into()),
            (_, "") => forbid("message", &self.message, "claim"),
            ("", _) => forbid("requiredValue", &self.required_value, "expression"),
            (claim, _) => {
                Err(format!("Invalid value: {claim:?}: claim and expression can't both be set"))
            }
        }
    }
}

impl ExtraMapping {
    fn check(&self) -> Result<(), String> {
        let invalid = |detail: &str| Err(format!("key: Invalid value: {:?}: {detail}", self.key));
        let parts = self.key.split_once('/').filter(|(_, path)| !path.is_empty());
        let Some((domain, _)) = parts else {
            return invalid("must be a domain-prefixed path (such as \"acme.io/foo\")");
        };
        if names::dns1123_subdomain(domain).is_err() || self.key.contains(char::is_uppercase) {
            return invalid("must be lowercase, and begin with a domain");
        }

        let is_under = |parent: &&str| domain == *parent || domain.ends_with(&format!(".{parent}"));
        if ["kubernetes.io", "k8s.io"].iter().any(is_under) {
            return invalid(
                "k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use",
            );
        }
        Ok(())
    }
}

impl Authenticator {
    /// Compiles the claim mappings and validation rules.
    ///
    /// # Errors
    /// A mapping or rule is invalid.
    pub(crate) fn new(
        issuer: Issuer,
        mappings: ClaimMappings,
        claim_rules: Vec<ClaimValidationRule>,
        user_rules: Vec<UserValidationRule>,
    ) -> Result<Self, String> {
        check_email_is_verified(&mappings, &claim_rules)?;

        for (index, rule) in claim_rules.iter().enumerate() {
            rule.check().map_err(|error| format!("claimValidationRules[{index}].{error}"))?;
        }

        let ClaimMappings { username, groups, uid, extra } = mappings;
        let in_mapping =
            |field: &'static str| move |error: String| format!("claimMappings.{field}.{error}");
        let username = username
            .source(Prefix::Required)
            .map_err(in_mapping("username"))?
            .ok_or("claimMappings.username: Required value: claim or expression is required")?;
        let groups = groups.source(Prefix::Required).map_err(in_mapping("groups"))?;
        let uid = uid.source(Prefix::Optional).map_err(in_mapping("uid"))?;

        let mut extra_programs = Vec::new();
        for mapping in &extra {
            mapping.check().map_err(in_mapping("extra"))?;
            let program =
                compile(&claims(), &mapping.value_expression, None).map_err(in_mapping("extra"))?;
            extra_programs.push((mapping.key.clone(), program));
        }

        let mut required = Vec::new();
        let mut compiled_claim_rules = Vec::new();
        for rule in claim_rules {
            if rule.claim.is_empty() {
                let compiled = compile_rule(&claims(), &rule.expression, rule.message)
                    .map_err(|error| format!("claimValidationRules.{error}"))?;
                compiled_claim_rules.push(compiled);
            } else {
                required.push((rule.claim, rule.required_value));
            }
        }

        let user_rules = user_rules
            .into_iter()
            .map(|rule| compile_rule(&user(), &rule.expression, rule.message))
            .collect::<Result<_, String>>()
            .map_err(|error| format!("userValidationRules.{error}"))?;

        Ok(Self {
            issuer,
            username,
            groups,
            uid,
            extra: extra_programs,
            required,
            claim_rules: compiled_claim_rules,
            user_rules,
        })
    }

    /// The endpoint for the user's groups, if they are a distributed claim.
    ///
    /// # Errors
    /// If the distributed claim is malformed.
    pub fn groups_elsewhere(&self, claims: &Value) -> Result<Option<ClaimSource>, String> {
        match &self.groups {
            Some(Source::Claim { name, .. }) => distributed::source(claims, name),
            _ => Ok(None),
        }
    }

    /// Maps a token's claims to a user.
    ///
    /// # Errors
    /// If the claims do not map to a valid user.
    pub fn user(&self, claims: &Value) -> Result<User, String> {
        let activation = BTreeMap::from([("claims", knarr_cel_core::Value::from(claims))]);
        let read = |source: &Source| source.read(claims, &activation);

        let name = match &read(&self.username)?[..] {
            [name] if !name.is_empty() => name.clone(),
            _ => return Err("oidc: the username must be a non-empty string".to_string()),
        };
        let is_email = matches!(&self.username, Source::Claim { name, .. } if name == "email");
        if is_email && claims.get("email_verified").is_some_and(|verified| *verified != true) {
            return Err("oidc: email not verified".to_string());
        }

        let groups = match &self.groups {
            None => Vec::new(),
            Some(Source::Claim { name, .. }) if claims.get(name).is_none() => Vec::new(),
            Some(source) => read(source)?,
        };
        let uid = match &self.uid {
            Some(source) => read(source)?.concat(),
            None => String::new(),
        };

        let mut extra = BTreeMap::new();
        if let Some(id) = claims["jti"].as_str().filter(|id| !id.is_empty()) {
            extra.insert(CREDENTIAL_ID.to_owned(), [format!("JTI={id}")].into());
        }
        for (key, program) in &self.extra {
            let values = texts(program, &activation)?;
            if !values.is_empty() {
                extra.insert(key.clone(), values);
            }
        }

        let user = User { name, uid, groups, extra };
        self.check_rules(claims, &activation, &user)?;
        Ok(user)
    }

    fn check_rules(
        &self,
        claims: &Value,
        activation: &Variables,
        user: &User,
    ) -> Result<(), String> {
        for (claim, wanted) in &self.required {
            match claims.get(claim) {
                None => {
                    return Err(format!("oidc: required claim {claim} not present in ID token"));
                }
                Some(actual) if actual == wanted => {}
                Some(_) => {
                    return Err(format!("oidc: required claim {claim} value does not match"));
                }
            }
        }

        let info = json!({"username": user.name, "uid": user.uid, "groups": user.groups,
            "extra": user.extra});
        let user_variables = BTreeMap::from([("user", knarr_cel_core::Value::from(&info))]);

        let claim_rules = self.claim_rules.iter().map(|rule| (rule, activation));
        let mut rules =
            claim_rules.chain(self.user_rules.iter().map(|rule| (rule, &user_variables)));
        rules.try_for_each(|(rule, activation)| match run(&rule.condition, activation)? {
            knarr_cel_core::Value::Bool(true) => Ok(()),
            _ => Err(format!("oidc: {}", rule.message)),
        })
    }
}

/// Whether a mapping from a claim must set `prefix`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Prefix {
    Required,
    Optional,
}

/// A username may come from `claims.email` only if an expression reads `claims.email_verified`.
fn check_email_is_verified(
    mappings: &ClaimMappings,
    claim_rules: &[ClaimValidationRule],
) -> Result<(), String> {
    let ClaimMappings { username, extra, .. } = mappings;
    let verifies = |text: &String| reads(text, "email_verified");
    let is_verified = verifies(&username.expression)
        || extra.iter().any(|extra| verifies(&extra.value_expression))
        || claim_rules.iter().any(|rule| verifies(&rule.expression));
    if is_verified || !reads(&username.expression, "email") {
        return Ok(());
    }

    let detail = "claims.email_verified must be used in claimMappings.username.expression or \
                  claimMappings.extra[*].valueExpression or claimValidationRules[*].expression \
                  when claims.email is used in claimMappings.username.expression";
    Err(format!("claimMappings.username.expression: Invalid value: {detail}"))
}

fn compile_rule(
    environment: &Environment,
    expression: &str,
    message: String,
) -> Result<Rule, String> {
    let condition = compile(environment, expression, Some(&Type::Bool))?;
    let message = match &*message {
        "" => format!("validation expression '{expression}' failed"),
        _ => message,
    };
    Ok(Rule { condition, message })
}

type Variables = BTreeMap<&'static str, knarr_cel_core::Value>;

fn run(program: &Program, activation: &Variables) -> Result<knarr_cel_core::Value, String> {
    program.evaluate(activation, LIMIT).result.map_err(|error| format!("oidc: {error}"))
}

/// Evaluates to a string or a list of strings. Empty ones are dropped.
fn texts(program: &Program, activation: &Variables) -> Result<Vec<String>, String> {
    let text = |value: &knarr_cel_core::Value| {
        let bad = || "oidc: expression must return a string or a list of strings".to_string();
        value.as_str().map(str::to_owned).ok_or_else(bad)
    };
    let texts: Result<Vec<String>, String> = match run(program, activation)? {
        knarr_cel_core::Value::Null => Ok(Vec::new()),
        knarr_cel_core::Value::List(list) => list.items.iter().map(text).collect(),
        value => text(&value).map(|text| [text].into()),
    };
    Ok(texts?.into_iter().filter(|text| !text.is_empty()).collect())
}

impl Source {
    fn read(&self, claims: &Value, activation: &Variables) -> Result<Vec<String>, String> {
        let (name, prefix) = match self {
            Self::Expression(program) => return texts(program, activation),
            Self::Claim { name, prefix } => (name, prefix),
        };

        let invalid = |problem: &str| format!("oidc: parse claim {name:?}: {problem}");
        let with_prefix = |value: &Value| {
            let text = value.as_str().ok_or_else(|| invalid("not a string"))?;
            Ok(format!("{prefix}{text}"))
        };

        match claims.get(name) {
            None => Err(invalid("claim not present")),
            Some(Value::Null) => Ok(Vec::new()),
            Some(Value::Array(items)) => items.iter().map(with_prefix).collect(),
            Some(value) => Ok([with_prefix(value)?].into()),
        }
    }
}
