//! Authentication and authorization of requests.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{GroupResource, ObjectKey, Reason, Status};
use knarr_auth_core::Authorizer;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq;

use crate::authz_webhook::Verdict;
use crate::call::{Access, World};
use crate::exchange::Exchange;
use crate::object::text;
use crate::rbac::Attributes;
use crate::request::{Request, RequestInfo, User};
use crate::views::Views;
use crate::{audit, node_authorizer};

/// A token stays valid this long after its bound object's deletion timestamp.
const LEEWAY: SignedDuration = SignedDuration::from_secs(60);

/// The credential of a request. The shell verifies signatures; this crate checks that the bearer
/// still exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    /// No credential.
    None,
    /// A client certificate that the cluster's CA signed.
    Certificate {
        /// The subject's common name: the user.
        name: String,
        /// The subject's organizations: the groups.
        groups: Vec<String>,
        /// The subject's UID attribute; empty without one.
        uid: String,
    },
    /// A client certificate that the cluster's CA signed, with a subject that names no valid user.
    Invalid,
    /// A bearer token that is not one of this server's service account tokens.
    Token(String),
    /// A service account token with a valid signature, audience and lifetime.
    ServiceAccount(Claims),
    /// A user that the shell authenticated: an in-process component, or the bearer of an externally
    /// verified token.
    Component(User),
    /// The user that an authenticated front proxy names in request headers.
    Proxied(User),
}

/// The private claims of a service account token (`kubernetes.io`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claims {
    /// Namespace of the account.
    pub namespace: String,
    /// Name of the account.
    pub name: String,
    /// The account's uid, which distinguishes it from a later account of the same name.
    pub uid: String,
    /// Name and uid of the Pod the token is bound to.
    pub pod: Option<(String, String)>,
    /// Name and uid of the Secret the token is bound to.
    pub secret: Option<(String, String)>,
    /// Name and uid of the node that the Pod runs on, or that the token is bound to.
    pub node: Option<(String, String)>,
    /// For a legacy token, the name of the Secret that must hold it, and the token's SHA-256.
    pub legacy: Option<(String, [u8; 32])>,
    /// The token's own id.
    pub id: String,
}

/// Authenticates a request, with external authenticators if needed.
pub(crate) async fn identify(exchange: &Exchange, request: &Request) -> Result<User, Status> {
    let world = &exchange.world();
    let Access { anonymous, has_other_tokens, .. } = &world.config.access;
    match (&request.credential, authenticate(world, &request.credential)) {
        (Credential::None, _) if !anonymous.takes(&request.path) => Err(unauthorized()),
        (Credential::Token(token), Err(refusal)) if *has_other_tokens && !token.is_empty() => {
            let whose = exchange.verify_token(token.clone(), Vec::new()).await;
            authenticate(&exchange.world(), &whose.ok_or(refusal)?.0)
        }
        (_, user) => user,
    }
}

/// Authenticates a credential locally.
pub(crate) fn authenticate(world: &World, credential: &Credential) -> Result<User, Status> {
    match credential {
        Credential::None => Ok(User::anonymous()),
        Credential::Component(user) | Credential::Proxied(user) => Ok(user.clone()),
        Credential::Certificate { name, groups, uid } => {
            let groups: Vec<&str> = groups.iter().map(String::as_str).collect();
            Ok(User { uid: uid.clone(), ..User::new(name, &groups) })
        }
        Credential::Invalid => Err(unauthorized()),
        Credential::ServiceAccount(claims) => service_account(world, claims),
        Credential::Token(token) => bootstrap_token(world, token),
    }
}

pub(crate) fn is_anonymous(user: &User) -> bool {
    user.name == "system:anonymous" || user.groups.iter().any(|it| it == "system:unauthenticated")
}

fn unauthorized() -> Status {
    Status::new(Reason::Unauthorized, "Unauthorized")
}

/// Checks that a token's service account and bound objects still exist.
fn service_account(world: &World, claims: &Claims) -> Result<User, Status> {
    let lives = |resource: &str, namespace: &str, name: &str, uid: &str| {
        let kind = world.catalog().preferred(GroupResource { group: "", resource })?;
        let object = world.snapshot.tree(kind, &ObjectKey::new(namespace, name))?;
        let deleted = text(&object, "/metadata/deletionTimestamp").parse::<Timestamp>();
        let gone = deleted.is_ok_and(|at| at < world.now - LEEWAY);
        (text(&object, "/metadata/uid") == uid && !gone).then_some(())
    };
    let space = claims.namespace.as_str();
    let account = Some((claims.name.clone(), claims.uid.clone()));
    // A Pod-bound token stays valid if the Pod's node is deleted.
    let node = claims.node.as_ref().filter(|_| claims.pod.is_none());
    for (resource, namespace, bound) in [
        ("serviceaccounts", space, account.as_ref()),
        ("secrets", space, claims.secret.as_ref()),
        ("pods", space, claims.pod.as_ref()),
        ("nodes", "", node),
    ] {
        if let Some((name, uid)) = bound {
            lives(resource, namespace, name, uid).ok_or_else(unauthorized)?;
        }
    }
    if claims.legacy.as_ref().is_some_and(|legacy| !holds_token(world, space, legacy)) {
        return Err(unauthorized());
    }
    let namespace = &claims.namespace;
    let groups = ["system:serviceaccounts", &format!("system:serviceaccounts:{namespace}")];
    let mut user = User::new(format!("system:serviceaccount:{namespace}:{}", claims.name), &groups);
    user.uid = claims.uid.clone();
    let mut extra = |key: &str, value: &str| {
        let key = format!("authentication.kubernetes.io/{key}");
        user.extra.insert(key, [value.to_owned()].into());
    };
    if !claims.id.is_empty() {
        extra("credential-id", &format!("JTI={}", claims.id));
    }
    for (what, bound) in [("pod", &claims.pod), ("node", &claims.node)] {
        if let Some((name, uid)) = bound {
            extra(&format!("{what}-name"), name);
            extra(&format!("{what}-uid"), uid);
        }
    }
    Ok(user)
}

/// Whether a Secret still holds a legacy token, and has not been invalidated for lack of use.
fn holds_token(world: &World, namespace: &str, (name, digest): &(String, [u8; 32])) -> bool {
    let kind = world.catalog().preferred(GroupResource { group: "", resource: "secrets" });
    let secret = kind.and_then(|kind| world.snapshot.tree(kind, &ObjectKey::new(namespace, name)));
    secret.is_some_and(|secret| {
        text(&secret, "/metadata/deletionTimestamp").is_empty()
            && text(&secret, "/metadata/labels/kubernetes.io~1legacy-token-invalid-since")
                .is_empty()
            && secret_data(&secret, "token").is_some_and(|it| Sha256::digest(it)[..] == *digest)
    })
}

/// A bootstrap token: a Secret `bootstrap-token-ID` in kube-system that is not expired.
fn bootstrap_token(world: &World, token: &str) -> Result<User, Status> {
    let (id, secret) = token.split_once('.').ok_or_else(unauthorized)?;
    let plain = |word: &str, length: usize| {
        word.len() == length && word.bytes().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit())
    };
    if !world.config.access.has_bootstrap_tokens || !plain(id, 6) || !plain(secret, 16) {
        return Err(unauthorized());
    }
    let secrets = GroupResource { group: "", resource: "secrets" };
    let kind = world.catalog().preferred(secrets).ok_or_else(unauthorized)?;
    let name = format!("bootstrap-token-{id}");
    let object = world.snapshot.tree(kind, &ObjectKey::new("kube-system", name));
    let object = object.ok_or_else(unauthorized)?;
    let data = |key: &str| secret_data(&object, key).unwrap_or_default();
    let same = data("token-secret").as_bytes().ct_eq(secret.as_bytes());
    // As upstream, an expiration that cannot be parsed counts as expired.
    let end = data("expiration");
    let expired = !end.is_empty() && !end.parse::<Timestamp>().is_ok_and(|at| at > world.now);
    let usable = text(&object, "/type") == "bootstrap.kubernetes.io/token"
        && data("usage-bootstrap-authentication") == "true"
        && text(&object, "/metadata/deletionTimestamp").is_empty();
    if !bool::from(same) || expired || !usable {
        return Err(unauthorized());
    }
    let extra = data("auth-extra-groups");
    let extra = extra.split(',').filter(|group| group.starts_with("system:bootstrappers:"));
    let groups: Vec<&str> = ["system:bootstrappers"].into_iter().chain(extra).collect();
    Ok(User::new(format!("system:bootstrap:{id}"), &groups))
}

fn secret_data(secret: &Value, key: &str) -> Option<String> {
    let text = secret.get("data")?.get(key)?.as_str()?;
    String::from_utf8(STANDARD.decode(text).ok()?).ok()
}

/// Asks the authorizers about a request.
pub(crate) fn authorize(world: &World, user: &User, info: &RequestInfo) -> Result<(), Status> {
    let wanted = Attributes::of(info);
    let decision = decide(world, user, &wanted);
    world.verdicts.settled()?;
    audit::authorized(world, user, &wanted, decision.as_ref().err());
    decision.map_err(|reason| wanted.forbidden(user, &reason))
}

/// Authorizes, with upstream's error message.
pub(crate) fn check(world: &World, user: &User, wanted: &Attributes) -> Result<(), Status> {
    decide(world, user, wanted).map_err(|reason| wanted.forbidden(user, &reason))
}

pub(crate) fn allowed(world: &World, user: &User, wanted: &Attributes) -> bool {
    decide(world, user, wanted).is_ok()
}

/// Runs the authorizers in order until one allows or denies. The error is the combined reason.
pub(crate) fn decide(world: &World, user: &User, wanted: &Attributes) -> Result<(), String> {
    if user.in_group("system:masters") {
        return Ok(());
    }
    let mut reasons = Vec::new();
    for authorizer in &world.config.access.authorizers {
        match verdict(world, authorizer, user, wanted) {
            Verdict::Allow => return Ok(()),
            Verdict::Deny(reason) => return Err(reason),
            Verdict::NoOpinion(reason) if reason.is_empty() => {}
            Verdict::NoOpinion(reason) => reasons.push(reason),
        }
    }
    Err(reasons.join("\n"))
}

fn verdict(world: &World, authorizer: &Authorizer, user: &User, wanted: &Attributes) -> Verdict {
    let allows = |allows: bool, why: &dyn Fn() -> String| match allows {
        true => Verdict::Allow,
        false => Verdict::NoOpinion(why()),
    };
    match authorizer {
        Authorizer::AlwaysAllow => Verdict::Allow,
        Authorizer::AlwaysDeny => Verdict::NoOpinion("Everything is forbidden.".to_owned()),
        Authorizer::Node => match node_of(user) {
            None => Verdict::NoOpinion(String::new()),
            Some(node) => {
                let answer = node_authorizer::authorize(world, node, wanted);
                allows(answer.is_ok(), &|| answer.clone().err().unwrap_or_default())
            }
        },
        Authorizer::Rbac => {
            let Views { rbac, .. } = &*world.views;
            allows(rbac.allows(user, wanted), &|| rbac.faults(user, &wanted.namespace))
        }
        Authorizer::Webhook(webhook) => world.verdicts.of(webhook, user, wanted),
    }
}

/// The node name of a node user, which may be empty.
pub(crate) fn node_of(user: &User) -> Option<&str> {
    user.name.strip_prefix("system:node:").filter(|_| user.in_group("system:nodes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::call::Config;
    use crate::object::Snapshot;
    use alloc::string::ToString;
    use alloc::sync::Arc;
    use knarr_mvcc_core::{Command, Keyspace, LeaseId, Op, Txn};
    use knarr_schema_core::Schema;
    use serde_json::json;

    fn put(keyspace: &mut Keyspace, key: &str, object: &Value) {
        let (key, value) = (key.as_bytes().to_vec().into(), object.to_string().into());
        let success = Vec::from([Op::Put { key, value, lease: LeaseId(0) }]);
        let index = keyspace.index() + 1;
        keyspace.apply(index, &Command::Txn(Txn { success, ..Txn::default() })).expect("applied");
    }

    /// Runs a check in a world with these objects, at 2026-01-01.
    fn in_world<R>(objects: &[(&str, Value)], check: impl FnOnce(&World) -> R) -> R {
        let mut keyspace = Keyspace::new();
        objects.iter().for_each(|(key, object)| put(&mut keyspace, key, object));
        let revision = keyspace.revision();
        let snapshot = Snapshot::new(Arc::new(keyspace), revision);
        let mut views = Views::new(Schema::builtin());
        views.advance(&snapshot);
        let config = Config::new("x", Vec::new());
        let now = "2026-01-01T00:00:00Z".parse().expect("a time");
        let (views, config) = (Arc::new(views), Arc::new(config));
        check(&World {
            snapshot,
            views,
            config,
            now,
            seed: 1,
            object_seed: 1,
            audit: <_>::default(),
            verdicts: <_>::default(),
        })
    }

    fn token_secret(change: impl FnOnce(&mut Value)) -> Value {
        let mut data = json!({"token-id": "abcdef", "token-secret": "0123456789abcdef",
            "usage-bootstrap-authentication": "true"});
        change(&mut data);
        for (_, value) in data.as_object_mut().into_iter().flatten() {
            *value = STANDARD.encode(value.as_str().unwrap_or_default()).into();
        }
        json!({"metadata": {"name": "bootstrap-token-abcdef", "namespace": "kube-system"},
            "type": "bootstrap.kubernetes.io/token", "data": data})
    }

    #[test]
    fn bootstrap_token_must_match_be_unexpired_and_allow_authentication() {
        let good = "abcdef.0123456789abcdef";
        type Change = fn(&mut Value);
        let cases: [(&str, Change, bool); 7] = [
            (good, |_| {}, true),
            ("abcdef.0123456789abcdee", |_| {}, false),
            ("abcdee.0123456789abcdef", |_| {}, false),
            (good, |data| data["expiration"] = "2025-12-31T23:59:59Z".into(), false),
            (good, |data| data["expiration"] = "2026-01-01T00:00:01Z".into(), true),
            (good, |data| data["expiration"] = "tomorrow".into(), false),
            (good, |data| data["usage-bootstrap-authentication"] = "false".into(), false),
        ];
        for (token, change, expected) in cases {
            let key = "/registry/secrets/kube-system/bootstrap-token-abcdef";
            let user = in_world(&[(key, token_secret(change))], |world| {
                authenticate(world, &Credential::Token(token.to_owned()))
            });
            assert_eq!(user.is_ok(), expected, "{token}");
            if let Ok(user) = user {
                assert!(user.in_group("system:bootstrappers"));
            }
        }
    }
}
