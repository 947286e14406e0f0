//! Access to the past values of Secrets. A role in a namespace must have allowed the read at that
//! revision too, or a newcomer would get the credentials that were removed before they came.
//!
//! A role for all namespaces reaches the whole history. So does a grant of another authorizer than
//! RBAC, whose past decisions are unknown.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::{GroupResource, Kind, Status};
use knarr_apiserver_context_core::history::Moment;
use knarr_apiserver_context_core::rbac::{self, Attributes, Rbac};
use knarr_apiserver_context_core::{Context, Exchange, User, authz, object};
use knarr_mvcc_core::{KeyRange, KeyValue, Revision};

/// The stored objects of one kind of role or binding.
type Stored = (Arc<Kind>, Vec<KeyValue>);

pub(crate) fn is_of_secrets(wanted: &Attributes) -> bool {
    wanted.group.is_empty() && wanted.resource == "secrets"
}

/// Whether an authorized read needs no earlier right, or has one that is unchanged since `at`.
pub(crate) fn is_granted_since(
    ctx: &Context,
    user: &User,
    wanted: &Attributes,
    at: Revision,
) -> bool {
    let everywhere = || Attributes { namespace: String::new(), ..wanted.clone() };
    if !is_of_secrets(wanted)
        || wanted.namespace.is_empty()
        || ctx.views.rbac.grant(user, wanted).is_none()
        || authz::allowed(ctx, user, &everywhere())
    {
        return true;
    }

    let mut is_unchanged = true;
    let mut stored = Vec::new();
    for (kind, range) in sources(ctx, &wanted.namespace) {
        let mut kvs = ctx.snapshot.all(&range);
        is_unchanged &= kvs.extract_if(.., |kv| kv.mod_revision > at).count() == 0;
        stored.push((kind, kvs));
    }
    is_unchanged || allows(&stored, user, wanted)
}

/// Checks that a read which is authorized now may reach a past revision.
///
/// # Errors
/// Forbidden, or the history of the roles cannot be read.
pub(crate) async fn check(
    exchange: &Exchange,
    user: &User,
    wanted: &Attributes,
    at: Revision,
) -> Result<(), Status> {
    if is_granted_since(&exchange.context(), user, wanted, at) {
        return Ok(());
    }

    let mut stored = Vec::new();
    let sources = sources(&exchange.context(), &wanted.namespace);
    for (kind, range) in sources {
        let ignores_compaction = true;
        let past = exchange.past(range, Moment::Revision(at), usize::MAX, ignores_compaction);
        stored.push((kind, past.await?.kvs));
    }
    if allows(&stored, user, wanted) {
        return Ok(());
    }

    let why = format!("past Secrets need that right at revision {} too, or cluster-wide", at.0);
    Err(wanted.forbidden(user, &why))
}

/// The keys of the objects that give rights in only one namespace.
fn sources(ctx: &Context, namespace: &str) -> Vec<(Arc<Kind>, KeyRange)> {
    let scopes = [("rolebindings", namespace), ("roles", namespace), ("clusterroles", "")];
    let source = |(resource, namespace)| {
        let kind = ctx.catalog().preferred(GroupResource { group: rbac::GROUP, resource })?;
        Some((kind.clone(), KeyRange::prefix(kind.namespace_prefix(namespace).into_bytes())))
    };
    scopes.into_iter().filter_map(source).collect()
}

/// An object that cannot be read grants nothing.
fn allows(stored: &[Stored], user: &User, wanted: &Attributes) -> bool {
    let mut rbac = Rbac::default();
    for (kind, kvs) in stored {
        for kv in kvs {
            let key = object::key_of(kind, &kv.key);
            let tree = object::tree(&kv.value).ok();
            rbac.put(&kind.plural, (key.namespace, key.name), tree.as_ref());
        }
    }
    rbac.grant(user, wanted).is_some()
}
