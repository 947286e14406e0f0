//! The ServiceAccount admission plugin: gives every Pod a service account and mounts its token.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Status;
use knarr_apiserver_context_core::lookup::find;
use knarr_apiserver_context_core::metadata::generated_name;
use knarr_apiserver_context_core::object::{set, text};
use knarr_apiserver_context_core::references::{self, items};
use knarr_apiserver_context_core::{Attributes, Context, Exchange, Operation};
use knarr_json_core::{Value, json};

const DEFAULT: &str = "default";
/// How often to poll for a new namespace's default ServiceAccount.
const PAUSES: usize = 30;
const TOKEN_MOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const TOKEN_VOLUME: &str = "kube-api-access-";
const TOKEN_SECONDS: i64 = 3607;
/// ServiceAccount annotation: its Pods may reference only the Secrets that it lists.
const MOUNTABLE_ONLY: &str = "kubernetes.io/enforce-mountable-secrets";
/// Marks the mirror Pod of a static Pod.
pub(crate) const MIRROR: &str = "kubernetes.io/config.mirror";

pub(crate) fn is_mirror(pod: &Value) -> bool {
    pod["metadata"]["annotations"].get(MIRROR).is_some()
}

pub(crate) fn admit(
    ctx: &Context,
    attributes: &Attributes<'_>,
    pod: &mut Value,
) -> Result<(), Status> {
    let is_new =
        (attributes.operation, attributes.target()) == (Operation::Create, ("", "pods", ""));
    if !is_new {
        return Ok(());
    }
    if is_mirror(pod) {
        return validate(ctx, attributes, pod);
    }

    if text(pod, "/spec/serviceAccountName").is_empty() {
        set(pod, &["spec", "serviceAccountName"], DEFAULT.into());
    }
    let name = text(pod, "/spec/serviceAccountName").to_owned();
    set(pod, &["spec", "serviceAccount"], name.into());

    let account = account(ctx, attributes, pod)?;
    if items(&pod["spec"], "imagePullSecrets").next().is_none()
        && let Some(secrets) = account.get("imagePullSecrets")
    {
        set(pod, &["spec", "imagePullSecrets"], secrets.clone());
    }

    let mounts_token = pod["spec"]["automountServiceAccountToken"]
        .as_bool()
        .or(account["automountServiceAccountToken"].as_bool())
        .unwrap_or(true);
    if mounts_token {
        mount_token(pod, ctx.object_seed);
    }
    validate(ctx, attributes, pod)
}

/// Waits for a new namespace's default account, as upstream does, so that a Pod created together
/// with its namespace is admitted.
pub(crate) async fn await_default(exchange: &Exchange, attributes: &Attributes<'_>, pod: &Value) {
    let is_new_pod = attributes.operation == Operation::Create
        && attributes.target() == ("", "pods", "")
        && !is_mirror(pod);
    if !is_new_pod || !["", DEFAULT].contains(&text(pod, "/spec/serviceAccountName")) {
        return;
    }

    for _ in 0..PAUSES {
        let ctx = exchange.context();
        let namespace = find(&ctx, "namespaces", "", attributes.namespace);
        let is_expected = namespace.is_some_and(|it| it["metadata"]["deletionTimestamp"].is_null());
        if !is_expected || find(&ctx, "serviceaccounts", attributes.namespace, DEFAULT).is_some() {
            return;
        }
        exchange.pause().await;
    }
}

fn account(ctx: &Context, attributes: &Attributes<'_>, pod: &Value) -> Result<Value, Status> {
    let namespace = attributes.namespace;
    let name = text(pod, "/spec/serviceAccountName");
    find(ctx, "serviceaccounts", namespace, name).ok_or_else(|| {
        let why = format!(
            "error looking up service account {namespace}/{name}: serviceaccount {name:?} not found"
        );
        attributes.forbidden(pod, &why)
    })
}

pub(crate) fn validate(
    ctx: &Context,
    attributes: &Attributes<'_>,
    pod: &Value,
) -> Result<(), Status> {
    let lists: &[&str] = match (attributes.operation, attributes.target()) {
        (Operation::Create, ("", "pods", "")) if is_mirror(pod) => {
            return mirror_fault(pod)
                .map_or(Ok(()), |message| Err(attributes.forbidden(pod, message)));
        }
        (Operation::Create, ("", "pods", "")) => &["initContainers", "containers"],
        (Operation::Update, ("", "pods", "ephemeralcontainers")) => &["ephemeralContainers"],
        _ => return Ok(()),
    };

    let account = account(ctx, attributes, pod)?;
    let enforcement = &account["metadata"]["annotations"][MOUNTABLE_ONLY];
    if !matches!(enforcement.as_str(), Some("true" | "True" | "TRUE" | "t" | "T" | "1")) {
        return Ok(());
    }

    let fault = foreign_secret(pod, &account, lists);
    fault.map_or(Ok(()), |message| Err(attributes.forbidden(pod, &message)))
}

/// The first forbidden reference of a mirror Pod.
fn mirror_fault(pod: &Value) -> Option<&'static str> {
    if !text(pod, "/spec/serviceAccountName").is_empty() {
        return Some("a mirror pod may not reference service accounts");
    }
    if !references::secrets(pod).is_empty() {
        return Some("a mirror pod may not reference secrets");
    }
    let mut sources = references::projections(pod);
    let token = sources.any(|source| source["serviceAccountToken"].is_object());
    token.then_some("a mirror pod may not use ServiceAccountToken volume projections")
}

/// The first Secret that a Pod references but its ServiceAccount does not list.
fn foreign_secret(pod: &Value, account: &Value, lists: &[&str]) -> Option<String> {
    let names = |list| items(account, list).map(|secret| text(secret, "/name")).collect::<Vec<_>>();
    let mountable = names("secrets");
    let pull_secrets = names("imagePullSecrets");
    let account = text(account, "/metadata/name");
    let is_whole_pod = !lists.contains(&"ephemeralContainers");

    let mut usages = Vec::new();
    if is_whole_pod {
        for volume in items(&pod["spec"], "volumes") {
            usages.push(("volume with ".to_owned(), text(volume, "/secret/secretName")));
        }
    }
    for list in lists {
        for container in items(&pod["spec"], list) {
            usages.extend(used_by(list, container));
        }
    }

    for (usage, name) in usages {
        if !name.is_empty() && !mountable.contains(&name) {
            return Some(format!(
                "{usage}secret.secretName=\"{name}\" is not allowed because service account \
                 {account} does not reference that secret"
            ));
        }
    }
    if !is_whole_pod {
        return None;
    }

    let (index, secret) = items(&pod["spec"], "imagePullSecrets")
        .enumerate()
        .find(|(_, secret)| !pull_secrets.contains(&text(secret, "/name")))?;
    Some(format!(
        "imagePullSecrets[{index}].name=\"{}\" is not allowed because service account {account} \
         does not reference that imagePullSecret",
        text(secret, "/name")
    ))
}

/// The Secrets that a container's environment uses, each with a description of the reference.
fn used_by<'a>(list: &str, container: &'a Value) -> Vec<(String, &'a str)> {
    let role = match list {
        "initContainers" => "init container",
        "containers" => "container",
        _ => "ephemeral container",
    };
    let name = text(container, "/name");

    let from_env = items(container, "env").map(|variable| {
        let usage = format!("{role} {name} with envVar {} referencing ", text(variable, "/name"));
        (usage, text(variable, "/valueFrom/secretKeyRef/name"))
    });
    let from_env_from = items(container, "envFrom").map(|from| {
        (format!("{role} {name} with envFrom referencing "), text(from, "/secretRef/name"))
    });
    from_env.chain(from_env_from).collect()
}

fn mount_token(pod: &mut Value, seed: u128) {
    // The token volume may exist already: after a mutation added containers, or in a copied Pod.
    let existing = items(&pod["spec"], "volumes").map(|volume| text(volume, "/name"));
    let existing =
        existing.into_iter().find(|name| name.starts_with(TOKEN_VOLUME)).map(str::to_owned);
    let has_volume = existing.is_some();
    let volume = existing.unwrap_or_else(|| generated_name(TOKEN_VOLUME, seed >> 8));

    let mut is_mounted = false;
    for list in ["initContainers", "containers"] {
        let containers = pod["spec"].get_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            let mounts = container["volumeMounts"].as_array().cloned().unwrap_or_default();
            if mounts.iter().any(|mount| mount["mountPath"] == TOKEN_MOUNT) {
                continue;
            }

            let mount = json!({"name": volume, "readOnly": true, "mountPath": TOKEN_MOUNT});
            container["volumeMounts"] = mounts.into_iter().chain([mount]).collect();
            is_mounted = true;
        }
    }
    if !is_mounted || has_volume {
        return;
    }

    let field = json!({"path": "namespace",
        "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}});
    let sources = json!([
        {"serviceAccountToken": {"expirationSeconds": TOKEN_SECONDS, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [field]}},
    ]);

    let token_volume =
        json!({"name": volume, "projected": {"sources": sources, "defaultMode": 420}});
    let volumes = pod["spec"]["volumes"].as_array().cloned().unwrap_or_default();
    pod["spec"]["volumes"] = volumes.into_iter().chain([token_volume]).collect();
}
