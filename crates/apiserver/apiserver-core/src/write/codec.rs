//! Decodes what a write sends, and encodes what it stores.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use bytes::Bytes;
use knarr_api_core::{Kind, Reason, Status};
use knarr_apiserver_context_core::object::{defaulted_tree, remove, set_revision, text};
use knarr_apiserver_context_core::{Context, stored};
use knarr_fieldmanager_core::restore_timestamps;
use knarr_json_core::Value;
use knarr_mvcc_core::KeyValue;
use knarr_schema_core::{FieldIssue, TypeId};

use crate::options::FieldValidation;
use crate::patch::Patch;
use crate::subresource::Subresource;
use crate::write::{Operation, Write};
use crate::{decode_errors, gated_defaults};

pub(super) fn apply_defaults(ctx: &Context, id: TypeId, tree: &mut Value) -> Result<(), Status> {
    let why = "Request entity too large: the CRD's defaults add more than 3 MiB to the object";
    if !ctx.schema().default(id, tree) {
        return Err(Status::new(Reason::RequestEntityTooLarge, why));
    }
    gated_defaults::apply(ctx, id, tree);
    Ok(())
}

impl Write {
    /// The type of the object itself.
    pub(super) fn object_type(&self, ctx: &Context) -> Result<TypeId, Status> {
        let Kind { group, version, kind, .. } = &*self.kind;
        let id = ctx.schema().kind_type(group, version, kind);
        id.ok_or_else(|| Status::internal(format!("{kind} has no type")))
    }

    /// The stored object with current defaults, so that a newly added default is not a spec change.
    pub(super) fn defaulted(&self, ctx: &Context, stored: &KeyValue) -> Result<Value, Status> {
        let id = self.object_type(ctx)?;
        let mut live = match ctx.views.written.take(&self.kind, &stored.key, &stored.value) {
            Some(mut live) => {
                set_revision(&mut live, stored.mod_revision);
                ctx.schema().complete(id, &mut live);
                live
            }
            None => defaulted_tree(ctx.schema(), &self.kind, stored)?,
        };
        gated_defaults::apply(ctx, id, &mut live);
        Ok(live)
    }

    /// Upstream does this while it decodes, so field managers and admission see only the result.
    pub(super) fn merge_write_only_fields(&self, tree: &mut Value) {
        if self.kind.group.is_empty() && self.kind.plural == "secrets" {
            knarr_strategies_core::merge_string_data(tree);
        }
    }

    /// The type of the subresource's body.
    pub(super) fn type_id(&self, ctx: &Context) -> Result<TypeId, Status> {
        match self.subresource {
            Subresource::Scale => ctx
                .schema()
                .kind_type("autoscaling", "v1", "Scale")
                .ok_or_else(|| Status::internal("Scale has no type")),
            _ => self.object_type(ctx),
        }
    }

    /// The bytes to be stored, which are those of the live object if nothing has changed.
    pub(super) fn encode(
        &self,
        ctx: &Context,
        live: Option<&Value>,
        tree: &mut Value,
    ) -> Result<Bytes, Status> {
        ctx.schema().normalize(self.object_type(ctx)?, tree);
        if let Some(live) = live {
            restore_timestamps(live, tree);
            skip_empty_tracking(live, tree);
        }
        stored::check_depth(tree)?;
        Ok(stored::encode(&self.kind, tree))
    }

    pub(super) fn decode(&mut self, ctx: &Context, body: &[u8]) -> Result<Value, Status> {
        let id = self.type_id(ctx)?;
        let (api_version, kind) = self.subresource.shows(&self.kind);
        let decoded = ctx.schema().decode(id, body);
        let decoded =
            decoded.map_err(|error| decode_errors::of_body(&api_version, &kind, body, &error))?;

        let sent_version = text(&decoded.tree, "/apiVersion");
        if !sent_version.is_empty() && sent_version != api_version {
            return Err(Status::bad_request(format!(
                "the API version in the data ({sent_version}) does not match the expected API \
                         version ({api_version})"
            )));
        }
        let sent_kind = text(&decoded.tree, "/kind");
        if !sent_kind.is_empty() && sent_kind != kind {
            return Err(decode_errors::unrecognized(&kind, &format_args!("got kind {sent_kind}")));
        }

        self.take_issues(&decoded.issues)
            .map_err(|error| decode_errors::invalid_object(&api_version, &kind, &error))?;
        Ok(decoded.tree)
    }

    pub(super) fn decode_tree(&mut self, ctx: &Context, tree: &Value) -> Result<Value, Status> {
        let id = self.type_id(ctx)?;
        let decoded = ctx.schema().decode_value(id, tree).map_err(|error| error.to_string());
        let checked = decoded.and_then(|it| self.take_issues(&it.issues).map(|()| it.tree));
        checked.map_err(|why| match &self.operation {
            Operation::Patch(Patch::Strategic(patch)) => decode_errors::of_strategic(patch, &why),
            _ => decode_errors::of_patched(tree, &why),
        })
    }

    /// Reports strict decoding issues as an error, as warnings, or not at all.
    fn take_issues(&mut self, issues: &[FieldIssue]) -> Result<(), String> {
        let issues = issues.iter().map(ToString::to_string);
        let issues: Vec<String> = self.body_issues.iter().cloned().chain(issues).collect();
        match self.validation {
            FieldValidation::Strict if !issues.is_empty() => {
                Err(format!("strict decoding error: {}", issues.join(", ")))
            }
            FieldValidation::Warn => {
                self.warnings = issues;
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

/// An apply that owns no field does not start field tracking, which would cause a write.
fn skip_empty_tracking(live: &Value, tree: &mut Value) {
    let entries = tree["metadata"]["managedFields"].as_array();
    let owns_nothing =
        |list: &Vec<Value>| list.iter().all(|e| e["manager"] == "before-first-apply");
    if live["metadata"]["managedFields"].is_null() && entries.is_some_and(owns_nothing) {
        remove(tree, &["metadata", "managedFields"]);
    }
}
