//! Authorizes and decodes the stored versions that one history request reads.
//!
//! The object that the request names needs `get`. Any other needs `list`, because its name is
//! revealed too. As under `/at/`, a role in a namespace reaches back only to the creation of that
//! Namespace. Each is audited as that `get` or `list`.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;

use knarr_api_core::json::text;
use knarr_api_core::{GroupResource, Kind, ObjectKey, RequestAttributes, Status};
use knarr_apiserver_context_core::changes::{KeyParts, NAMESPACES};
use knarr_apiserver_context_core::rbac::Attributes;
use knarr_apiserver_context_core::{Context, Exchange, User, authz, convert, lookup, object};
use knarr_history_core::ObjectRef;
use knarr_json_core::Value;
use knarr_mvcc_core::{KeyValue, Revision};

use crate::past_secrets;

pub(super) struct Reader<'a> {
    pub(super) exchange: &'a Exchange,
    user: &'a User,
    /// The key of the object that the request names.
    named: String,
    /// The served kinds by key prefix; built-in ones in their storage version, if that is served.
    pub(super) kinds: BTreeMap<String, Arc<Kind>>,
    /// The results of [`Self::readable_from`], by collection or named key.
    decisions: BTreeMap<String, Result<Revision, Status>>,
    /// The results of [`Self::check_secret`], by namespace and name. A request has one revision.
    secret_decisions: BTreeMap<(String, String), Result<(), Status>>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(exchange: &'a Exchange, user: &'a User, named: String) -> Self {
        let ctx = exchange.context();
        let mut kinds = BTreeMap::new();
        for kind in ctx.catalog().kinds() {
            let prefix = kind.prefix();
            if convert::is_stored_version(kind, &kind.api_version()) || !kinds.contains_key(&prefix)
            {
                kinds.insert(prefix, kind.clone());
            }
        }

        Self {
            exchange,
            user,
            named,
            kinds,
            decisions: BTreeMap::new(),
            secret_decisions: BTreeMap::new(),
        }
    }

    /// The resource of a key; `None` if the key holds no object.
    pub(super) fn resource<'k>(&'k self, key: &'k [u8]) -> Option<GroupResource<'k>> {
        let prefix = KeyParts::of(key)?.prefix;
        if let Some(kind) = self.kinds.get(prefix) {
            return Some(kind.group_resource());
        }

        let folders = prefix.strip_prefix("/registry/")?.strip_suffix('/')?;
        let (group, resource) = folders.split_once('/')?;
        Some(GroupResource { group, resource })
    }

    /// The first revision at which the user may read a key.
    ///
    /// # Errors
    /// Forbidden, or NotFound for a key that holds no object.
    pub(super) async fn readable_from(&mut self, key: &[u8]) -> Result<Revision, Status> {
        let parts = KeyParts::of(key).ok_or_else(Status::no_such_path)?;
        let is_named = key == self.named.as_bytes();
        let name = if is_named { parts.name } else { "" };
        let subject = [parts.prefix, parts.namespace, "/", name].concat();
        if let Some(decision) = self.decisions.get(&subject) {
            return decision.clone();
        }

        let wanted = self.attributes(key).ok_or_else(Status::no_such_path)?;
        let decision = loop {
            let decision = authorize(&self.exchange.context(), self.user, &wanted);
            if !self.exchange.resolve_verdicts().await {
                break decision;
            }
        };

        match &decision {
            Ok(_) => self.audit(&wanted, 200),
            Err(refusal) if is_named => self.audit(&wanted, refusal.code),
            // The user did not ask for this collection.
            Err(_) => {}
        }
        self.decisions.insert(subject, decision.clone());
        decision
    }

    /// Checks that the user could read a key at a revision too, if it is that of a Secret.
    pub(super) async fn check_secret(&mut self, key: &[u8], at: Revision) -> Result<(), Status> {
        let wanted = self.attributes(key).filter(past_secrets::is_of_secrets);
        let Some(wanted) = wanted else { return Ok(()) };
        let subject = (wanted.namespace.clone(), wanted.name.clone());
        if let Some(decision) = self.secret_decisions.get(&subject) {
            return decision.clone();
        }

        let decision = past_secrets::check(self.exchange, self.user, &wanted, at).await;
        self.secret_decisions.insert(subject, decision.clone());
        decision
    }

    /// The read that a key needs; `None` if it holds no object.
    fn attributes(&self, key: &[u8]) -> Option<Attributes> {
        let parts = KeyParts::of(key)?;
        let is_named = key == self.named.as_bytes();
        let (verb, name) = if is_named { ("get", parts.name) } else { ("list", "") };
        // Authorization treats a Namespace as inside itself.
        let namespace = if parts.prefix == NAMESPACES { name } else { parts.namespace };

        Some(Attributes {
            version: self.kinds.get(parts.prefix).map(|it| it.version.clone()).unwrap_or_default(),
            ..Attributes::on(verb, (self.resource(key)?, ""), &ObjectKey::new(namespace, name))
        })
    }

    fn audit(&self, wanted: &Attributes, code: u16) {
        let read = RequestAttributes {
            user: self.user,
            verb: &wanted.verb,
            path: None,
            group: &wanted.group,
            version: &wanted.version,
            resource: &wanted.resource,
            subresource: "",
            namespace: &wanted.namespace,
            name: &wanted.name,
        };

        let ctx = self.exchange.context();
        ctx.audit.nested_read(&read, code, ctx.now);
    }

    /// A version as a tree; null if there is none, and `None` if it cannot be decrypted or parsed.
    pub(super) fn decode(&self, version: Option<&KeyValue>) -> Option<Value> {
        let Some(kv) = version else { return Some(Value::Null) };
        match self.kinds.get(KeyParts::of(&kv.key)?.prefix) {
            Some(kind) if !kind.custom => object::tree_at(kind, kv).ok(),
            // A conversion webhook may be gone, so a custom object stays in its stored version.
            _ => object::tree(&kv.value).ok(),
        }
    }

    /// Names the object of a key by the first of two versions that exists.
    pub(super) fn object_ref(&self, key: &[u8], old: &Value, new: &Value) -> Option<ObjectRef> {
        let parts = KeyParts::of(key)?;
        let version = [old, new].into_iter().find(|version| !version.is_null())?;
        Some(ObjectRef {
            api_version: text(version, "/apiVersion").into(),
            kind: text(version, "/kind").into(),
            plural: self.resource(key)?.resource.into(),
            namespace: parts.namespace.into(),
            name: parts.name.into(),
        })
    }
}

fn authorize(ctx: &Context, user: &User, wanted: &Attributes) -> Result<Revision, Status> {
    authz::check(ctx, user, wanted)?;

    let everywhere = Attributes { namespace: String::new(), ..wanted.clone() };
    match lookup::stored_namespace(ctx, &wanted.namespace) {
        Some(namespace) if !authz::allowed(ctx, user, &everywhere) => Ok(namespace.create_revision),
        _ => Ok(Revision(0)),
    }
}
