//! The labels of a request in the API server's metrics.

use alloc::string::String;
use alloc::sync::Arc;

use knarr_api_core::{Catalog, Kind};
use knarr_apiserver_context_core::credential::Credential;
use knarr_apiserver_context_core::request::{Request, RequestInfo};

use crate::call::serves;
use crate::flow::is_session;

/// Upstream's labels. They name only what is served, so a client cannot invent series.
#[derive(Clone, Debug, Default)]
pub struct RequestLabels {
    verb: &'static str,
    kind: Option<Arc<Kind>>,
    subresource: String,
    scope: &'static str,
    is_dry_run: bool,
}

impl RequestLabels {
    /// The labels of a request that has been parsed.
    pub(crate) fn of(request: &Request, info: &RequestInfo) -> Self {
        let verb = match info.verb {
            _ if is_session(info) && info.subresource != "log" => "CONNECT",
            "list" => "LIST",
            "watch" => "WATCH",
            "patch" if request.content_type.starts_with("application/apply-patch") => "APPLY",
            "patch" => "PATCH",
            "create" | "post" => "POST",
            "update" | "put" => "PUT",
            "delete" | "deletecollection" => "DELETE",
            "get" => "GET",
            _ => "other",
        };

        let scope = match (&*info.object.namespace, &*info.object.name) {
            _ if !info.is_resource() => "",
            (_, name) if !name.is_empty() || info.verb == "create" => "resource",
            ("", _) => "cluster",
            _ => "namespace",
        };

        let kind = info.kind.clone().filter(|kind| serves(kind, info));
        let subresource = if kind.is_some() { info.subresource.clone() } else { String::new() };
        Self { verb, kind, subresource, scope, is_dry_run: info.query.has("dryRun") }
    }

    pub(crate) fn without_resource(self) -> Self {
        Self { verb: self.verb, ..Self::default() }
    }

    /// Whether the request is for a deprecated API.
    pub fn is_deprecated(&self) -> bool {
        self.kind.as_ref().is_some_and(|kind| kind.definition.deprecation_warning.is_some())
    }

    /// The values of component, verb, group, version, resource, subresource, scope and dry_run.
    pub fn values(&self) -> [&str; 8] {
        let names = self.kind.as_ref().map(|kind| [&*kind.group, &*kind.version, &*kind.plural]);
        let [group, version, resource] = names.unwrap_or_default();
        let dry_run = if self.is_dry_run { "All" } else { "" };
        ["apiserver", self.verb, group, version, resource, &self.subresource, self.scope, dry_run]
    }
}

/// The method and target of a request, to label it if the pipeline does not answer it.
pub struct RequestLine(Request);

impl RequestLine {
    /// Copies the method and the target.
    pub fn of(request: &Request) -> Self {
        let line = Request::new(request.method, &*request.path, Credential::None);
        Self(Request { query: request.query.clone(), ..line })
    }

    /// The request's labels.
    pub fn labels(&self, catalog: &Catalog) -> RequestLabels {
        RequestLabels::of(&self.0, &RequestInfo::parse(&self.0, catalog))
    }
}
