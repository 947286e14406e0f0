//! `Event` (audit.k8s.io/v1): one stage of one request, with the fields in upstream's order.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::User;
use knarr_json_core::{Map, Value};
use serde::{Deserialize, Serialize, Serializer};

use crate::policy::Level;

/// The audit stage of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The request was received and not yet processed.
    #[default]
    RequestReceived,
    /// The response headers of a long-running request were sent.
    ResponseStarted,
    /// The response is complete.
    ResponseComplete,
    /// It ended in a panic.
    Panic,
}

/// The object that a request targets.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs, reason = "upstream's fields")]
pub struct ObjectReference {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub resource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub api_group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub api_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub resource_version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subresource: String,
}

/// The response's Status. It has few fields on success.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "upstream's fields")]
pub struct ResponseStatus {
    #[serde(skip_deserializing)]
    pub metadata: Map,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub status: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub details: Option<Value>,
    pub code: u16,
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AuthenticationMetadata {
    pub(crate) impersonation_constraint: String,
}

/// One event.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Event {
    pub(crate) level: Level,
    #[serde(rename = "auditID")]
    pub(crate) id: String,
    pub(crate) stage: Stage,
    #[serde(rename = "requestURI")]
    pub(crate) uri: String,
    pub(crate) verb: String,
    pub(crate) user: User,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) impersonated_user: Option<User>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) authentication_metadata: Option<AuthenticationMetadata>,
    #[serde(rename = "sourceIPs", skip_serializing_if = "Vec::is_empty")]
    pub(crate) source_ips: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) user_agent: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) object_ref: Option<ObjectReference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) response_status: Option<ResponseStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) request_object: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) response_object: Option<Value>,
    #[serde(serialize_with = "micro_time")]
    pub(crate) request_received_timestamp: Timestamp,
    #[serde(serialize_with = "micro_time")]
    pub(crate) stage_timestamp: Timestamp,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) annotations: BTreeMap<String, String>,
}

fn micro_time<S: Serializer>(at: &Timestamp, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(&at.strftime("%Y-%m-%dT%H:%M:%S.%6fZ"))
}

impl Event {
    /// As an item of an `EventList`.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("an event has a JSON form")
    }

    /// Serializes it as one line of the audit log.
    pub fn to_line(&self) -> String {
        let head = r#"{"kind":"Event","apiVersion":"audit.k8s.io/v1","#;
        format!("{head}{}\n", &self.to_json()[1..])
    }

    /// Upstream's line of text (`--audit-log-format=legacy`).
    pub fn to_legacy_line(&self) -> String {
        let or_placeholder = |text: &str, placeholder: &str| {
            if text.is_empty() { placeholder } else { text }.to_string()
        };
        let quoted_list = |words: &[String]| {
            words.iter().map(|word| format!("{word:?}")).collect::<Vec<_>>().join(",")
        };

        let impersonated = self.impersonated_user.as_ref();
        let namespace = self.object_ref.as_ref().map_or("", |object| &object.namespace);
        let code = self.response_status.as_ref().map(|status| status.code.to_string());

        format!(
            "{} AUDIT: id={:?} stage=\"{:?}\" ip={:?} method={:?} user={:?} groups={:?} as={:?} \
             asgroups={:?} user-agent={:?} namespace={:?} uri={:?} response=\"{}\"\n",
            self.request_received_timestamp,
            self.id,
            self.stage,
            self.source_ips.first().map_or("<unknown>", |ip| ip),
            self.verb,
            or_placeholder(&self.user.name, "<none>"),
            or_placeholder(&quoted_list(&self.user.groups), "<none>"),
            impersonated.map_or("<self>", |user| &user.name),
            impersonated.map_or("<lookup>".to_string(), |user| quoted_list(&user.groups)),
            self.user_agent,
            or_placeholder(namespace, "<none>"),
            self.uri,
            code.as_deref().unwrap_or("<deferred>"),
        )
    }
}
