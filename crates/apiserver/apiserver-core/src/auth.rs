//! Authentication and authorization of requests.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::{SignedDuration, Timestamp};
use knarr_api_core::{GroupResource, ObjectKey, Reason, Status};
use knarr_apiserver_context_core::authz::{self};
use knarr_apiserver_context_core::config::Access;
use knarr_apiserver_context_core::credential::{Claims, Credential};
use knarr_apiserver_context_core::object::text;
use knarr_apiserver_context_core::rbac::Attributes;
use knarr_apiserver_context_core::request::{Request, RequestInfo};
use knarr_apiserver_context_core::{Context, Exchange, User};
use knarr_json_core::Value;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq;

use crate::audit;

/// A token stays valid this long after its bound object's deletion timestamp.
const LEEWAY: SignedDuration = SignedDuration::from_secs(60);
/// The lengths of the two parts of a bootstrap token.
const TOKEN_ID_LEN: usize = 6;
const TOKEN_SECRET_LEN: usize = 16;

/// Authenticates a request, with external authenticators if needed.
pub(crate) async fn identify(exchange: &Exchange, request: &Request) -> Result<User, Status> {
    let ctx = &exchange.context();
    let Access { anonymous, has_other_tokens, .. } = &ctx.config.access;
    match (&request.credential, authenticate(ctx, &request.credential)) {
        (Credential::None, _) if !anonymous.takes(&request.path) => Err(unauthorized()),
        (Credential::Token(token), Err(refusal)) if *has_other_tokens && !token.is_empty() => {
            let whose = exchange.verify_token(token.clone(), Vec::new()).await;
            authenticate(&exchange.context(), &whose.ok_or(refusal)?.0)
        }
        (_, user) => user,
    }
}

/// Authenticates a credential locally.
pub(crate) fn authenticate(ctx: &Context, credential: &Credential) -> Result<User, Status> {
    match credential {
        Credential::None => Ok(User::anonymous()),
        Credential::Component(user) | Credential::Proxied(user) => Ok(user.clone()),
        Credential::Certificate { name, groups, uid, .. } => {
            let groups: Vec<&str> = groups.iter().map(String::as_str).collect();
            Ok(User { uid: uid.clone(), ..User::new(name, &groups) })
        }
        Credential::Invalid => Err(unauthorized()),
        Credential::ServiceAccount(claims) => authenticate_service_account(ctx, claims),
        Credential::Token(token) => authenticate_bootstrap_token(ctx, token),
    }
}

pub(crate) fn is_anonymous(user: &User) -> bool {
    user.name == "system:anonymous" || user.groups.iter().any(|it| it == "system:unauthenticated")
}

fn unauthorized() -> Status {
    Status::new(Reason::Unauthorized, "Unauthorized")
}

/// Checks that a token's service account and bound objects still exist.
fn authenticate_service_account(ctx: &Context, claims: &Claims) -> Result<User, Status> {
    let token_namespace = claims.namespace.as_str();
    let account = Some((claims.name.clone(), claims.uid.clone()));
    // A Pod-bound token stays valid if the Pod's node is deleted.
    let node = if claims.pod.is_some() { None } else { claims.node.as_ref() };
    for (resource, namespace, bound) in [
        ("serviceaccounts", token_namespace, account.as_ref()),
        ("secrets", token_namespace, claims.secret.as_ref()),
        ("pods", token_namespace, claims.pod.as_ref()),
        ("nodes", "", node),
    ] {
        if let Some((name, uid)) = bound
            && !bound_object_exists(ctx, resource, namespace, name, uid)
        {
            return Err(unauthorized());
        }
    }

    if claims.legacy.as_ref().is_some_and(|legacy| !holds_token(ctx, token_namespace, legacy)) {
        return Err(unauthorized());
    }

    Ok(service_account_user_of(claims))
}

fn service_account_user_of(claims: &Claims) -> User {
    let namespace = &claims.namespace;
    let groups = ["system:serviceaccounts", &format!("system:serviceaccounts:{namespace}")];
    let mut user = User::new(format!("system:serviceaccount:{namespace}:{}", claims.name), &groups);
    user.uid = claims.uid.clone();

    let mut add_extra = |key: &str, value: &str| {
        let key = format!("authentication.kubernetes.io/{key}");
        user.extra.insert(key, [value.to_owned()].into());
    };
    if !claims.id.is_empty() {
        add_extra("credential-id", &format!("JTI={}", claims.id));
    }
    if let Some((name, uid)) = &claims.pod {
        add_extra("pod-name", name);
        add_extra("pod-uid", uid);
    }
    if let Some((name, uid)) = &claims.node {
        add_extra("node-name", name);
        add_extra("node-uid", uid);
    }
    user
}

/// An object counts as existing until `LEEWAY` after its deletion timestamp.
fn bound_object_exists(
    ctx: &Context,
    resource: &str,
    namespace: &str,
    name: &str,
    uid: &str,
) -> bool {
    let kind = ctx.catalog().preferred(GroupResource { group: "", resource });
    let object = kind.and_then(|kind| ctx.snapshot.tree(kind, &ObjectKey::new(namespace, name)));
    let Some(object) = object else { return false };

    let deleted_at = text(&object, "/metadata/deletionTimestamp").parse::<Timestamp>();
    let is_deleted = deleted_at.is_ok_and(|time| time < ctx.now - LEEWAY);
    text(&object, "/metadata/uid") == uid && !is_deleted
}

/// Whether a Secret still holds a legacy token, and has not been invalidated for lack of use.
fn holds_token(ctx: &Context, namespace: &str, (name, digest): &(String, [u8; 32])) -> bool {
    let kind = ctx.catalog().preferred(GroupResource { group: "", resource: "secrets" });
    let secret = kind.and_then(|kind| ctx.snapshot.tree(kind, &ObjectKey::new(namespace, name)));
    secret.is_some_and(|secret| {
        text(&secret, "/metadata/deletionTimestamp").is_empty()
            && text(&secret, "/metadata/labels/kubernetes.io~1legacy-token-invalid-since")
                .is_empty()
            && secret_data(&secret, "token").is_some_and(|it| Sha256::digest(it)[..] == *digest)
    })
}

/// A bootstrap token: a Secret `bootstrap-token-ID` in kube-system that is not expired.
fn authenticate_bootstrap_token(ctx: &Context, token: &str) -> Result<User, Status> {
    let (id, secret) = token.split_once('.').ok_or_else(unauthorized)?;
    let is_alphanumeric = |word: &str, length: usize| {
        word.len() == length && word.bytes().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit())
    };
    let is_well_formed =
        is_alphanumeric(id, TOKEN_ID_LEN) && is_alphanumeric(secret, TOKEN_SECRET_LEN);
    if !ctx.config.access.has_bootstrap_tokens || !is_well_formed {
        return Err(unauthorized());
    }

    let secrets = GroupResource { group: "", resource: "secrets" };
    let kind = ctx.catalog().preferred(secrets).ok_or_else(unauthorized)?;
    let name = format!("bootstrap-token-{id}");
    let object = ctx.snapshot.tree(kind, &ObjectKey::new("kube-system", name));
    let object = object.ok_or_else(unauthorized)?;

    let data = |key: &str| secret_data(&object, key).unwrap_or_default();
    let secret_matches = data("token-secret").as_bytes().ct_eq(secret.as_bytes());
    // As upstream, an expiration that cannot be parsed counts as expired.
    let expiration = data("expiration");
    let is_expired =
        !expiration.is_empty() && !expiration.parse::<Timestamp>().is_ok_and(|time| time > ctx.now);
    let is_usable = text(&object, "/type") == "bootstrap.kubernetes.io/token"
        && data("usage-bootstrap-authentication") == "true"
        && text(&object, "/metadata/deletionTimestamp").is_empty();
    if !bool::from(secret_matches) || is_expired || !is_usable {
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

pub(crate) fn authorize(ctx: &Context, user: &User, info: &RequestInfo) -> Result<(), Status> {
    let wanted = Attributes::of(info);
    let decision = authz::decide(ctx, user, &wanted).map_err(|authz::Denied(reason)| reason);
    ctx.verdicts.settled()?;
    audit::authorized(ctx, user, &wanted, decision.as_ref().err());
    decision.map_err(|reason| wanted.forbidden(user, &reason))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Views;
    use alloc::string::ToString;
    use alloc::sync::Arc;
    use knarr_apiserver_context_core::config::Config;
    use knarr_apiserver_context_core::object::Snapshot;
    use knarr_json_core::json;
    use knarr_mvcc_core::{Command, Keyspace, LeaseId, Op, Txn};
    use knarr_schema_core::Schema;

    fn put(keyspace: &mut Keyspace, key: &str, object: &Value) {
        let key = key.as_bytes().to_vec().into();
        let success =
            Vec::from([Op::Put { key, value: object.to_string().into(), lease: LeaseId(0) }]);
        let index = keyspace.index() + 1;
        keyspace.apply(index, &Command::Txn(Txn { success, ..Txn::default() })).expect("applied");
    }

    /// Runs a check in a context with these objects, at 2026-01-01.
    fn in_context<R>(objects: &[(&str, Value)], check: impl FnOnce(&Context) -> R) -> R {
        let mut keyspace = Keyspace::new();
        objects.iter().for_each(|(key, object)| put(&mut keyspace, key, object));
        let revision = keyspace.revision();
        let snapshot = Snapshot::new(Arc::new(keyspace), revision);
        let mut views = Views::new(Schema::builtin());
        views.advance(&snapshot);

        let config = Config::new("x", Vec::new());
        let now = "2026-01-01T00:00:00Z".parse().expect("a time");
        let views = Arc::new(views);
        let config = Arc::new(config);
        check(&Context {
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
            let user = in_context(&[(key, token_secret(change))], |ctx| {
                authenticate(ctx, &Credential::Token(token.to_owned()))
            });
            assert_eq!(user.is_ok(), expected, "{token}");
            if let Ok(user) = user {
                assert!(user.in_group("system:bootstrappers"));
            }
        }
    }
}
