//! The TokenRequest API: service account tokens that are invalid once their bound object is gone.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::{Cause, GroupResource, ObjectKey, Status};
use serde_json::{Value, json};

use crate::auth::Claims;
use crate::call::World;
use crate::exchange::Exchange;
use crate::meta::seconds;
use crate::object::{set, strings, text};
use crate::request::RequestInfo;
use crate::response::Response;

const KIND: &str = "TokenRequest.authentication.k8s.io";
const LONGEST: i64 = 1 << 32;
const SHORTEST: i64 = 600;
const USUAL: i64 = 3600;
/// The default lifetime of a mounted token. For the API audience it is extended to a year, for
/// clients that read it only once; the response still shows the short lifetime.
const MOUNTED: i64 = 3607;
const EXTENDED: i64 = 365 * 24 * 3600;

/// The claims of service account tokens.
#[derive(Clone, Debug)]
pub struct TokenPolicy {
    /// The accepted issuers, at least one. New tokens have the first.
    pub issuers: Vec<String>,
    /// The audiences that stand for the API server.
    pub audiences: Vec<String>,
    /// The URL of the public keys, if it is not below the issuer's.
    pub jwks_uri: Option<String>,
    /// Whether the token that is mounted by default works for a year.
    pub extends_expiration: bool,
}

impl TokenPolicy {
    /// Upstream's defaults for these issuers.
    pub fn new(issuers: Vec<String>) -> Self {
        Self { audiences: issuers.clone(), issuers, jwks_uri: None, extends_expiration: true }
    }
}

fn find(world: &World, resource: &str, namespace: &str, name: &str) -> Result<Value, Status> {
    let resource = GroupResource { group: "", resource };
    let kind = world.catalog().preferred(resource).ok_or_else(Status::no_such_path)?;
    let object = world.snapshot.tree(kind, &ObjectKey::new(namespace, name));
    object.ok_or_else(|| Status::not_found(resource, name))
}

fn uid(object: &Value) -> String {
    text(object, "/metadata/uid").to_owned()
}

fn named(object: &Value) -> Option<(String, String)> {
    Some((text(object, "/metadata/name").to_owned(), uid(object)))
}

/// Serves a TokenRequest.
pub(crate) async fn serve(
    exchange: &Exchange,
    info: &RequestInfo,
    mut request: Value,
) -> Result<Response, Status> {
    let (claims, audiences, seconds) = wanted(&exchange.world(), info, &mut request)?;
    let token = exchange.sign_token(claims, audiences, seconds).await;
    set(&mut request, &["status", "token"], token.into());
    Ok(Response::json(201, &request))
}

/// The claims, audiences and lifetime to sign. Also fills in the rest of the response.
fn wanted(
    world: &World,
    info: &RequestInfo,
    request: &mut Value,
) -> Result<(Claims, Vec<String>, i64), Status> {
    let ObjectKey { namespace, name } = &info.object;
    for (field, own) in [("name", name), ("namespace", namespace)] {
        let given = text(&request["metadata"], &format!("/{field}"));
        if !given.is_empty() && given != own {
            let why = format!("must match the service account {field} if specified");
            let cause = Cause::invalid(format!("metadata.{field}"), &given.into(), &why);
            return Err(Status::invalid_options(KIND, &[cause]));
        }
    }
    let account = find(world, "serviceaccounts", namespace, name)?;
    let (given, found) = (text(request, "/metadata/uid"), uid(&account));
    if !given.is_empty() && given != found {
        let why = format!(
            "the UID in the token request ({given}) does not match the UID of the service account \
             ({found})"
        );
        let resource = GroupResource { group: "authentication.k8s.io", resource: "TokenRequest" };
        return Err(Status::conflict(resource, name, &why));
    }
    let wanted = request["spec"]["expirationSeconds"].as_i64().unwrap_or(USUAL);
    check_life(wanted)?;
    let mut claims = Claims {
        namespace: namespace.clone(),
        name: name.clone(),
        uid: found.clone(),
        id: crate::meta::uid(world.seed),
        ..Claims::default()
    };
    bind(world, &request["spec"]["boundObjectRef"], &mut claims)?;
    let mut audiences = strings(request, "/spec/audiences");
    let policy = &world.config.tokens;
    if audiences.is_empty() {
        audiences.clone_from(&policy.audiences);
    }
    let own = audiences.iter().all(|audience| policy.audiences.contains(audience));
    let lasting = policy.extends_expiration && own && claims.pod.is_some() && wanted == MOUNTED;
    let ends = jiff::Timestamp::from_second(world.now.as_second() + wanted).unwrap_or(world.now);
    let metadata = json!({"name": name, "namespace": namespace, "uid": found,
        "creationTimestamp": seconds(world.now)});
    set(request, &["metadata"], metadata);
    set(request, &["spec", "audiences"], json!(audiences));
    set(request, &["spec", "expirationSeconds"], wanted.into());
    set(request, &["status"], json!({"expirationTimestamp": seconds(ends)}));
    let life = if lasting { EXTENDED } else { wanted };
    Ok((claims, audiences, life))
}

fn check_life(wanted: i64) -> Result<(), Status> {
    let why = match wanted {
        ..SHORTEST => "may not specify a duration less than 10 minutes",
        SHORTEST..=LONGEST => return Ok(()),
        _ => "may not specify a duration larger than 2^32 seconds",
    };
    let cause = Cause::invalid("spec.expirationSeconds", &wanted.into(), why);
    Err(Status::invalid_options(KIND, &[cause]))
}

/// Binds a token to a Pod, Secret or Node.
fn bind(world: &World, bound: &Value, claims: &mut Claims) -> Result<(), Status> {
    if !bound.is_object() {
        return Ok(());
    }
    let word = |field: &str| text(bound, &format!("/{field}"));
    let (kind, name) = (word("kind"), word("name"));
    let namespace = claims.namespace.as_str();
    let object = match (word("apiVersion"), kind) {
        ("v1", "Pod") => {
            let pod = find(world, "pods", namespace, name)?;
            if text(&pod, "/spec/serviceAccountName") != claims.name {
                return Err(Status::bad_request(format!(
                    "cannot bind token for serviceaccount {:?} to pod running with different \
                     serviceaccount name.",
                    claims.name
                )));
            }
            claims.pod = named(&pod);
            let node = text(&pod, "/spec/nodeName");
            if !node.is_empty() {
                // A deleted node is still named in the claims.
                let found = find(world, "nodes", "", node).unwrap_or_default();
                claims.node = Some((node.to_owned(), uid(&found)));
            }
            pod
        }
        ("v1", "Secret") => {
            let secret = find(world, "secrets", namespace, name)?;
            claims.secret = named(&secret);
            secret
        }
        ("v1", "Node") => {
            let node = find(world, "nodes", "", name)?;
            claims.node = named(&node);
            node
        }
        (version, kind) => {
            let (group, version) = version.split_once('/').unwrap_or(("", version));
            let kind = format!("{group}/{version}, Kind={kind}");
            return Err(Status::bad_request(format!("cannot bind token to object of type {kind}")));
        }
    };
    let (given, found) = (word("uid"), uid(&object));
    if !given.is_empty() && given != found {
        let why = format!(
            "the UID in the bound object reference ({given}) does not match the UID in record. The \
             object might have been deleted and then recreated"
        );
        return Err(Status::conflict(GroupResource { group: "", resource: kind }, name, &why));
    }
    Ok(())
}
