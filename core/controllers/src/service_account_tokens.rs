//! The token controller: populates manually created service account token Secrets, and deletes
//! those whose account is gone.
//!
//! The API server binds the token to the Secret, so it is valid while the Secret exists.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use knarr_api_core::{ObjectKey, Resource};
use knarr_json_core::Value;
use knarr_reconcile_core::{
    Ask, Controller, Ctx, Delta, Index, InformerCache, Key, Plan, Wake, Watch, Write,
};

use crate::fields::{SERVICE_ACCOUNTS, text};

pub(crate) const SECRETS: Resource = Resource::new("v1", "secrets");
const TYPE: &str = "kubernetes.io/service-account-token";
const ACCOUNT: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";

/// Finds token Secrets by their ServiceAccount.
const BY_ACCOUNT: Index = Index {
    name: "service account",
    values: |row| {
        let secret = row.tree();
        let account = secret["metadata"]["annotations"][ACCOUNT].as_str();
        let account = account.filter(|_| is_token(&secret));
        account.map(|name| format!("{}/{name}", row.key.namespace)).into_iter().collect()
    },
};

/// The controller's definition.
pub fn controller() -> Controller {
    Controller {
        name: "serviceaccount-token-controller",
        user: "system:kube-controller-manager",
        watches: Vec::from([
            Watch::new(SECRETS, Wake::With(token)).with_indexes(&[BY_ACCOUNT]),
            Watch::new(SERVICE_ACCOUNTS, Wake::With(tokens_of)),
        ]),
        reconcile,
    }
}

fn is_token(secret: &Value) -> bool {
    secret["type"] == TYPE
}

/// The key of a service account token Secret.
pub(crate) fn token(_: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let token = delta.new.filter(|row| is_token(&row.tree()));
    token.map(|row| Key::new(SECRETS, row.key.clone())).into_iter().collect()
}

/// The keys of the tokens of an account that was created or deleted.
fn tokens_of(view: &InformerCache, delta: &Delta<'_>) -> Vec<Key> {
    let account = delta.latest();
    if delta.old.is_some() && delta.new.is_some() {
        return Vec::new();
    }
    let tokens = view.by_index(SECRETS, &BY_ACCOUNT, &account.key.to_string());
    tokens.map(|row| Key::new(SECRETS, row.key.clone())).collect()
}

fn reconcile(view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Plan {
    let Some(row) = view.get(SECRETS, &key.object).filter(|row| !row.meta.deleting()) else {
        return Plan::none();
    };
    let mut secret = row.tree();
    // Another Secret may have taken the name since the key was enqueued.
    if !is_token(&secret) {
        return Plan::none();
    }

    let annotation = |name: &str| secret["metadata"]["annotations"][name].as_str();
    let (wanted, uid) = (annotation(ACCOUNT).unwrap_or_default(), annotation(ACCOUNT_UID));
    let account = ObjectKey::new(&*row.key.namespace, wanted);
    let is_wanted = |found: &str| uid.is_none_or(|uid| uid.is_empty() || uid == found);

    // The cache may lack the ServiceAccount, or have an earlier one of its name.
    let ask = Ask::get(SERVICE_ACCOUNTS, account.clone());
    let cached = view.get(SERVICE_ACCOUNTS, &account).filter(|cached| is_wanted(&cached.meta.uid));
    let found = match (cached, ctx.answer(&ask)) {
        (Some(account), _) => String::from(&*account.meta.uid),
        (None, Some(account)) => text(account, "/metadata/uid").into(),
        (None, None) => return Plan::ask([ask].into()),
    };
    if found.is_empty() || !is_wanted(&found) {
        return Plan::writes([Write::delete(SECRETS, row).if_unchanged(row)].into());
    }

    let before = secret.clone();
    if text(&secret, "/data/token").is_empty() {
        let sign = Ask::Token { account, secret: (row.key.name.clone(), (*row.meta.uid).into()) };
        let Some(token) = ctx.answer(&sign) else { return Plan::ask([ask, sign].into()) };
        let Some(token) = token.as_str() else { return Plan::view_is_behind() };
        secret["data"]["token"] = STANDARD.encode(token).into();
    }
    if !ctx.config.root_ca.is_empty() {
        secret["data"]["ca.crt"] = STANDARD.encode(&ctx.config.root_ca).into();
    }
    secret["data"]["namespace"] = STANDARD.encode(&row.key.namespace).into();
    secret["metadata"]["annotations"][ACCOUNT_UID] = found.into();
    let write = (secret != before).then(|| Write::put_exact(SECRETS, row, "", secret));
    Plan::writes(write.into_iter().collect())
}
