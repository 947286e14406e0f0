//! The authenticated user and the authorization attributes of a request.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeMap;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use serde::Serialize;

/// An authenticated user (authentication.k8s.io UserInfo).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct User {
    /// Name.
    #[serde(rename = "username", skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Unique id, may be empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    /// Groups.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// Additional attributes from the authenticator.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub extra: BTreeMap<String, Vec<String>>,
}

impl User {
    /// A user with groups; `system:authenticated` is added.
    pub fn new(name: impl Into<String>, groups: &[&str]) -> Self {
        let authenticated = core::iter::once(&"system:authenticated");
        let groups = groups.iter().chain(authenticated).map(ToString::to_string).collect();
        Self { name: name.into(), groups, ..Self::default() }
    }

    /// The user of a request without credentials.
    pub fn anonymous() -> Self {
        let groups = ["system:unauthenticated".to_owned()].into();
        Self { name: "system:anonymous".to_owned(), groups, ..Self::default() }
    }

    /// Whether the user is in `group`.
    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }

    /// Namespace and name, when this is a service account.
    pub fn service_account(&self) -> Option<(&str, &str)> {
        self.name.strip_prefix("system:serviceaccount:")?.split_once(':')
    }
}

/// The attributes of a request that are known without its body.
#[derive(Clone, Copy, Debug)]
pub struct RequestAttributes<'a> {
    /// The authenticated user.
    pub user: &'a User,
    /// `get`, `list`, …
    pub verb: &'a str,
    /// The path of a non-resource request.
    pub path: Option<&'a str>,
    /// API group.
    pub group: &'a str,
    /// Version of the API group.
    pub version: &'a str,
    /// Plural resource name.
    pub resource: &'a str,
    /// `status`, `log`, …; empty for the object itself.
    pub subresource: &'a str,
    /// Empty if the request is not namespaced.
    pub namespace: &'a str,
    /// Empty for collections.
    pub name: &'a str,
}
