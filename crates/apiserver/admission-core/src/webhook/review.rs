//! AdmissionReview (admission.k8s.io, v1 and v1beta1): the request and response of a webhook.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use knarr_api_core::{Kind, Reason, Status};
use knarr_apiserver_context_core::Attributes;
use knarr_apiserver_context_core::dynamic_admission::matching::NAMESPACES;
use knarr_apiserver_context_core::dynamic_admission::webhooks::Webhook;
use knarr_apiserver_context_core::request::user_info;
use knarr_json_core::{Value, json};
use serde::Deserialize;

const V1: &str = "admission.k8s.io/v1";
const V1BETA1: &str = "admission.k8s.io/v1beta1";

/// The AdmissionReview for a webhook. Fails if it accepts no known version.
pub(super) fn request(
    webhook: &Webhook,
    attributes: &Attributes<'_>,
    kind: &Kind,
    uid: &str,
    [object, old]: [&Value; 2],
) -> Result<Value, String> {
    let versions = webhook.admission_review_versions.iter().filter_map(|v| match v.as_str() {
        "v1" => Some(V1),
        "v1beta1" => Some(V1BETA1),
        _ => None,
    });
    let api_version = versions.into_iter().next().ok_or_else(|| {
        "could not create admission objects: webhook does not accept known AdmissionReview \
         versions (v1, v1beta1)"
            .to_owned()
    })?;

    let mut request = admission_request(attributes, kind, uid);
    request["object"] = object.clone();
    request["oldObject"] = old.clone();
    Ok(json!({"kind": "AdmissionReview", "apiVersion": api_version, "request": request}))
}

/// The AdmissionRequest, without the objects.
pub(crate) fn admission_request(attributes: &Attributes<'_>, kind: &Kind, uid: &str) -> Value {
    let subresource = attributes.subresource;
    let mut request = json!({
        "uid": uid,
        "kind": shown_kind(attributes, kind),
        "resource": resource(kind),
        "requestKind": shown_kind(attributes, attributes.kind),
        "requestResource": resource(attributes.kind),
        "operation": attributes.operation.name(),
        "userInfo": user_info(attributes.user),
        "dryRun": attributes.is_dry_run(),
        "options": attributes.options,
    });

    // For a Namespace, the request's namespace is its own name.
    let is_namespace = attributes.resource == NAMESPACES;
    let namespace = if is_namespace { attributes.name } else { attributes.namespace };
    let optional_fields = [
        ("subResource", subresource),
        ("requestSubResource", subresource),
        ("name", attributes.name),
        ("namespace", namespace),
    ];
    for (field, value) in optional_fields.into_iter().filter(|(_, value)| !value.is_empty()) {
        request[field] = value.into();
    }
    request
}

fn resource(kind: &Kind) -> Value {
    json!({"group": kind.group, "version": kind.version, "resource": kind.plural})
}

fn shown_kind(attributes: &Attributes<'_>, kind: &Kind) -> Value {
    let (api_version, kind) = attributes.shown_as(kind);
    let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
    json!({"group": group, "version": version, "kind": kind})
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct AdmissionResponse {
    uid: String,
    pub(super) allowed: bool,
    #[serde(rename = "status")]
    result: Option<Value>,
    patch: Option<String>,
    patch_type: Option<String>,
    pub(super) warnings: Vec<String>,
}

impl AdmissionResponse {
    /// Parses the webhook's response to the request `uid`.
    ///
    /// # Errors
    /// The body is not a valid AdmissionReview response.
    pub(super) fn read(review: &Value, asked: &Value, mutating: bool) -> Result<Self, String> {
        let Some(mut fields) = review["response"].as_object().cloned() else {
            return Err("webhook response was absent".to_owned());
        };
        // Go reads null as the zero value.
        fields.retain(|_, value| !value.is_null());
        let response =
            Self::deserialize(&Value::from(fields)).map_err(|error| error.to_string())?;

        // For v1beta1, upstream checks neither the review's identity nor its patch.
        if asked["apiVersion"] == V1 {
            response.check(review, asked["request"]["uid"].as_str().unwrap_or_default())?;
            response.check_patch(mutating)?;
        }
        Ok(response)
    }

    fn check(&self, review: &Value, uid: &str) -> Result<(), String> {
        if self.uid != uid {
            return Err(format!("expected response.uid={uid:?}, got {:?}", self.uid));
        }

        let text_of = |key: &str| review[key].as_str().unwrap_or_default();
        let api_version = text_of("apiVersion");
        let kind = text_of("kind");
        if (api_version, kind) != (V1, "AdmissionReview") {
            return Err(format!(
                "expected webhook response of {V1}, Kind=AdmissionReview, got {api_version}, \
                 Kind={kind}"
            ));
        }
        Ok(())
    }

    fn check_patch(&self, mutating: bool) -> Result<(), String> {
        let has_patch = self.patch.as_ref().is_some_and(|patch| !patch.is_empty());
        let why = match (mutating, has_patch, self.patch_type.as_deref()) {
            (true, true, None) => "webhook returned response.patch but not response.patchType",
            (true, false, Some(_)) => "webhook returned response.patchType but not response.patch",
            (true, _, Some("")) => "webhook returned invalid response.patchType of \"\"",
            (false, true, _) => "validating webhook may not return response.patch",
            (false, _, Some(_)) => "validating webhook may not return response.patchType",
            _ => return Ok(()),
        };
        Err(why.to_owned())
    }

    /// The response's JSON patch, if any.
    ///
    /// # Errors
    /// The patch or its type is invalid.
    pub(super) fn json_patch(&self) -> Result<Option<Value>, String> {
        let Some(patch) = self.patch.as_ref().filter(|patch| !patch.is_empty()) else {
            return Ok(None);
        };

        let undecodable =
            |error: String| format!("received undecodable patch in webhook response: {error}");
        let patch = STANDARD.decode(patch).map_err(|error| undecodable(error.to_string()))?;
        // Go encodes a nil list as null, which Knative's webhooks send for no change.
        let operations: Option<Vec<Value>> =
            serde_json::from_slice(&patch).map_err(|error| undecodable(error.to_string()))?;
        let Some(operations) = operations.filter(|list| !list.is_empty()) else { return Ok(None) };

        match self.patch_type.as_deref() {
            None | Some("JSONPatch") => Ok(Some(Value::from(operations))),
            Some(other) => Err(format!("unsupported patch type {other:?}")),
        }
    }

    /// The Status for a denial.
    pub(super) fn refusal(&self, webhook: &str) -> Status {
        let result = self.result.as_ref().unwrap_or(&Value::Null);
        let text_of = |key: &str| result[key].as_str().filter(|text| !text.is_empty());
        let denied = format!("admission webhook {webhook:?} denied the request");
        let message = match text_of("message").or(text_of("reason")) {
            Some(detail) => format!("{denied}: {detail}"),
            None => format!("{denied} without explanation"),
        };

        let code = result["code"].as_u64().and_then(|code| u16::try_from(code).ok());
        let mut status = Status::new(Reason::Unknown, message);
        status.code = code.filter(|code| (400..600).contains(code)).unwrap_or(400);
        status.details = result.get("details").filter(|details| details.is_object()).cloned();
        match text_of("reason").map(|reason| (reason, Reason::parse(reason))) {
            Some((_, Some(reason))) => status.reason = reason,
            Some((unknown, None)) => status.own_reason = Some(unknown.to_owned()),
            None => {}
        }
        status
    }
}
