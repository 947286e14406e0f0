//! The `keptvolume` subresource of claims, which hands a kept local volume back.
//!
//! The caller names a past revision, and must be allowed to read the claim as it was then. So the
//! proof of ownership is the history, and nothing that a tenant can write on a new claim.
//! Reading a claim shows none of its files, so the volume of an earlier namespace also needs the
//! right to create claims in all namespaces.
//!
//! It is authorized as the claim itself, so that existing roles grant it. It is not in the catalog
//! of kinds, so discovery and OpenAPI stay as upstream's.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;

use knarr_api_core::{GroupResource, Kind, ObjectKey, Reason, Status};
use knarr_apiserver_context_core::history::Moment;
use knarr_apiserver_context_core::object::{text, tree_at};
use knarr_apiserver_context_core::request::{Request, RequestInfo};
use knarr_apiserver_context_core::{Context, Exchange, User};
use knarr_json_core::{Value, from_value, json};
use knarr_pod_api_core::kept_volumes::{
    SUBRESOURCE, VolumeData, first_uid, is_being_purged, is_kept, to_volume, unmark,
};
use knarr_pod_api_core::local_volumes::is_local_path;
use knarr_pod_api_core::storage::{PersistentVolume, PersistentVolumeClaim};
use knarr_views_core as api;

use crate::options::dry_run;
use crate::response::Response;
use crate::subresource::Subresource;
use crate::write::{Operation, Write};
use crate::{auth, past};

const VOLUMES: GroupResource<'_> = GroupResource { group: "", resource: "persistentvolumes" };
const RECORDS: GroupResource<'_> =
    GroupResource { group: "storage.knarr.io", resource: "keptvolumes" };
const EARLIER_NAMESPACE: &str = "the volume belonged to an earlier namespace of this name: handing \
    it back needs the right to create claims in all namespaces";

pub(crate) fn is_requested(request: &Request, info: &RequestInfo) -> bool {
    info.subresource == SUBRESOURCE
        && info.group.is_empty()
        && info.resource == "persistentvolumeclaims"
        && info.rest.is_empty()
        && request.at.is_empty()
}

/// Authorizes and serves a request.
pub(crate) async fn serve(
    exchange: &Exchange,
    request: &Request,
    info: &RequestInfo,
    user: &User,
) -> Result<Response, Status> {
    let read = authorize(&exchange.context(), info, user)?;
    let claims = info.kind.clone().ok_or_else(Status::no_such_path)?;
    let volumes = exchange.context().catalog().preferred(VOLUMES).cloned();
    let volumes = volumes.ok_or_else(Status::no_such_path)?;
    let now = exchange.context().now;
    let moment = Moment::parse(info.query.get("at"), now).map_err(Status::bad_request)?;

    let (former_claim, revision) =
        past::object_at(exchange, request, &read, user, (&claims, &info.object), moment).await?;
    let former_claim = former_claim
        .ok_or_else(|| Status::not_found(claims.group_resource(), &info.object.name))?;
    let key = ObjectKey::new("", text(&former_claim, "/spec/volumeName"));

    // Anyone can name a volume in a claim, so only the volume's own reference counts.
    let moment = Moment::Revision(revision);
    let (former_volume, _) =
        past::object_at(exchange, request, &read, user, (&volumes, &key), moment).await?;
    let Some(former_volume) = former_volume.filter(|it| is_bound_to(it, &former_claim)) else {
        return Ok(respond(&VolumeData::Unmanaged));
    };

    let records = exchange.context().catalog().preferred(RECORDS).cloned();
    let (claim, volume, record) = {
        let ctx = exchange.context();
        // The claim must come from the namespace whose history the caller may read.
        if past::hidden_until(&ctx, user, &read, revision).is_some() {
            return Err(Status::expired(String::from("the namespace was replaced meanwhile")));
        }
        let create = RequestInfo { verb: "create", ..read.clone() };
        if info.verb == "create" && past::hidden_until(&ctx, user, &create, revision).is_some() {
            return Err(Status::new(Reason::Forbidden, EARLIER_NAMESPACE));
        }
        let record = records.as_ref().map(|kind| current(&ctx, kind, &key)).transpose()?.flatten();
        (current(&ctx, &claims, &info.object)?, current(&ctx, &volumes, &key)?, record)
    };

    let state = match (&volume, &record) {
        (None, None) => lost(&former_volume, "was deleted"),
        (Some(only), None) | (None, Some(only)) => state_of(&former_volume, only, claim.as_ref()),
        (Some(volume), Some(record)) => {
            state_of_both(&former_volume, volume, record, claim.as_ref())
        }
    };
    if state != VolumeData::Kept || info.verb == "get" {
        return Ok(respond(&state));
    }

    let is_dry_run = dry_run(info)?;
    let write = async |kind: &Arc<Kind>, operation| {
        let write =
            Write::bare(kind.clone(), Subresource::Whole, user.clone(), operation, key.clone());
        write.answering_status(is_dry_run).run(exchange).await
    };

    // Either object carries its resourceVersion, so the update fails if a purge came first.
    if let Some(mut volume) = volume {
        rebind(&mut volume, claim.as_ref())?;
        unmark(&mut volume);
        write(&volumes, Operation::Update(volume)).await?;
    } else if let Some((records, mut record)) = records.zip(record) {
        rebind(&mut record, claim.as_ref())?;
        let volume = to_volume(&record);
        write(&records, Operation::Update(record)).await?;

        // The provisioner creates it too, in case this server stops here.
        match write(&volumes, Operation::Create(volume)).await {
            Err(status) if status.code != 409 => return Err(status),
            _ => {}
        }
    }
    Ok(respond(&VolumeData::Bound))
}

/// Returns the equivalent request to get the claim.
fn authorize(ctx: &Context, info: &RequestInfo, user: &User) -> Result<RequestInfo, Status> {
    let on_claim = |verb| RequestInfo { verb, subresource: String::new(), ..info.clone() };
    let read = on_claim("get");
    auth::authorize(ctx, user, &read)?;

    match info.verb {
        "get" => {}
        "create" => auth::authorize(ctx, user, &on_claim("create"))?,
        _ => return Err(Status::new(Reason::MethodNotAllowed, "only GET and POST are supported")),
    }
    Ok(read)
}

fn current(ctx: &Context, kind: &Arc<Kind>, key: &ObjectKey) -> Result<Option<Value>, Status> {
    ctx.snapshot.get(kind, key).map(|kv| tree_at(kind, &kv)).transpose()
}

fn is_bound_to(volume: &Value, claim: &Value) -> bool {
    text(volume, "/spec/claimRef/uid") == text(claim, "/metadata/uid")
}

/// The state of a volume while its PersistentVolume and its KeptVolume replace each other.
fn state_of_both(
    former_volume: &Value,
    volume: &Value,
    record: &Value,
    claim: Option<&Value>,
) -> VolumeData {
    if !api::PersistentVolume(volume).metadata().is_terminating() {
        return state_of(former_volume, volume, claim);
    }
    match state_of(former_volume, record, claim) {
        // The name is not free yet for a new PersistentVolume.
        VolumeData::Kept => VolumeData::Releasing,
        state => state,
    }
}

fn state_of(former_volume: &Value, volume: &Value, claim: Option<&Value>) -> VolumeData {
    // The claim's UID may differ: the volume can have been handed back and released again.
    let claim_name = ["/spec/claimRef/namespace", "/spec/claimRef/name"];
    let is_same = first_uid(volume) == first_uid(former_volume)
        && claim_name.iter().all(|field| text(volume, field) == text(former_volume, field));
    let view = api::PersistentVolume(volume);
    let is_managed = is_local_path(view) && view.has_delete_policy();
    let is_in_use = claim.is_some_and(|claim| {
        is_bound_to(volume, claim) && text(claim, "/metadata/deletionTimestamp").is_empty()
    });

    if is_in_use {
        VolumeData::Bound
    } else if !is_managed {
        VolumeData::Unmanaged
    } else if !is_same || text(volume, "/spec/claimRef/uid").is_empty() {
        lost(volume, "was offered to another claim")
    } else if is_being_purged(view) {
        lost(volume, "is being deleted")
    } else if is_kept(volume) {
        VolumeData::Kept
    } else {
        VolumeData::Releasing
    }
}

/// Binds a kept volume to the new claim.
fn rebind(volume: &mut Value, claim: Option<&Value>) -> Result<(), Status> {
    let name = text(volume, "/metadata/name");
    let refuse = |why: &str| Status::bad_request(format!("cannot hand back volume {name}: {why}"));
    let claim = claim.ok_or_else(|| refuse("create the claim first"))?;

    let wanted: PersistentVolumeClaim = from_value(claim.clone()).map_err(Status::internal)?;
    let offered: PersistentVolume = from_value(volume.clone()).map_err(Status::internal)?;
    if wanted.is_deleting || &*wanted.volume != name {
        return Err(refuse("the claim is terminating, or does not have it as spec.volumeName"));
    }
    if let Some(why) = wanted.objection(&offered) {
        return Err(refuse(why));
    }
    // Quotas count the claim's request.
    if wanted.terms.size < offered.terms.size {
        return Err(refuse(&format!("the claim must request {} bytes", offered.terms.size)));
    }

    volume["spec"]["claimRef"]["uid"] = claim["metadata"]["uid"].clone();
    // While it is Released, a provisioner that has not seen the new claim would reclaim it.
    volume["status"]["phase"] = "Bound".into();
    Ok(())
}

fn lost(volume: &Value, why: &str) -> VolumeData {
    VolumeData::Lost(format!("PersistentVolume {} {why}", text(volume, "/metadata/name")))
}

fn respond(state: &VolumeData) -> Response {
    Response::json(200, &json!(state))
}
