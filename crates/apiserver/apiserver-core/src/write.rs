//! Writes to objects and subresources: create, update, patch, delete, deletecollection.
//!
//! All use optimistic concurrency: compute from the live object, commit if unchanged, else retry.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use bytes::Bytes;
use jiff::Timestamp;
use knarr_admission_core as admission;
use knarr_admission_core::resource_quota;
use knarr_api_core::{Kind, ObjectKey, Reason, Status};
use knarr_apiserver_context_core::convert::{keep_removed_fields, served_builtin};
use knarr_apiserver_context_core::exchange::Content;
use knarr_apiserver_context_core::object::{set, set_revision, text, tree_at};
use knarr_apiserver_context_core::request::{Request, RequestInfo};
use knarr_apiserver_context_core::{
    Attributes, Context, Exchange, User, attributes, authz, custom, rbac,
};
use knarr_fieldmanager_core::Mode;
use knarr_json_core::{Value, json};
use knarr_mvcc_core::{
    Compare, CompareOp, CompareTarget, KeyRange, KeyValue, LeaseId, Op, OpResponse, Query,
    Revision, Txn, TxnResponse,
};
use knarr_pod_api_core::volume_transfers::DRAINING;
use knarr_strategies_core as strategies;
use knarr_strategies_core::ip_port_allocation::{Charge, Claims};
use knarr_strategies_core::{Strategy, meta};

use crate::delete::{self, DeleteOptions, Deletion};
use crate::managed_fields::{self, Conversions, ManagedFields};
use crate::options::{self, FieldValidation, dry_run, options};
use crate::patch::{self, Patch};
use crate::read::{Rendering, list_metadata, object_response, selected};
use crate::response::Response;
use crate::subresource::Subresource;
use crate::volume_transfer;
use crate::{audit, bindings, eviction, past};

mod applied_nulls;
mod codec;
mod unsafe_delete;

/// The number of attempts to find a free name for `generateName`.
const NAME_ATTEMPTS: u32 = 8;
/// A write fails after this many conflicts in a row.
const MAX_ATTEMPTS: u32 = 100;

#[derive(Clone, Debug)]
pub(crate) enum Operation {
    Create(Value),
    Update(Value),
    Patch(Patch),
    /// A configuration for server-side apply.
    Apply(Value, Mode),
    Delete(DeleteOptions),
    /// A delete through the eviction subresource.
    Evict(DeleteOptions),
    /// Binds a Pod to a node.
    Bind(Value),
}

/// The planned write of one object, ready to commit.
struct WritePlan {
    /// The value to store; `None` deletes the key.
    stored: Option<Bytes>,
    /// The response body, without the revision.
    shown: Bytes,
    /// HTTP status code of success.
    code: u16,
    key: String,
    claims: Claims,
}

pub(crate) async fn serve(
    exchange: &Exchange,
    request: &Request,
    info: &RequestInfo,
    user: &User,
) -> Result<Response, Status> {
    if let ("patch", Some(kind)) = (info.verb, &info.kind) {
        patch::check_type(kind, &request.content_type)?;
    }

    let body = exchange.body(request).await?;
    audit::record_request(&exchange.context(), info, &body.json);

    let write = Write::new(&exchange.context(), request, &body, info, user)?;
    match (info.verb, &write.operation) {
        ("deletecollection", _) => write.run_on_all(exchange, info).await,
        (_, Operation::Delete(options)) if options.ignores_read_error => {
            write.delete_unreadable(exchange).await
        }
        _ => write.run(exchange).await,
    }
}

pub(crate) struct Write {
    kind: Arc<Kind>,
    subresource: Subresource,
    user: User,
    /// The field manager.
    manager: String,
    operation: Operation,
    /// The request's options, such as CreateOptions, for admission.
    options: Value,
    target: ObjectKey,
    dry_run: bool,
    validation: FieldValidation,
    rendering: Rendering,
    warnings: Vec<String>,
    /// Strict decoding errors found before the body is typed.
    body_issues: Vec<String>,
    /// The admission warnings of the last attempt.
    admission_warnings: Vec<String>,
    /// See [`applied_nulls`].
    validates_nulls: bool,
    names_tried: u32,
    /// Names of ResourceQuotas that were charged before the object is written.
    charged: BTreeSet<String>,
    conversions: Conversions,
    answer: Answer,
}

/// The form of a write's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    Object,
    Status,
}

impl Write {
    fn new(
        ctx: &Context,
        request: &Request,
        Content { json: body, duplicates }: &Content,
        info: &RequestInfo,
        user: &User,
    ) -> Result<Self, Status> {
        let kind = info.kind.clone().ok_or_else(Status::no_such_path)?;
        let subresource =
            Subresource::of(&kind, &info.subresource).ok_or_else(Status::no_such_path)?;

        // The object of a create or an update is decoded below, once the options are known.
        let operation = parse_operation(request, info, body)?;

        let mut write = Self::bare(kind, subresource, user.clone(), operation, info.object.clone());
        write.manager = managed_fields::manager(request, info);
        write.rendering = Rendering::requested(ctx, request, info)?;
        let is_apply = matches!(write.operation, Operation::Apply(..));
        write.validation = options::check(info, is_apply)?;
        write.dry_run = dry_run(info)?;
        write.options = match &write.operation {
            Operation::Delete(deletion) => options(info, Some(deletion)),
            _ => options(info, None),
        };

        if let (Operation::Patch(patch), FieldValidation::Warn | FieldValidation::Strict) =
            (&write.operation, write.validation)
        {
            write.body_issues = patch::issues(ctx.schema(), patch, body);
        }
        write.body_issues.extend(write.validation.of_yaml(is_apply, duplicates)?);

        if let Operation::Create(_) | Operation::Update(_) = write.operation {
            let tree = write.decode(ctx, body)?;
            if let Operation::Create(sent) | Operation::Update(sent) = &mut write.operation {
                *sent = tree;
            }
        }

        if let Operation::Delete(options) = &write.operation {
            write.dry_run |= options.dry_run;
            write.answer = Answer::Status;
        }
        Ok(write)
    }

    /// A write that the server makes on behalf of a request.
    pub(crate) fn bare(
        kind: Arc<Kind>,
        subresource: Subresource,
        user: User,
        operation: Operation,
        target: ObjectKey,
    ) -> Self {
        Self {
            kind,
            subresource,
            user,
            manager: String::new(),
            operation,
            options: Value::Null,
            target,
            dry_run: false,
            validation: FieldValidation::Ignore,
            rendering: Rendering::Object,
            warnings: Vec::new(),
            body_issues: Vec::new(),
            admission_warnings: Vec::new(),
            validates_nulls: false,
            names_tried: 0,
            charged: BTreeSet::new(),
            conversions: Conversions::default(),
            answer: Answer::Object,
        }
    }

    /// Makes it answer with a Status instead of the object.
    pub(crate) fn answering_status(mut self, dry_run: bool) -> Self {
        self.answer = Answer::Status;
        self.dry_run = dry_run;
        self
    }

    /// Runs the write and builds the response.
    pub(crate) async fn run(mut self, exchange: &Exchange) -> Result<Response, Status> {
        let (decided, revision) = self.execute(exchange).await?;
        self.response(exchange.context().now, &decided, revision)
    }

    /// Runs the write on every object of a collection, and responds with the list.
    async fn run_on_all(
        mut self,
        exchange: &Exchange,
        info: &RequestInfo,
    ) -> Result<Response, Status> {
        let mut items = Vec::<Value>::new();
        let (ctx, kind) =
            past::prepare_read(exchange, exchange.context(), info, &self.kind).await?;
        for kv in selected(&ctx, info, &kind)? {
            self.target = knarr_apiserver_context_core::object::key_of(&self.kind, &kv.key);
            match self.execute(exchange).await {
                Ok((decided, _)) => items.extend(serde_json::from_slice(&decided.shown).ok()),
                Err(status) if status.reason == Reason::NotFound => {}
                Err(status) => return Err(status),
            }
        }

        Ok(Response::json(
            200,
            &json!({
                "kind": format!("{}List", self.kind.kind), "apiVersion": self.kind.api_version(),
                "metadata": list_metadata(exchange.context().snapshot.revision()), "items": items,
            }),
        ))
    }

    /// Decides and commits, and retries on a conflict. Returns the decision and its revision.
    async fn execute(&mut self, exchange: &Exchange) -> Result<(WritePlan, Revision), Status> {
        let mut live_after_conflict = None;
        for _ in 0..MAX_ATTEMPTS {
            let live = live_after_conflict.take().unwrap_or_else(|| self.live(&exchange.context()));
            let served = custom::live(exchange, &self.kind, live.as_ref()).await?;
            let mut plan = self.decide(exchange, served.as_ref()).await?;
            exchange.context().verdicts.settled()?;

            if let (Some(live), Some(updated)) = (&live, &mut plan.stored) {
                keep_removed_fields(&self.kind, &live.value, updated)?;
            }
            let shown = custom::store(exchange, &self.kind, plan.stored.as_mut()).await?;
            plan.shown = shown.unwrap_or_else(|| served_builtin(&self.kind, &plan.shown));

            // A dry run has no transaction that would find the name taken.
            if self.dry_run
                && live.is_none()
                && let Some(existing) = exchange.context().snapshot.key(&plan.key)
            {
                live_after_conflict = Some(Some(existing));
                continue;
            }

            // A stale value is rewritten even if the object is unchanged.
            let is_no_op = live.as_ref().is_some_and(|kv| {
                plan.stored.as_ref() == Some(&kv.value)
                    && !exchange.context().snapshot.is_stale(&kv.key)
            });
            if is_no_op || self.dry_run {
                let revision = live.map_or(Revision(0), |kv| kv.mod_revision);
                return Ok((plan, revision));
            }

            let mut txn = self.txn(&exchange.context(), &plan, live.as_ref());
            if !self.claim(exchange, &mut plan.claims).await {
                continue;
            }
            plan.claims.join(&mut txn);

            let response = exchange.commit(txn).await;
            if response.succeeded {
                return Ok((plan, response.revision));
            }
            live_after_conflict = Some(self.conflicting_object(response)?);
        }

        let message = "the object has been modified; please apply your changes to the latest \
                       version and try again";
        Err(Status::conflict(self.kind.group_resource(), &self.target.name, message))
    }

    /// Commits the allocations that precede the object's write; false on a conflict.
    async fn claim(&mut self, exchange: &Exchange, claims: &mut Claims) -> bool {
        // Skip quotas that an earlier attempt has charged.
        claims.charges.retain(|charge| !self.charged.contains(&charge.name));
        let names: Vec<String> = claims.charges.iter().map(|charge| charge.name.clone()).collect();

        // A transaction writes at most one object per resource, so a ResourceQuota cannot share its
        // transaction with a quota charge.
        let joined = usize::from(self.kind.plural != "resourcequotas");
        while let Some(txn) = claims.next(joined) {
            if !exchange.commit(txn).await.succeeded {
                return false;
            }
            let remaining = claims.charges.len();
            self.charged.extend(names.iter().take(names.len() - remaining).cloned());
        }
        true
    }

    fn live(&self, ctx: &Context) -> Option<KeyValue> {
        match self.operation {
            Operation::Create(_) => None,
            _ => ctx.snapshot.get(&self.kind, &self.target),
        }
    }

    /// The live object that a failed transaction read.
    fn conflicting_object(&self, response: TxnResponse) -> Result<Option<KeyValue>, Status> {
        let mut found = response.responses.into_iter().filter_map(|response| match response {
            OpResponse::Range(found) => Some(found.kvs.into_iter().next()),
            _ => None,
        });
        let live = found.next().flatten();
        if let (None, Some(None)) = (&live, found.next()) {
            return Err(admission::namespace_missing(&self.target.namespace));
        }
        Ok(live)
    }

    async fn decide(
        &mut self,
        exchange: &Exchange,
        live: Option<&KeyValue>,
    ) -> Result<WritePlan, Status> {
        let exists = live.is_some();
        let new_object = match &self.operation {
            Operation::Create(tree) => tree.clone(),
            Operation::Update(tree) if !exists && self.strategy().creates_on_update => tree.clone(),
            Operation::Apply(config, mode)
                if !exists && self.subresource == Subresource::Object =>
            {
                let config = config.clone();
                let mode = *mode;
                self.apply_configuration(&exchange.context(), None, &config, mode)?
            }
            Operation::Delete(options) | Operation::Evict(options) => {
                let options = options.clone();
                return self.delete(exchange, self.found(live)?, &options).await;
            }
            _ => return self.update(exchange, self.found(live)?).await,
        };

        self.create(exchange, new_object, exists).await
    }

    /// The requested object, in the subresource's form.
    fn requested_object(&mut self, ctx: &Context, shown: &Value) -> Result<Value, Status> {
        match &self.operation {
            Operation::Patch(patch) => {
                let schema = ctx.schema();
                let id = self.type_id(ctx)?;
                let sent = patch.apply(schema, id, &self.kind, &self.target.name, shown)?;
                self.decode_tree(ctx, &sent)
            }
            Operation::Apply(config, mode) => {
                let config = config.clone();
                let mode = *mode;
                self.apply_configuration(ctx, Some(shown), &config, mode)
            }
            Operation::Bind(binding) => bindings::apply_binding(&self.kind, shown, binding, ctx),
            Operation::Update(tree) => Ok(tree.clone()),
            _ => Ok(shown.clone()),
        }
    }

    /// Applies a configuration to the live object, if any.
    fn apply_configuration(
        &mut self,
        ctx: &Context,
        live: Option<&Value>,
        config: &Value,
        mode: Mode,
    ) -> Result<Value, Status> {
        let tree = self.managed_fields(ctx).apply(live, config, mode)?;
        let uid = text(&tree, "/metadata/uid");
        if live.is_none() && !uid.is_empty() {
            let message = format!(
                "uid mismatch: the provided object specified uid {uid}, and no existing object was \
                 found"
            );
            return Err(Status::conflict(self.kind.group_resource(), &self.target.name, &message));
        }

        self.decode_tree(ctx, &tree)
    }

    fn managed_fields<'a>(&'a self, ctx: &'a Context) -> ManagedFields<'a> {
        let Self { kind, subresource, manager, conversions, .. } = self;
        ManagedFields { ctx, kind, subresource: *subresource, manager, conversions }
    }

    /// Updates the managed fields of `new`. Server-side apply has already computed them.
    fn update_managed_fields(
        &self,
        ctx: &Context,
        live: Option<&Value>,
        new: &mut Value,
        given: Option<Value>,
    ) {
        match (&self.operation, given) {
            (Operation::Apply(..), Some(applied)) => {
                set(new, &["metadata", "managedFields"], applied);
            }
            (Operation::Apply(..), None) => {}
            (_, given) => self.managed_fields(ctx).update(live, new, given),
        }
    }

    fn found<'a>(&self, live: Option<&'a KeyValue>) -> Result<&'a KeyValue, Status> {
        live.ok_or_else(|| Status::not_found(self.kind.group_resource(), &self.target.name))
    }

    fn txn(&self, ctx: &Context, decided: &WritePlan, live: Option<&KeyValue>) -> Txn {
        let key = Bytes::copy_from_slice(decided.key.as_bytes());
        let range = KeyRange::single(key.clone());

        let target = match live {
            Some(kv) => CompareTarget::Mod(kv.mod_revision),
            None => CompareTarget::Version(0),
        };
        let mut compare = [Compare { range: range.clone(), op: CompareOp::Equal, target }].to_vec();
        let mut failure = [Op::Range(Query::of(range.clone()))].to_vec();

        // A create also requires that its namespace still exists.
        if live.is_none()
            && self.kind.namespaced()
            && let Some(namespace) = admission::namespace_key(ctx, &self.target.namespace)
        {
            let target = CompareTarget::Version(0);
            failure.push(Op::Range(Query::of(namespace.clone())));
            compare.push(Compare { range: namespace, op: CompareOp::Greater, target });
        }
        compare.extend(custom::by_same_definition(ctx, &self.kind));

        let write = match &decided.stored {
            Some(value) => Op::Put { key, value: value.clone(), lease: LeaseId(0) },
            None => Op::Delete { range },
        };
        Txn { compare, success: [write].into(), failure }
    }

    /// Prepares a sent object for creation.
    fn new_object(
        &mut self,
        ctx: &Context,
        mut tree: Value,
        is_name_taken: bool,
    ) -> Result<Value, Status> {
        meta::check_target(&self.kind, &mut tree, &self.target)?;
        let is_generated = text(&tree, "/metadata/name").is_empty();

        if is_name_taken {
            self.names_tried += 1;
            if !is_generated {
                let name = text(&tree, "/metadata/name");
                return Err(Status::already_exists(self.kind.group_resource(), name));
            }
            if self.names_tried >= NAME_ATTEMPTS {
                let prefix = text(&tree, "/metadata/generateName");
                return Err(meta::name_exhausted(&self.kind, prefix));
            }
        }

        let namespace = &self.target.namespace;
        let sent_managed_fields = managed_fields::take(&mut tree);
        meta::prepare_create(&self.kind, &mut tree, namespace, ctx.now, ctx.object_seed);

        let id = self.object_type(ctx)?;
        codec::apply_defaults(ctx, id, &mut tree)?;
        self.merge_write_only_fields(&mut tree);
        ctx.schema().normalize(id, &mut tree);
        self.update_managed_fields(ctx, None, &mut tree, sent_managed_fields);
        Ok(tree)
    }

    async fn create(
        &mut self,
        exchange: &Exchange,
        sent: Value,
        is_name_taken: bool,
    ) -> Result<WritePlan, Status> {
        let sent_name = text(&sent, "/metadata/name").to_owned();
        let sent_revision =
            text(&sent, "/metadata/resourceVersion").parse::<u64>().unwrap_or_default();

        let mut tree = self.new_object_with_conversions(exchange, sent, is_name_taken).await?;

        let object = ObjectKey::new(&*self.target.namespace, sent_name);
        let kind = self.kind.clone();
        let user = self.user.clone();
        let options = self.options.clone();
        let mut attributes = Attributes::new(
            attributes::Operation::Create,
            (&kind, ""),
            &object,
            None,
            (&user, &options),
            exchange.context().config.features,
        );
        attributes.is_bootstrap = exchange.is_bootstrap;
        self.admit(exchange, &attributes, &mut tree).await?;

        let ctx = &exchange.context();
        (self.strategy().authorize)(ctx, &attributes, &tree)?;
        prepare(ctx, &attributes, &mut tree);
        let mut claims = self.strategy().allocate(ctx, &self.kind, &mut tree, None)?;

        self.validate_new(ctx, &attributes, &tree)?;
        let name = text(&tree, "/metadata/name").to_owned();

        self.authorize_create(ctx)?;
        admission::validate(exchange, &mut attributes, &tree).await?;
        // Upstream checks this in storage, so validation and admission answer first, and a dry run
        // passes.
        if sent_revision != 0 && !self.dry_run {
            let message = "resourceVersion should not be set on objects to be created";
            return Err(Status::bad_request(message));
        }
        claims.charges = resource_quota::charges(exchange, &attributes, &tree).await?;

        let ctx = &exchange.context();
        self.admission_warnings = attributes.into_warnings();
        let stored = self.encode(ctx, None, &mut tree)?;
        let key = self.kind.key(&ObjectKey::new(&*self.target.namespace, name));
        ctx.views.written.put(&self.kind, &key, &stored, tree);
        let shown = stored.clone();
        Ok(WritePlan { shown, stored: Some(stored), code: 201, key, claims })
    }

    /// Validates a new object by its kind's strategy and by its schema.
    fn validate_new(
        &self,
        ctx: &Context,
        attributes: &Attributes<'_>,
        tree: &Value,
    ) -> Result<(), Status> {
        let mut causes = strategies::validate(ctx, attributes, tree);
        let id = self.object_type(ctx)?;
        let status_only = false;
        let validated = self.with_applied_nulls(tree);
        for warning in ctx.schema().validate(id, &validated, None, status_only, &mut causes) {
            attributes.warn(warning);
        }

        if !causes.is_empty() {
            return Err(Status::invalid(&self.kind, text(tree, "/metadata/name"), &causes));
        }
        Ok(())
    }

    /// Repeats [`Self::new_object`] until field management has all its webhook conversions.
    async fn new_object_with_conversions(
        &mut self,
        exchange: &Exchange,
        sent: Value,
        is_name_taken: bool,
    ) -> Result<Value, Status> {
        let sent_for_retry = self.kind.definition.has_webhook.then(|| sent.clone());
        let mut tree = self.new_object(&exchange.context(), sent, is_name_taken)?;
        let Some(sent) = sent_for_retry else { return Ok(tree) };

        let is_apply = false;
        // The first attempt has counted the taken name.
        let is_name_taken = false;
        while self.conversions.complete(exchange, is_apply).await? {
            tree = self.new_object(&exchange.context(), sent.clone(), is_name_taken)?;
        }
        Ok(tree)
    }

    /// Checks the `create` permission for an update or apply that creates the object.
    fn authorize_create(&self, ctx: &Context) -> Result<(), Status> {
        if matches!(self.operation, Operation::Create(_)) {
            return Ok(());
        }
        let place = (self.kind.group_resource(), self.subresource.name());
        authz::check(ctx, &self.user, &rbac::Attributes::on("create", place, &self.target))
    }

    /// The requested object with its managed fields.
    async fn sent(&mut self, exchange: &Exchange, live: &Value) -> Result<Value, Status> {
        let applies = matches!(self.operation, Operation::Apply(..));
        loop {
            let sent = self.managed(&exchange.context(), live);
            if !self.conversions.complete(exchange, applies).await? {
                return sent;
            }
        }
    }

    /// Like [`Self::record_request`], with only the conversions fetched so far.
    fn managed(&mut self, ctx: &Context, live: &Value) -> Result<Value, Status> {
        let shown = self.managed_fields(ctx).shown(live);
        let mut sent = self.requested_object(ctx, &shown)?;
        self.subresource.check_sent(&self.kind, &sent)?;
        meta::check_target(&self.kind, &mut sent, &self.target)?;
        meta::check_expectations(&self.kind, &sent, live)?;

        let sent_managed_fields = managed_fields::take(&mut sent);
        // Normalize first: an omitted empty field is no change.
        let sent_type = self.type_id(ctx)?;
        codec::apply_defaults(ctx, sent_type, &mut sent)?;
        self.merge_write_only_fields(&mut sent);
        ctx.schema().normalize(sent_type, &mut sent);

        match self.subresource {
            // The server's own changes have no manager.
            Subresource::Whole => {
                if let Some(sent_managed_fields) = sent_managed_fields {
                    set(&mut sent, &["metadata", "managedFields"], sent_managed_fields);
                }
            }
            _ => self.update_managed_fields(ctx, Some(&shown), &mut sent, sent_managed_fields),
        }
        Ok(sent)
    }

    async fn update(
        &mut self,
        exchange: &Exchange,
        live_kv: &KeyValue,
    ) -> Result<WritePlan, Status> {
        let live = self.defaulted(&exchange.context(), live_kv)?;
        let mut sent = self.sent(exchange, &live).await?;

        let kind = self.kind.clone();
        let user = self.user.clone();
        let target = self.target.clone();
        let options = self.options.clone();
        let mut attributes = Attributes::new(
            attributes::Operation::Update,
            (&kind, self.subresource.name()),
            &target,
            Some(&live),
            (&user, &options),
            exchange.context().config.features,
        );

        // A write on behalf of a request was already admitted as that request.
        let needs_admission = self.subresource != Subresource::Whole;
        if needs_admission {
            self.admit(exchange, &attributes, &mut sent).await?;
            (self.strategy().authorize)(&exchange.context(), &attributes, &sent)?;
        }

        let ctx = &exchange.context();
        let managed = managed_fields::take(&mut sent);
        let mut tree = self.subresource.write(&kind, &live, sent);
        self.managed_fields(ctx).copy_from_subresource(&live, managed, &mut tree);

        let mut causes = meta::validate_deletion(&tree, &live);
        meta::preserve_immutable(&mut tree, &live);
        let status_only = self.subresource == Subresource::Status;
        let only_finalizes = meta::only_removes_finalizers(&tree, &live);

        if self.subresource.projects() {
            codec::apply_defaults(ctx, self.object_type(ctx)?, &mut tree)?;
        }
        prepare(ctx, &attributes, &mut tree);
        // Bindings and status updates do not raise the generation.
        if !matches!(self.operation, Operation::Bind(_)) && !status_only {
            meta::count_generation(&kind, &mut tree, &live);
        }
        let mut claims = self.strategy().allocate(ctx, &self.kind, &mut tree, Some(&live))?;

        // An invalid object must still be able to lose its finalizers.
        if !only_finalizes {
            causes.extend(strategies::validate(ctx, &attributes, &tree));
        }
        let id = self.object_type(ctx)?;
        let schema = ctx.schema();
        let warnings = schema.validate(
            id,
            &self.with_applied_nulls(&tree),
            Some(&live),
            status_only,
            &mut causes,
        );
        warnings.into_iter().for_each(|text| attributes.warn(text));
        if !causes.is_empty() {
            return Err(Status::invalid(&self.kind, &self.target.name, &causes));
        }

        if needs_admission {
            admission::validate(exchange, &mut attributes, &tree).await?;
            claims.charges = resource_quota::charges(exchange, &attributes, &tree).await?;
        }
        self.admission_warnings = attributes.into_warnings();

        self.plan_update(&exchange.context(), &live, tree, claims)
    }

    /// Stores a validated update, or removes the object if the update completes its deletion.
    fn plan_update(
        &self,
        ctx: &Context,
        live: &Value,
        mut tree: Value,
        mut claims: Claims,
    ) -> Result<WritePlan, Status> {
        let key = self.kind.key(&self.target);
        let bytes = self.encode(ctx, Some(live), &mut tree)?;

        let is_finalized = delete::finished(&self.kind, &tree);
        if is_finalized {
            claims = self.strategy().release(ctx, live)?;
        }

        ctx.views.written.put(&self.kind, &key, &bytes, tree);
        let stored = (!is_finalized).then(|| bytes.clone());
        Ok(WritePlan { stored, shown: bytes, code: 200, key, claims })
    }

    async fn delete(
        &mut self,
        exchange: &Exchange,
        live: &KeyValue,
        options: &DeleteOptions,
    ) -> Result<WritePlan, Status> {
        let tree = tree_at(&self.kind, live)?;
        delete::check_preconditions(&self.kind, &tree, options)?;

        // An eviction was already admitted as a request of its own.
        if let Operation::Delete(_) = self.operation {
            self.admit_delete(exchange, &tree, options).await?;
        }

        let ctx = &exchange.context();
        let key = self.kind.key(&self.target);
        let is_eviction = matches!(self.operation, Operation::Evict(_));
        let charges = if is_eviction { eviction::charge_budget(ctx, &tree)? } else { None };
        if is_eviction && volume_transfer::defers_eviction(ctx, &tree, &self.user) {
            return self.defer_eviction(ctx, tree);
        }
        let charges: Vec<Charge> = charges.into_iter().collect();

        match delete::deletion(&self.kind, &tree, options, ctx.now) {
            Deletion::Gone => {
                self.answer_deletion(self.strategy().returns_deleted);
                let claims = Claims { charges, ..self.strategy().release(ctx, &tree)? };
                Ok(WritePlan { stored: None, shown: live.value.clone(), code: 200, key, claims })
            }
            Deletion::Marked(mut tree) => {
                let returns_object = true;
                self.answer_deletion(returns_object);
                if is_eviction {
                    eviction::mark(&mut tree, ctx.now);
                }
                let bytes = self.encode(ctx, None, &mut tree)?;
                let claims = Claims { charges, ..Claims::default() };
                Ok(WritePlan { stored: Some(bytes.clone()), shown: bytes, code: 200, key, claims })
            }
        }
    }

    /// Marks a Pod that the move of its volumes will evict, which then charges its budget.
    fn defer_eviction(&mut self, ctx: &Context, mut pod: Value) -> Result<WritePlan, Status> {
        let name = &self.target.name;
        self.admission_warnings.push(format!(
            "Pod {name} stops once its volumes are copied to another node: see `knarr volumes list`"
        ));

        pod["metadata"]["annotations"][DRAINING] = "true".into();
        let bytes = self.encode(ctx, None, &mut pod)?;
        let key = self.kind.key(&self.target);
        Ok(WritePlan {
            stored: Some(bytes.clone()),
            shown: bytes,
            code: 200,
            key,
            claims: Claims::default(),
        })
    }

    /// Runs admission, and records its warnings and any about orphaned dependents.
    async fn admit_delete(
        &mut self,
        exchange: &Exchange,
        live: &Value,
        options: &DeleteOptions,
    ) -> Result<(), Status> {
        let mut no_object = Value::Null;
        let mut attributes = Attributes::new(
            attributes::Operation::Delete,
            (&self.kind, ""),
            &self.target,
            Some(live),
            (&self.user, &self.options),
            exchange.context().config.features,
        );
        admission::review(exchange, &mut attributes, &mut no_object).await?;
        self.admission_warnings = attributes.into_warnings();

        if let Some(warning) = self.strategy().orphans
            && !warning.is_empty()
            && !options.propagates()
        {
            self.admission_warnings.push(String::from(warning));
        }
        Ok(())
    }

    /// A delete may respond with the object; an eviction never does.
    fn answer_deletion(&mut self, with_object: bool) {
        if let (true, Operation::Delete(_)) = (with_object, &self.operation) {
            self.answer = Answer::Object;
        }
    }

    fn strategy(&self) -> &'static Strategy {
        Strategy::of(&self.kind)
    }

    fn response(
        mut self,
        now: Timestamp,
        decided: &WritePlan,
        revision: Revision,
    ) -> Result<Response, Status> {
        let mut response = if self.answer == Answer::Status {
            self.success(decided)
        } else if self.subresource.projects() {
            let mut tree = knarr_apiserver_context_core::object::tree(&decided.shown)?;
            set_revision(&mut tree, revision);
            Response::json(decided.code, &self.subresource.read(&self.kind, &tree))
        } else {
            let shown = &decided.shown;
            object_response(decided.code, &self.kind, self.rendering, shown, revision, now)
        };

        response.warnings = self.warnings;
        response.warnings.append(&mut self.admission_warnings);
        Ok(response)
    }

    fn success(&self, decided: &WritePlan) -> Response {
        let mut status =
            json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success"});
        if !matches!(self.operation, Operation::Delete(_)) {
            status["code"] = 201.into();
            return Response::json(201, &status);
        }

        let tree = knarr_apiserver_context_core::object::tree(&decided.shown).unwrap_or_default();
        status["details"] = json!({"name": self.target.name, "kind": self.kind.plural,
            "uid": text(&tree, "/metadata/uid")});
        if !self.kind.group.is_empty() {
            status["details"]["group"] = self.kind.group.as_str().into();
        }
        Response::json(200, &status)
    }
}

/// The operation of a request, with a null object for a create or an update.
fn parse_operation(
    request: &Request,
    info: &RequestInfo,
    body: &[u8],
) -> Result<Operation, Status> {
    Ok(match info.verb {
        "create" => Operation::Create(Value::Null),
        "update" => Operation::Update(Value::Null),
        "patch" if patch::applies(&request.content_type) => {
            let mode = if info.query.flag("force") { Mode::Force } else { Mode::Fail };
            Operation::Apply(patch::configuration(body)?, mode)
        }
        "patch" => Operation::Patch(Patch::parse(&request.content_type, body)?),
        _ => Operation::Delete(DeleteOptions::parse(body, info)?),
    })
}

/// Sets server-owned fields, after mutating admission and before validation.
fn prepare(ctx: &Context, attributes: &Attributes<'_>, tree: &mut Value) {
    meta::deduplicate_owners(tree).into_iter().for_each(|text| attributes.warn(text));
    strategies::drop_disabled(ctx.config.features, attributes, tree);
    (Strategy::of(attributes.kind).prepare)(ctx, attributes, tree);
}
