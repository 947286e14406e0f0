//! Deletes an object that cannot be decrypted or decoded, as upstream's
//! `AllowUnsafeMalformedObjectDeletion` does. Finalizers and admission are skipped, because both
//! need the object. Instead, the user needs a verb of its own.

use alloc::string::String;

use bytes::Bytes;
use knarr_api_core::Status;
use knarr_apiserver_context_core::stored::readable;
use knarr_apiserver_context_core::{Exchange, authz, rbac};
use knarr_strategies_core::Strategy;

use crate::delete::ignore_read_error_cause;
use crate::response::Response;
use crate::write::{Write, WritePlan};

const VERB: &str = "unsafe-delete-ignore-read-errors";
const AUDIT_ANNOTATION: &str = "apiserver.k8s.io/unsafe-delete-ignore-read-error";

impl Write {
    pub(super) async fn delete_unreadable(self, exchange: &Exchange) -> Result<Response, Status> {
        let ctx = exchange.context();
        ctx.audit.annotate(AUDIT_ANNOTATION, String::new);
        let resource = self.kind.group_resource();
        authz::check(&ctx, &self.user, &rbac::Attributes::on(VERB, (resource, ""), &self.target))?;

        let live = self.live(&ctx);
        if readable(&self.kind, self.found(live.as_ref())?).is_ok() {
            let detail = "is exclusively used to delete corrupt object(s), try again by removing \
                          this option";
            let causes = [ignore_read_error_cause(detail)];
            return Err(Status::invalid(&self.kind, &self.target.name, &causes));
        }

        let key = self.kind.key(&self.target);
        let claims = Strategy::of(&self.kind).release_unreadable(&ctx, &self.target);
        let mut decided = WritePlan { stored: None, shown: Bytes::new(), code: 200, key, claims };
        let mut txn = self.txn(&ctx, &decided, live.as_ref());
        decided.claims.join(&mut txn);
        drop(ctx);

        match exchange.commit(txn).await.succeeded {
            true => Ok(self.success(&decided)),
            false => Err(Status::conflict(resource, &self.target.name, "the object was modified")),
        }
    }
}
