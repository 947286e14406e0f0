//! Attributes and decisions for the CEL `authorizer` variable.

use alloc::string::String;

/// A request that may be allowed (upstream's `authorizer.Attributes`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes {
    /// The namespace and name of the ServiceAccount to check; `None` checks the requesting user.
    pub service_account: Option<(String, String)>,
    /// The API verb.
    pub verb: String,
    /// The path of a non-resource request.
    pub path: String,
    /// The API group.
    pub group: String,
    /// The plural name; empty when it is about a path.
    pub resource: String,
    /// Empty for the object itself.
    pub subresource: String,
    /// Empty for all of them.
    pub namespace: String,
    /// Empty for all of them.
    pub name: String,
    /// Only objects with these fields.
    pub field_selector: String,
    /// Only objects with these labels.
    pub label_selector: String,
}

/// An authorizer's decision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// Whether the request may be sent.
    pub allowed: bool,
    /// The reason for the decision.
    pub reason: String,
    /// Why it could not be decided.
    pub error: Option<String>,
}
