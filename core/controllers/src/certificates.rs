//! The CSR approver and signer: auto-approves kubelet requests and signs approved requests.
//!
//! A kubelet client certificate is approved if RBAC lets the requester create the `nodeclient` or
//! `selfnodeclient` subresource. A serving certificate is approved for the node's own names.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use knarr_api_core::Resource;
use knarr_api_core::names::node_server_name;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{
    Ask, CachedObject, Controller, Ctx, InformerCache, Key, Plan, Usage, Wake, Watch, Write,
};
use knarr_x509_core::pkcs10::Request;

use crate::fields::{int, items, stamp, text};

const CSRS: Resource = Resource::new("certificates.k8s.io/v1", "certificatesigningrequests");
const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
const KUBELET_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
const KUBELET_SERVING: &str = "kubernetes.io/kubelet-serving";
/// The default of `--cluster-signing-duration`, and the minimum of `expirationSeconds`, in seconds.
const LONGEST: u64 = 365 * 24 * 3600;
const SHORTEST: u64 = 600;
/// The delay before a denied SubjectAccessReview is repeated.
const DENIED: Duration = Duration::from_secs(60);

fn controller(
    name: &'static str,
    reconcile: fn(&InformerCache, &Key, &Ctx<'_>) -> Plan,
) -> Controller {
    let user = "system:serviceaccount:kube-system:certificate-controller";
    Controller { name, user, watches: Vec::from([Watch::new(CSRS, Wake::Itself)]), reconcile }
}

/// Approves kubelet client certificates.
pub fn client_approver() -> Controller {
    controller("certificatesigningrequest-approving-controller", |view, key, ctx| {
        approve_for(KUBELET_CLIENT, view, key, ctx).unwrap_or_else(Plan::none)
    })
}

/// Approves kubelet serving certificates. That is safe only with the cluster's own CA, which signs
/// them under a name that Pods and users do not trust.
pub fn serving_approver() -> Controller {
    controller("kubelet-serving-approver", |view, key, ctx| {
        approve_for(KUBELET_SERVING, view, key, ctx).unwrap_or_else(Plan::none)
    })
}

/// Signs approved requests.
pub fn signer() -> Controller {
    controller("certificatesigningrequest-signing-controller", |view, key, ctx| {
        let approved = pending(view, key).filter(|(_, tree, _)| has(tree, "Approved"));
        let Some((row, tree, pem)) = approved else { return Plan::none() };
        let request = Request::from_pem(&pem);
        sign(row, &tree, pem, request, ctx)
    })
}

fn has(tree: &Value, condition: &str) -> bool {
    items(tree, "/status/conditions").any(|c| c["type"] == condition && c["status"] != "False")
}

/// Looks up a CSR that is not denied, failed, issued or terminating. Returns its cache entry, the
/// parsed object and its PEM request.
fn pending<'a>(view: &'a InformerCache, key: &Key) -> Option<(&'a CachedObject, Value, String)> {
    let row = view.get(CSRS, &key.object).filter(|row| !row.meta.deleting())?;
    let tree = row.tree();
    let issued = !text(&tree, "/status/certificate").is_empty();
    let pem = pem(&tree).filter(|_| !issued && !has(&tree, "Denied") && !has(&tree, "Failed"))?;
    Some((row, tree, pem))
}

fn approve_for(signer: &str, view: &InformerCache, key: &Key, ctx: &Ctx<'_>) -> Option<Plan> {
    let (row, tree, pem) = pending(view, key)?;
    if has(&tree, "Approved") || tree["spec"]["signerName"] != signer {
        return None;
    }
    let approval = approval(&tree, &Request::from_pem(&pem)?)?;
    Some(approve(row, tree, &approval, ctx))
}

fn pem(tree: &Value) -> Option<String> {
    String::from_utf8(STANDARD.decode(text(tree, "/spec/request")).ok()?).ok()
}

/// A subresource whose `create` permission approves a request, and the approval's message.
type Permission = (&'static str, &'static str);

const SELF_NODE_CLIENT: Permission =
    ("selfnodeclient", "Auto approving self kubelet client certificate after SubjectAccessReview.");
const NODE_CLIENT: Permission =
    ("nodeclient", "Auto approving kubelet client certificate after SubjectAccessReview.");

/// The condition for approving a request, with the approval's message.
enum Approval {
    /// The requester must have one of these permissions.
    Review(&'static [Permission]),
    /// No SubjectAccessReview is needed.
    Given(&'static str),
}

/// Whether a request can be approved automatically. Upstream leaves kubelet serving certificates to
/// administrators, who can verify their names and addresses. knarr's API servers verify a node by
/// its name, so a certificate for that name alone is approved.
fn approval(tree: &Value, request: &Request) -> Option<Approval> {
    let user = text(tree, "/spec/username");
    let itself = user == request.common_name;
    let signer = text(tree, "/spec/signerName");
    fault(tree, signer, request).map_or(Some(()), |_| None)?;
    match signer {
        KUBELET_CLIENT if itself => Some(Approval::Review(&[SELF_NODE_CLIENT, NODE_CLIENT])),
        KUBELET_CLIENT => Some(Approval::Review(&[NODE_CLIENT])),
        KUBELET_SERVING if itself && is_node(tree) && names_itself(request) => {
            Some(Approval::Given("Auto approving self kubelet serving certificate."))
        }
        _ => None,
    }
}

fn is_node(tree: &Value) -> bool {
    items(tree, "/spec/groups").any(|group| group == "system:nodes")
}

/// Whether the certificate's only SAN is the node's name, which may be an IP address.
fn names_itself(request: &Request) -> bool {
    let addresses = request.addresses.iter().map(ToString::to_string);
    let names: Vec<String> = request.dns_names.iter().cloned().chain(addresses).collect();
    let node = request.common_name.strip_prefix("system:node:");
    node.is_some_and(|node| names == [node_server_name(node)])
}

/// Validates a request for its signer, with upstream's messages in upstream's order.
fn fault(tree: &Value, signer: &str, request: &Request) -> Option<String> {
    let mut usages: Vec<&str> = items(tree, "/spec/usages").filter_map(Value::as_str).collect();
    usages.sort_unstable();
    usages.dedup();
    if signer == CLIENT {
        return client_usages_fault(&usages);
    }
    let serves = signer == KUBELET_SERVING;
    let nameless = request.dns_names.is_empty() && request.addresses.is_empty();
    let node = request.common_name.starts_with("system:node:");
    let own = if serves { "server auth" } else { "client auth" };
    let mut all = ["digital signature", "key encipherment", own];
    all.sort_unstable();
    let others = usages.iter().filter(|usage| **usage != "key encipherment");
    let fits = usages.iter().all(|usage| all.contains(usage)) && others.count() == 2;
    let usages = (!fits, format!("usages did not match [{}]", all.join(" ")));
    let name = (!node, "subject common name does not begin with system:node:".to_owned());
    let mut rules = Vec::from(
        [
            (request.organizations != ["system:nodes"], "subject organization is not system:nodes"),
            (serves && nameless, "DNS or IP subjectAltName is required"),
            (!serves && !request.dns_names.is_empty(), "DNS subjectAltNames are not allowed"),
            (request.emails > 0, "Email subjectAltNames are not allowed"),
            (!serves && !request.addresses.is_empty(), "IP subjectAltNames are not allowed"),
            (request.other_names > 0, "URI subjectAltNames are not allowed"),
        ]
        .map(|(broken, why)| (broken, why.to_owned())),
    );
    rules.extend(if serves { [usages, name] } else { [name, usages] });
    rules.into_iter().find_map(|(broken, why)| broken.then_some(why))
}

fn client_usages_fault(usages: &[&str]) -> Option<String> {
    let known = ["client auth", "digital signature", "key encipherment"];
    if let Some(usage) = usages.iter().find(|usage| !known.contains(usage)) {
        return Some(format!("invalid usage for client certificate: {usage}"));
    }
    let missing = !usages.contains(&"client auth");
    missing.then(|| "missing required usage for client certificate: client auth".to_owned())
}

/// Whether the requester may create a subresource.
fn access_review(csr: &Value, subresource: &str) -> Ask {
    let spec = &csr["spec"];
    Ask::Access(json!({
        "user": spec["username"], "uid": spec["uid"], "groups": spec["groups"],
        "extra": spec["extra"],
        "resourceAttributes": {"group": CSRS.group(), "resource": CSRS.plural,
            "verb": "create", "subresource": subresource, "version": "*"},
    }))
}

fn approve(row: &CachedObject, mut tree: Value, approval: &Approval, ctx: &Ctx<'_>) -> Plan {
    let message = match approval {
        Approval::Given(message) => message,
        Approval::Review(permissions) => {
            let reviews: Vec<Ask> =
                permissions.iter().map(|(name, _)| access_review(&tree, name)).collect();
            let Some(statuses) = ctx.answers_to(&reviews) else { return Plan::ask(reviews) };

            match permissions.iter().zip(statuses).find(|(_, status)| status["allowed"] == true) {
                Some(((_, message), _)) => message,
                // The permission may be granted later.
                None => return Plan::none().again_after(DENIED),
            }
        }
    };

    let now = stamp(ctx);
    let condition = json!({"type": "Approved", "status": "True", "reason": "AutoApproved",
        "message": message, "lastUpdateTime": now, "lastTransitionTime": now});
    let mut conditions: Vec<Value> = items(&tree, "/status/conditions").cloned().collect();
    conditions.push(condition);
    tree["status"]["conditions"] = conditions.into();
    Plan::writes([Write::put_exact(CSRS, row, "approval", tree)].into())
}

/// Signs an approved request, or marks it Failed if its signer does not allow it.
fn sign(
    row: &CachedObject,
    tree: &Value,
    request_pem: String,
    request: Option<Request>,
    ctx: &Ctx<'_>,
) -> Plan {
    let signer = text(tree, "/spec/signerName");
    let usage = match signer {
        KUBELET_SERVING => Usage::Server,
        CLIENT | KUBELET_CLIENT => Usage::Client,
        _ => return Plan::none(),
    };
    let fault = match request {
        Some(request) => fault(tree, signer, &request),
        None => Some("the request cannot be read".into()),
    };
    if let Some(message) = fault {
        let now = stamp(ctx);
        let mut conditions: Vec<Value> = items(tree, "/status/conditions").cloned().collect();
        conditions.push(json!({"type": "Failed", "status": "True", "message": message,
            "reason": "SignerValidationFailure", "lastUpdateTime": now,
            "lastTransitionTime": now}));
        let write = Write::status(CSRS, row, &json!({"conditions": conditions}));
        return Plan::writes(write.into_iter().collect());
    }
    let longest = ctx.config.signing_duration.map_or(LONGEST, |longest| longest.as_secs());
    let asked = int(tree, "/spec/expirationSeconds").map(i64::unsigned_abs);
    let seconds = asked.map_or(longest, |asked| asked.max(SHORTEST).min(longest));
    let ask = Ask::Certificate { request_pem, usage, seconds };
    let Some(pem) = ctx.answer(&ask) else { return Plan::ask([ask].into()) };
    let certificate = STANDARD.encode(pem.as_str().unwrap_or_default());
    let write = Write::status(CSRS, row, &json!({"certificate": certificate}));
    Plan::writes(write.into_iter().collect())
}
