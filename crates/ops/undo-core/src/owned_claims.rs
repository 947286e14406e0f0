//! Finds the claims that the garbage collector would delete together with pruned objects.
//!
//! `--prune` consents to the deletion of newer objects. But a newer StatefulSet can have adopted
//! an older claim.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::json::{items, text};
use knarr_api_core::{ApiRequest, ClientError, Method, Reason, Resource};
use knarr_history_core::{ObjectRef, is_terminating, uid};
use knarr_json_core::Value;

use crate::api::Api;
use crate::kinds::CLAIMS;
use crate::ownership::OWNERS;
use crate::plan::{Action, Plan, about};
use crate::volume::CLAIM_RESOURCE;

const STATEFUL_SETS: Resource = Resource::new("apps/v1", "statefulsets");

/// The lines about such claims.
#[derive(Default)]
pub(crate) struct OwnedClaims {
    /// Claims that were created since, and checks that the user may not make.
    pub(crate) notes: Vec<String>,
    /// Claims that are older than the undo's revision, and checks that failed.
    pub(crate) problems: Vec<String>,
}

impl OwnedClaims {
    pub(crate) async fn read(api: &mut impl Api, plan: &Plan) -> Self {
        let mut found = Self::default();
        let lookup = found.add(api, plan).await;

        if let Err(error) = lookup {
            let line = format!("failed to look for claims that would be deleted too: {error}");
            // A user who may not list claims can still take back a creation.
            let is_forbidden = error.is(Reason::Forbidden);
            let lines = if is_forbidden { &mut found.notes } else { &mut found.problems };
            lines.push(about(&plan.target, &line));
        }
        found
    }

    async fn add(&mut self, api: &mut impl Api, plan: &Plan) -> Result<(), ClientError> {
        let mut pruned =
            BTreeSet::from_iter(plan.steps.iter().filter_map(|step| match &step.action {
                Action::Delete { uid } => Some(uid.as_str()),
                _ => None,
            }));
        // The preview of a Namespace's deletion names its contents already.
        if pruned.is_empty() || plan.deletes_container() {
            return Ok(());
        }

        let target = &plan.target;
        let namespace =
            if target.resource() == "namespaces" { &target.name } else { &target.namespace };
        let claims = list(api, CLAIM_RESOURCE.path(namespace)).await?;
        let mut owned = Vec::from_iter(items(&claims, "/items"));
        owned.retain(|claim| !pruned.contains(uid(claim)) && !is_terminating(claim));
        owned.retain(|claim| items(claim, OWNERS).next().is_some());
        if owned.is_empty() {
            return Ok(());
        }

        // An operator's object often owns its claims through a StatefulSet.
        let sets = list(api, STATEFUL_SETS.path(namespace)).await?;
        let collected =
            Vec::from_iter(items(&sets, "/items").filter(|it| is_collected(it, &pruned)));
        pruned.extend(collected.into_iter().map(uid));
        owned.retain(|claim| is_collected(claim, &pruned));
        if owned.is_empty() {
            return Ok(());
        }

        let then =
            list(api, format!("/at/{}{}", plan.marker.revision, CLAIM_RESOURCE.path(namespace)))
                .await?;
        let older = BTreeSet::from_iter(items(&then, "/items").map(uid));
        for claim in owned {
            let (lines, line) = if older.contains(uid(claim)) {
                (&mut self.problems, "--prune would delete its owner, and so this older claim")
            } else {
                (&mut self.notes, "it was created since, and is deleted with its owner")
            };
            lines.push(about(&claim_object(claim), line));
        }
        Ok(())
    }
}

/// Whether all owners of an object are among the deleted ones.
fn is_collected(object: &Value, deleted: &BTreeSet<&str>) -> bool {
    let mut owners = items(object, OWNERS).peekable();
    owners.peek().is_some() && owners.all(|owner| deleted.contains(text(owner, "/uid")))
}

async fn list(api: &mut impl Api, path: String) -> Result<Value, ClientError> {
    api.send(ApiRequest::new(Method::Get, path, None)).await
}

fn claim_object(claim: &Value) -> ObjectRef {
    ObjectRef {
        api_version: "v1".into(),
        kind: "PersistentVolumeClaim".into(),
        plural: CLAIMS.into(),
        namespace: text(claim, "/metadata/namespace").into(),
        name: text(claim, "/metadata/name").into(),
    }
}
