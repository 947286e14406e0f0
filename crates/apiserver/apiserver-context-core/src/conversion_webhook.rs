//! Conversion webhooks for CustomResourceDefinitions with `strategy: Webhook`.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::time::Duration;

use knarr_api_core::{Kind, Reason, Status};
use knarr_json_core::{Value, json};
use serde::Deserialize;

use crate::exchange::Exchange;
use crate::metadata;
use crate::object::{remove, set, text};
use crate::webhook::{WebhookClientConfig, post};

/// The timeout of a conversion call. Upstream uses the API request's own timeout.
const TIMEOUT: Duration = Duration::from_secs(30);
const GROUP: &str = "apiextensions.k8s.io";

/// `spec.conversion.webhook`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct WebhookConversion {
    client_config: WebhookClientConfig,
    conversion_review_versions: Vec<String>,
}

/// Converts objects of a kind in one ConversionReview.
///
/// # Errors
/// The webhook call fails, or its response is invalid.
pub(crate) async fn convert(
    exchange: &Exchange,
    kind: &Kind,
    api_version: &str,
    objects: Vec<Value>,
) -> Result<Vec<Value>, Status> {
    let Some(first) = objects.first() else { return Ok(objects) };
    let from = text(first, "/apiVersion");
    let name = text(first, "/kind");
    let subject = format!("conversion webhook for {from}, Kind={name}");
    let failed = |error: String| Status::new(Reason::Unknown, format!("{subject} {error}"));

    let ctx = exchange.context();
    let definition = ctx.views.definitions.get(&kind.group_resource().to_string());
    let webhook = definition.map(|definition| &definition.tree["spec"]["conversion"]["webhook"]);
    let webhook = WebhookConversion::deserialize(webhook.unwrap_or(&Value::Null));
    let webhook = webhook.map_err(|error| failed(format!("failed: {error}")))?;

    let is_supported = |version: &&String| ["v1", "v1beta1"].contains(&version.as_str());
    let version =
        webhook.conversion_review_versions.iter().find(is_supported).ok_or_else(|| {
            Status::new(Reason::Unknown, "no supported conversion review versions")
        })?;

    // The seed is inverted, so that the UID differs from others made from it.
    let uid = metadata::uid(!ctx.seed);
    let review = json!({"kind": "ConversionReview", "apiVersion": format!("{GROUP}/{version}"),
        "request": {"uid": uid, "desiredAPIVersion": api_version, "objects": objects}});
    let config = &webhook.client_config;
    let request = config.request_to(config.url(), &ctx, TIMEOUT, &review);

    let response = post(exchange, [request].into()).await.pop().unwrap_or(Ok(Value::Null));
    let response = response.and_then(|response| Ok(extract_converted_objects(response, &review)?));
    let converted = response.map_err(|error| failed(format!("failed: {error}")))?;

    check_converted(&objects, converted, api_version)
        .map_err(|error| failed(format!("returned {error}")))
}

/// Checks that the webhook returned a valid conversion of each object.
fn check_converted(
    originals: &[Value],
    converted: Vec<Value>,
    api_version: &str,
) -> Result<Vec<Value>, String> {
    if converted.len() != originals.len() {
        return Err(format!("{} objects, expected {}", converted.len(), originals.len()));
    }

    let is_alone = originals.len() == 1;
    let mut checked = Vec::new();
    for (index, (original, converted)) in originals.iter().zip(converted).enumerate() {
        checked.push(check(original, converted, api_version, index, is_alone)?);
    }
    Ok(checked)
}

/// Extracts the converted objects from a ConversionReview response.
fn extract_converted_objects(mut answer: Value, review: &Value) -> Result<Vec<Value>, String> {
    let api_version = text(&answer, "/apiVersion");
    let kind = text(&answer, "/kind");
    // Upstream does not apply these checks to v1beta1 responses.
    let is_strict = review["apiVersion"] == "apiextensions.k8s.io/v1";
    if is_strict && (kind != "ConversionReview" || review["apiVersion"] != api_version) {
        return Err(format!(
            "expected webhook response of {GROUP}/v1, Kind=ConversionReview, got {api_version}, \
             Kind={kind}"
        ));
    }

    let response = &answer["response"];
    if !response.is_object() {
        return Err("no response provided".to_owned());
    }
    let request_uid = text(review, "/request/uid");
    let uid = text(response, "/uid");
    if is_strict && uid != request_uid {
        return Err(format!("expected response.uid={request_uid:?}, got {uid:?}"));
    }

    match (text(response, "/result/status"), text(response, "/result/message")) {
        ("Success", _) => {}
        (status, "") => {
            return Err(format!("response.result.status was '{status}', not 'Success'"));
        }
        (_, message) => return Err(message.to_owned()),
    }
    match answer["response"]["convertedObjects"].take() {
        Value::Array(objects) => Ok(objects),
        _ => Ok(Vec::new()),
    }
}

/// Checks that a conversion changed no metadata other than labels and annotations.
fn check(
    original: &Value,
    mut converted: Value,
    api_version: &str,
    index: usize,
    is_alone: bool,
) -> Result<Value, String> {
    // Upstream words its errors differently for a single object and for a list.
    let object = if is_alone { "object" } else { "converted object" };
    let invalid = |problem: String| format!("invalid {object} at index {index}: {problem}");
    let type_fields =
        [("groupVersion", api_version, "/apiVersion"), ("kind", text(original, "/kind"), "/kind")];
    for (what, expected, pointer) in type_fields {
        let received = text(&converted, pointer);
        if expected != received {
            let problem = format!("invalid {what} (expected {expected}, received {received})");
            return Err(invalid(problem));
        }
    }

    for (what, field) in [("name", "name"), ("namespace", "namespace"), ("UID", "uid")] {
        let pointer = format!("/metadata/{field}");
        let expected = text(original, &pointer);
        let received = text(&converted, &pointer);
        if expected != received {
            let problem = format!("must have the same {what}: {expected} != {received}");
            return Err(if is_alone {
                format!("invalid object: {problem}")
            } else {
                invalid(problem)
            });
        }
    }

    restore_metadata(original, &mut converted).map_err(|problem| {
        if is_alone {
            format!("invalid metadata: {problem}")
        } else {
            format!("invalid metadata in object at index {index}: {problem}")
        }
    })?;
    Ok(converted)
}

fn restore_metadata(original: &Value, converted: &mut Value) -> Result<(), String> {
    let Some(returned) = converted.get_mut("metadata").map(Value::take) else {
        return Err("missing metadata in converted object".to_owned());
    };
    set(converted, &["metadata"], original["metadata"].clone());

    let mut causes = Vec::new();
    for field in ["labels", "annotations"] {
        match &returned[field] {
            Value::Null => drop(remove(converted, &["metadata", field])),
            Value::Object(entries) => {
                if let Some((key, _)) = entries.iter().find(|(_, value)| !value.is_string()) {
                    return Err(format!(
                        "metadata.{field}[{key}] must be a string in converted object"
                    ));
                }

                if returned[field] != original["metadata"][field] {
                    let changed = json!({ field: entries });
                    metadata::validate_labels_and_annotations(&changed, "metadata", &mut causes);
                }
                set(converted, &["metadata", field], returned[field].clone());
            }
            _ => return Err(format!("invalid metadata.{field} in converted object")),
        }
    }

    causes.first().map_or(Ok(()), |cause| Err(format!("{cause}")))
}
