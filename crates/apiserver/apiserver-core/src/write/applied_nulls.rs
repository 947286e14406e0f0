//! Validation of the nulls in a server-side apply of a custom resource.
//!
//! Decoding drops a null from a field that is not nullable. Upstream does not decode the result of
//! an apply, so there the null reaches validation and is refused.

use alloc::borrow::Cow;

use knarr_admission_core as admission;
use knarr_api_core::Status;
use knarr_apiserver_context_core::{Attributes, Exchange};
use knarr_json_core::Value;

use crate::subresource::Subresource;
use crate::write::{Operation, Write};

/// The field manager of the manifests directory. Its files are written for k3s or for client-side
/// apply, which both accept nulls.
const MANIFESTS_MANAGER: &str = "knarr-manifests";

impl Write {
    /// Runs mutating admission, and decides whether nulls are validated. They are not after a
    /// mutation, because upstream's webhook would have seen them and may have removed them.
    pub(super) async fn admit(
        &mut self,
        exchange: &Exchange,
        attributes: &Attributes<'_>,
        tree: &mut Value,
    ) -> Result<(), Status> {
        let may_have_nulls = self.kind.custom
            && matches!(self.operation, Operation::Apply(..))
            && !self.subresource.projects()
            && self.manager != MANIFESTS_MANAGER;
        let before = may_have_nulls.then(|| tree.clone());

        admission::admit(exchange, attributes, tree).await?;
        self.validates_nulls = before.is_some_and(|before| before == *tree);
        Ok(())
    }

    /// The object that the schema validates.
    pub(super) fn with_applied_nulls<'a>(&self, tree: &'a Value) -> Cow<'a, Value> {
        let config = match &self.operation {
            Operation::Apply(config, _) if self.validates_nulls => config,
            _ => return Cow::Borrowed(tree),
        };

        let writes_status = self.subresource == Subresource::Status;
        let mut written = config.clone();
        if let Some(fields) = written.as_object_mut() {
            fields.retain(|name, _| match name.as_str() {
                "metadata" => false,
                "status" => writes_status || !self.kind.has_status(),
                _ => !writes_status,
            });
        }

        let mut restored = tree.clone();
        restore_nulls(&mut restored, &written);
        Cow::Owned(restored)
    }
}

/// Copies the nulls of `config` to the fields that neither a default nor another manager has set.
fn restore_nulls(tree: &mut Value, config: &Value) {
    match (tree, config) {
        (Value::Object(fields), Value::Object(applied)) => {
            for (name, value) in applied {
                if let Some(field) = fields.get_mut(name) {
                    restore_nulls(field, value);
                } else if value.is_null() {
                    fields.insert(name.clone(), Value::Null);
                }
            }
        }
        // With items of other managers, the positions differ.
        (Value::Array(items), Value::Array(applied)) if items.len() == applied.len() => {
            for (item, value) in items.iter_mut().zip(applied.iter()) {
                restore_nulls(item, value);
            }
        }
        _ => {}
    }
}
