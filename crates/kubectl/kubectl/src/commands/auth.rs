//! `kubectl auth` and `kubectl certificate`.

use knarr_api_core::json::{items, text};
use knarr_json_core::{Value, json};
use knarr_kubectl_core::cli::DryRun;
use knarr_kubectl_core::edit::rbac::{self, Operation};
use knarr_kubectl_core::report::access;
use knarr_kubectl_core::resource::{Manifest, NoName};
use knarr_kubectl_core::tree::{go_type, group_kind, map_at, qualified, typed};
use knarr_kubectl_core::{Error, Result};

use crate::api::Request;
use crate::console;
use crate::context::{Context, SCHEMA};
use crate::output::Output;
use crate::selection::{Fetch, Info};
use crate::writer::Writer;

/// Upstream's retry limit for updates that conflict.
const MAX_RETRIES: usize = 10;
const RBAC_VERSION: &str = "rbac.authorization.k8s.io/v1";

fn review(cx: &Context<'_>, group: &str, kind: &str, spec: Option<Value>) -> Result<Value> {
    let mut object = json!({"apiVersion": format!("{group}.k8s.io/v1"), "kind": kind});
    map_at(&mut object, "").extend(spec.map(|spec| ("spec".to_owned(), spec)));
    cx.api()?
        .json(Request::post(format!("/apis/{group}.k8s.io/v1/{}s", kind.to_lowercase()), &object))
}

pub(super) fn can_i(cx: &Context<'_>) -> Result<()> {
    let flags = cx.flags;
    let namespace = &cx.namespace()?.name;
    if flags.is_on("list") {
        return list_permissions(cx, namespace);
    }

    // An unknown type is only a warning below, so refresh the discovery cache here.
    let kind =
        flags.args.get(1).and_then(|it| it.split('/').next()).filter(|it| !matches!(*it, "" | "*"));
    if let Some(kind) = kind {
        _ = cx.resolve(|mapper, _| mapper.by_argument(kind, &mut Vec::new()));
    }

    let spec =
        cx.resolve(|mapper, warnings| access::review_spec(flags, mapper, namespace, warnings))?;
    let answer = review(cx, "authorization", "SelfSubjectAccessReview", Some(spec))?;

    let is_allowed = answer["status"]["allowed"] == true;
    let reasons = ["/status/reason", "/status/evaluationError"].map(|it| text(&answer, it));
    let reasons: String =
        reasons.iter().filter(|it| !it.is_empty()).map(|it| format!(" - {it}")).collect();
    if !flags.is_on("quiet") {
        console::line(if is_allowed { "yes".to_owned() } else { format!("no{reasons}") });
    }
    if is_allowed { Ok(()) } else { Err(Error::silent(1)) }
}

/// Runs `can-i --list`.
fn list_permissions(cx: &Context<'_>, namespace: &str) -> Result<()> {
    let flags = cx.flags;
    Error::when(!flags.args.is_empty(), "list option must be specified with no arguments")?;
    Error::when(
        flags.is_on("quiet") || flags.is_on("all-namespaces") || flags.has("subresource"),
        "list option can't be specified with neither quiet, all-namespaces nor subresource options",
    )?;

    let spec = json!({"namespace": namespace});
    let rules = review(cx, "authorization", "SelfSubjectRulesReview", Some(spec))?;
    if rules["status"]["incomplete"] == true {
        let cause = text(&rules, "/status/evaluationError");
        console::note(format!("Warning: the list may be incomplete: {cause}"));
    }

    console::print(&access::rules(flags, &rules["status"]));
    Ok(())
}

pub(super) fn whoami(cx: &Context<'_>) -> Result<()> {
    let mut output = Output::new(cx.flags)?;
    let disabled = "the selfsubjectreviews API is not enabled in the cluster";
    let answer = review(cx, "authentication", "SelfSubjectReview", None).map_err(|error| {
        match error.status_code() {
            Some(403) => format!("{disabled} or you do not have permission to call it").into(),
            Some(404) => disabled.into(),
            _ => error,
        }
    })?;

    if cx.flags.has("output") || output.shows_objects() {
        return output.print(typed(&SCHEMA, &answer)?, "");
    }
    console::print(&access::user(&answer["status"]["userInfo"]));
    Ok(())
}

pub(super) fn reconcile<'a>(cx: &'a Context<'a>) -> Result<()> {
    Error::when(!cx.flags.args.is_empty(), "no arguments are allowed")?;
    super::require_files(cx)?;
    let writer = Writer::new(cx)?;
    let mut output = Output::new(cx.flags)?;

    cx.select(&[], NoName::NeedsAllFlag)?.visit(
        Fetch::Offline,
        &mut |Info { source, object, .. }| {
            if group_kind(&object).0 != "rbac.authorization.k8s.io" {
                return Ok(());
            }
            let problem = format!("only {RBAC_VERSION} is supported: not {}", go_type(&object));
            Error::when(object["apiVersion"] != RBAC_VERSION, &problem)?;

            let info = cx.locate(Manifest { source, object })?;
            let plan = retry(|| {
                let live = cx.find(&info.target)?;
                let mut plan = rbac::reconcile(cx.flags, &info.object, live.as_ref());
                if let Some(operation) = plan.operation
                    && !writer.is_local()
                {
                    plan.object = execute(&writer, &info, operation, &plan.object)?;
                }
                Ok(plan)
            })?;

            output.print(plan.object, "reconciled")?;
            plan.details.lines().for_each(console::note);
            Ok(())
        },
    )
}

fn retry<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let mut outcomes = (0..MAX_RETRIES).map(|_| attempt());
    let settled = outcomes.find(|outcome| !outcome.as_ref().is_err_and(Error::is_conflict));
    settled.unwrap_or_else(attempt)
}

fn execute(
    writer: &Writer<'_>,
    info: &Info<'_>,
    operation: Operation,
    object: &Value,
) -> Result<Value> {
    let target = &info.target;
    match operation {
        Operation::Update => return writer.replace(target.path()?, object),
        Operation::Recreate if writer.dry_run == DryRun::Server => return Ok(object.clone()),
        Operation::Recreate => drop(writer.delete(target, &writer.delete_options(-1)?)?),
        Operation::Create if target.namespace.is_empty() => {}
        Operation::Create => {
            // If the namespace is missing and cannot be created, the next request reports that.
            let metadata = json!({"name": target.namespace});
            let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata});
            _ = writer.send(Request::post("/api/v1/namespaces", &namespace));
        }
    }
    writer.create(target, object)
}

pub(super) fn decide_certificate<'a>(cx: &'a Context<'a>) -> Result<()> {
    let flags = cx.flags;
    let problem = "one or more CSRs must be specified as <name> or -f <filename>";
    Error::when(flags.args.is_empty() && !flags.has_files(), problem)?;

    let writer = Writer::new(cx)?;
    let mut output = Output::new(flags)?;

    let (verb, decision, opposite, reason) = match flags.command.name() {
        "approve" => ("approve", "Approved", "Denied", "KubectlApprove"),
        _ => ("deny", "Denied", "Approved", "KubectlDeny"),
    };
    let kind = "CertificateSigningRequest.certificates.k8s.io";
    let outcome = decision.to_lowercase();

    cx.select_names("certificatesigningrequests", &flags.args)?.visit(Fetch::Nothing, &mut |info| {
        let actual_kind = qualified(&info.target.resource.kind, &info.target.resource.group);
        Error::when(
            actual_kind != kind,
            &format!("can only handle {kind} objects, got {actual_kind}"),
        )?;

        let request = retry(|| {
            let mut request = cx.get(&info.target)?;
            let mut conditions: Vec<_> = items(&request, "/status/conditions").cloned().collect();
            let name = &info.target.name;
            let problem = format!("certificate signing request {name:?} is already {opposite}");
            Error::when(conditions.iter().any(|it| it["type"] == opposite), &problem)?;

            if !conditions.iter().any(|it| it["type"] == decision) {
                let message = format!("This CSR was {outcome} by kubectl certificate {verb}.");
                let now = format!("{:.0}", knarr_os::clock::now());
                conditions.push(json!({
                    "type": decision, "status": "True", "reason": reason, "message": message,
                    "lastUpdateTime": now,
                }));
            } else if !flags.is_on("force") {
                return Ok(request);
            }

            map_at(&mut request, "/status").insert("conditions", conditions.into());
            writer.replace(format!("{}/approval", info.target.path()?), &request)
        })?;
        output.print(request, &outcome)
    })
}
