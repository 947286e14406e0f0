//! A write or connection as strategies and admission plugins see it.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_api_core::{Features, GroupResource, Kind, ObjectKey, Status};
use knarr_json_core::Value;
use spin::Mutex;

use crate::object::text;
use crate::request::User;

/// How many bytes of warnings a client gets (upstream's limit).
const MAX_WARNINGS: usize = 4096;

/// The operation under admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Also for subresources such as `binding` and `eviction`.
    Create,
    /// Updates and patches.
    Update,
    /// A collection is admitted object by object.
    Delete,
    /// `exec`, `attach`, `portforward`, `proxy`.
    Connect,
}

/// The request as admission plugins see it (upstream's `admission.Attributes`).
pub struct Attributes<'a> {
    /// The operation.
    pub operation: Operation,
    /// The kind, in the version of the request.
    pub kind: &'a Arc<Kind>,
    /// The kind's group and resource.
    pub resource: GroupResource<'a>,
    /// `status`, `binding`, …; empty for the object itself.
    pub subresource: &'a str,
    /// Empty for cluster-scoped objects.
    pub namespace: &'a str,
    /// Empty while the name is still to be generated.
    pub name: &'a str,
    /// The object before an update or a delete.
    pub old: Option<&'a Value>,
    /// The requesting user, after impersonation.
    pub user: &'a User,
    /// The request's options, such as CreateOptions; `Null` for CONNECT.
    pub options: &'a Value,
    /// The enabled feature gates.
    pub features: Features,
    /// Whether this creates an object with [`crate::Request::is_bootstrap`].
    pub is_bootstrap: bool,
    warnings: Mutex<Vec<String>>,
}

impl<'a> Attributes<'a> {
    /// Attributes without warnings.
    pub fn new(
        operation: Operation,
        (kind, subresource): (&'a Arc<Kind>, &'a str),
        object: &'a ObjectKey,
        old: Option<&'a Value>,
        (user, options): (&'a User, &'a Value),
        features: Features,
    ) -> Self {
        let ObjectKey { namespace, name } = object;
        let resource = kind.group_resource();

        Self {
            operation,
            kind,
            resource,
            subresource,
            namespace,
            name,
            old,
            user,
            options,
            features,
            is_bootstrap: false,
            warnings: Mutex::default(),
        }
    }

    /// Whether the options have `dryRun`.
    pub fn is_dry_run(&self) -> bool {
        self.options["dryRun"].is_array()
    }

    /// The `apiVersion` and kind of the request body, which a subresource may change.
    pub fn shown_as(&self, kind: &Kind) -> (String, String) {
        match kind.subresource(self.subresource) {
            Some(sub) => (sub.api_version.clone(), sub.kind.clone()),
            None => (kind.api_version(), kind.kind.clone()),
        }
    }

    /// Group, resource and subresource, to match on.
    pub fn target(&self) -> (&'a str, &'a str, &'a str) {
        (self.resource.group, self.resource.resource, self.subresource)
    }

    /// A Forbidden status for `object`, named by its name or else its `generateName`.
    pub fn forbidden(&self, object: &Value, why: &str) -> Status {
        let generated = text(object, "/metadata/generateName");
        let name = match (self.name, generated) {
            ("", "") => "Unknown",
            ("", generated) => generated,
            (name, _) => name,
        };
        Status::forbidden(self.resource, name, why)
    }

    /// Adds a warning, which is sent even if the request fails.
    pub fn warn(&self, text: String) {
        let mut warnings = self.warnings.lock();
        let length = warnings.iter().map(String::len).sum::<usize>() + text.len();
        if length <= MAX_WARNINGS && !warnings.contains(&text) {
            warnings.push(text);
        }
    }

    /// The warnings for the response.
    pub fn into_warnings(self) -> Vec<String> {
        self.warnings.into_inner()
    }
}

impl Operation {
    /// The name in rules and AdmissionReviews.
    pub fn name(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}
