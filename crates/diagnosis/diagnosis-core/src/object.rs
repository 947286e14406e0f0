//! An API object with accessors for the fields that all explainers read.

use alloc::format;
use alloc::string::String;

use knarr_api_core::Resource;
use knarr_json_core::Value;

use crate::finding::quoted;
use crate::{Code, Finding, Reference, items, text};

/// An object with the singular name of its kind.
#[derive(Clone, Copy)]
pub(crate) struct Object<'a> {
    /// As in `pod/web`.
    pub(crate) kind: &'a str,
    pub(crate) tree: &'a Value,
}

/// The singular name of a built-in or Gateway API resource.
pub(crate) fn singular(resource: Resource) -> &'static str {
    match resource.plural {
        "networkpolicies" => "networkpolicy",
        "mutatingadmissionpolicies" => "mutatingadmissionpolicy",
        "validatingadmissionpolicies" => "validatingadmissionpolicy",
        plural if plural.ends_with("sses") => &plural[..plural.len() - 2],
        plural => plural.strip_suffix('s').unwrap_or(plural),
    }
}

impl<'a> Object<'a> {
    pub(crate) fn new(kind: &'a str, tree: &'a Value) -> Self {
        Self { kind, tree }
    }

    pub(crate) fn of(resource: Resource, tree: &'a Value) -> Self {
        Self::new(singular(resource), tree)
    }

    /// The value at a JSON pointer; null if there is none.
    pub(crate) fn at(&self, pointer: &str) -> &'a Value {
        self.tree.pointer(pointer).unwrap_or(&Value::Null)
    }

    pub(crate) fn text(&self, pointer: &str) -> &'a str {
        text(self.tree, pointer)
    }

    pub(crate) fn is(&self, pointer: &str) -> bool {
        *self.at(pointer) == true
    }

    pub(crate) fn name(&self) -> &'a str {
        self.text("/metadata/name")
    }

    pub(crate) fn namespace(&self) -> &'a str {
        self.text("/metadata/namespace")
    }

    pub(crate) fn labels(&self) -> &'a Value {
        self.at("/metadata/labels")
    }

    /// `pod/web`.
    pub(crate) fn id(&self) -> String {
        format!("{}/{}", self.kind, self.name())
    }

    pub(crate) fn is_deleting(&self) -> bool {
        !self.text("/metadata/deletionTimestamp").is_empty()
    }

    pub(crate) fn list(&self, pointer: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
        items(self.tree, pointer)
    }

    pub(crate) fn count(&self, pointer: &str) -> i64 {
        self.at(pointer).as_i64().unwrap_or_default()
    }

    /// A condition's status, reason and message.
    pub(crate) fn condition(&self, kind: &str) -> Option<&'a Value> {
        self.list("/status/conditions").find(|condition| condition["type"] == kind)
    }

    /// The message of a condition that has this status.
    pub(crate) fn condition_is(&self, kind: &str, status: &str) -> Option<&'a str> {
        let condition = self.condition(kind).filter(|condition| condition["status"] == status)?;
        Some(text(condition, "/message"))
    }

    pub(crate) fn reference(&self) -> Reference {
        Reference::new(self.kind, self.namespace(), self.name())
    }

    /// A finding about it: `pod/web is …`.
    pub(crate) fn finding(&self, code: Code, text: &str) -> Finding {
        Finding::new(code, format!("{} {text}", self.id())).about(self.reference())
    }

    pub(crate) fn detail(&self, text: &str) -> Finding {
        self.finding(Code::Detail, text)
    }

    /// The owner reference of its controller; null if it has none.
    pub(crate) fn controller(&self) -> &'a Value {
        let mut owners = self.list("/metadata/ownerReferences");
        owners.find(|owner| owner["controller"] == true).unwrap_or(&Value::Null)
    }

    /// The time of the last write that was not to a subresource; empty if it is unknown.
    pub(crate) fn edited(&self) -> &'a str {
        let edits = self.list("/metadata/managedFields").filter(|it| it["subresource"].is_null());
        edits.map(|entry| text(entry, "/time")).max().unwrap_or_default()
    }

    /// For commands: ` -n NAMESPACE`.
    pub(crate) fn namespace_flag(&self) -> String {
        match self.namespace() {
            "" | "default" => String::new(),
            namespace => format!(" -n {}", quoted(namespace)),
        }
    }

    /// `kubectl VERB KIND NAME -n NAMESPACE`.
    pub(crate) fn kubectl(&self, verb: &str) -> String {
        format!("kubectl {verb} {} {}{}", self.kind, quoted(self.name()), self.namespace_flag())
    }
}

/// The members of a JSON object whose values are strings.
pub(crate) fn pairs(map: &Value) -> impl Iterator<Item = (&str, &str)> {
    let members = map.as_object().into_iter().flatten();
    members.filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)))
}

/// The strings of the array at a JSON pointer.
pub(crate) fn strings<'a>(
    tree: &'a Value,
    pointer: &str,
) -> impl Iterator<Item = &'a str> + use<'a> {
    items(tree, pointer).filter_map(Value::as_str)
}

/// The init containers and containers of a Pod spec.
pub(crate) fn containers(spec: &Value) -> impl Iterator<Item = &Value> {
    items(spec, "/initContainers").chain(items(spec, "/containers"))
}
