//! Translates the Middlewares of an Ingress into source lists, checks, redirects and filters.
//!
//! Invariant: a Middleware that is missing, invalid, or unimplemented and may restrict access
//! refuses the Ingress. Source lists, passwords and request headers, which may hold a token, cross
//! namespaces only with a ReferenceGrant.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_ingress_annotations_core::{MAX_MIDDLEWARES, SourceFilter};
use knarr_kube_proxy_core::Key;

use super::checks::basic_auth;
use super::references::Lookup;
use crate::checks::{BasicAuth, Check};
use crate::cluster::{Kind, MAX_HEADERS};
use crate::middlewares::{Action, BasicAuthSpec, CustomHeaders, Middleware, id};
use crate::path_steps::PathStep;
use crate::rule::Filters;
use crate::url_redirect::{UrlEdit, UrlRedirect, pattern};
use crate::warning::Warning;

/// The combined effect of Middlewares.
#[derive(Default)]
pub(super) struct Chain {
    pub(super) sources: SourceFilter,
    pub(super) checks: Vec<Arc<Check>>,
    pub(super) redirects: Vec<Arc<UrlRedirect>>,
    path_steps: Vec<Arc<PathStep>>,
    request_headers: BTreeMap<Box<str>, Box<str>>,
    response_headers: BTreeMap<Box<str>, Box<str>>,
    header_bytes: usize,
    count: usize,
}

impl Chain {
    /// Adds the Middlewares that `router.middlewares` names.
    pub(super) fn extend<C: Clone + PartialEq>(
        &mut self,
        ids: &[Box<str>],
        lookup: &mut Lookup<'_, C>,
    ) -> Result<(), String> {
        ids.iter().try_for_each(|id| self.add(find(id, lookup)?, lookup))
    }

    fn add<C: Clone + PartialEq>(
        &mut self,
        middleware: &Middleware,
        lookup: &mut Lookup<'_, C>,
    ) -> Result<(), String> {
        self.count += 1;
        let key = &middleware.key;
        let invalid = |error: &str| format!("Middleware {key}: {error}");
        if self.count > MAX_MIDDLEWARES {
            return Err(invalid(&format!("the chains have more than {MAX_MIDDLEWARES} members")));
        }

        match middleware.action.as_ref().map_err(|error| invalid(error))? {
            Action::RedirectScheme { scheme, port, is_permanent } => {
                self.redirect(UrlEdit::Scheme(scheme.clone(), *port), *is_permanent);
            }
            Action::RedirectRegex { regex, replacement, is_permanent } => {
                let compiled =
                    lookup.compile_for(&(Kind::Middleware, key.clone()), regex, &pattern(regex));
                let expression = compiled.map_err(|error| invalid(&error))?;
                self.redirect(UrlEdit::Replace(expression, replacement.clone()), *is_permanent);
            }
            Action::BasicAuth(spec) => {
                lookup.permit(MIDDLEWARE, key.clone())?;
                let auth = basic(&key.namespace, spec, lookup).map_err(|error| invalid(&error))?;
                self.checks.push(Arc::new(Check::Basic(auth)));
            }
            Action::AllowList { needs_proxies: true, .. }
                if lookup.config.trusted_proxies.is_empty() =>
            {
                return Err(invalid("ipStrategy needs --trusted-proxies"));
            }
            Action::AllowList { ranges, .. } => {
                lookup.permit(MIDDLEWARE, key.clone())?;
                self.sources.allow_only(ranges.clone());
            }
            Action::Path(step) => self.path_steps.push(step.clone()),
            Action::Headers(headers) => self.add_headers(key, headers, lookup)?,
            Action::Chain(members) => {
                for member in members {
                    // Traefik refuses this unless `allowCrossNamespace` is set.
                    if member.namespace != key.namespace {
                        lookup.permit(MIDDLEWARE, member.clone())?;
                    }
                    self.add(find_member(member, lookup)?, lookup)?;
                }
            }
            Action::Ignored(name) => {
                let message =
                    format!("Middleware {key} is ignored: knarr does not implement {name}");
                lookup.add_warning(Warning::IgnoredMiddleware(message));
            }
        }
        Ok(())
    }

    /// A response passes the Middlewares in reverse order, so the first one wins there.
    fn add_headers<C: Clone + PartialEq>(
        &mut self,
        key: &Key,
        headers: &CustomHeaders,
        lookup: &mut Lookup<'_, C>,
    ) -> Result<(), String> {
        self.header_bytes += headers.size;
        if self.header_bytes > MAX_HEADERS {
            return Err(format!("Middleware {key}: custom headers exceed {MAX_HEADERS} bytes"));
        }

        if headers.request.iter().any(|(name, _)| &**name != "x-forwarded-proto") {
            lookup.permit(MIDDLEWARE, key.clone())?;
        }

        self.request_headers.extend(headers.request.iter().cloned());
        for (name, value) in &headers.response {
            self.response_headers.entry(name.clone()).or_insert_with(|| value.clone());
        }

        if !headers.ignored.is_empty() {
            let message = format!("Middleware {key}: knarr ignores {}", headers.ignored.join(", "));
            lookup.add_warning(Warning::IgnoredMiddleware(message));
        }
        Ok(())
    }

    /// Moves the path rewrites and headers into the filters of the Ingress.
    pub(super) fn move_filters(&mut self, filters: &mut Filters) {
        filters.path_steps = core::mem::take(&mut self.path_steps);
        if let Some(host) = self.request_headers.remove("host").filter(|host| !host.is_empty()) {
            filters.host = Some(host);
        }
        for (edit, headers) in [
            (&mut filters.request, &mut self.request_headers),
            (&mut filters.response, &mut self.response_headers),
        ] {
            for (name, value) in core::mem::take(headers) {
                if value.is_empty() { edit.remove.push(name) } else { edit.set.push((name, value)) }
            }
        }
    }

    fn redirect(&mut self, edit: UrlEdit, is_permanent: bool) {
        self.redirects.push(Arc::new(UrlRedirect { edit, is_permanent }));
    }
}

/// The group and kind in a ReferenceGrant, also for a Middleware of the older group.
const MIDDLEWARE: (&str, &str) = ("traefik.io", "Middleware");

/// Finds `NAMESPACE-NAME`, which is ambiguous. If it starts with the Ingress's namespace, no other
/// namespace can supply it.
fn find<'a, C: Clone + PartialEq>(
    id: &str,
    lookup: &mut Lookup<'a, C>,
) -> Result<&'a Middleware, String> {
    lookup.offer.references.insert((Kind::Middleware, Key::new("", id)));
    let cluster = lookup.cluster;

    let ingress_namespace = lookup.metadata.namespace.as_str();
    let namespaces = id.match_indices('-').map(|(index, _)| &id[..index]);
    let is_local = namespaces.clone().any(|namespace| namespace == ingress_namespace);

    let mut candidates = namespaces
        .filter(|namespace| !is_local || *namespace == ingress_namespace)
        .filter_map(|namespace| cluster.middlewares(namespace).find(|it| it.id == id));
    match (candidates.next(), candidates.next()) {
        (Some(middleware), None) => Ok(middleware),
        (Some(first), Some(second)) => {
            Err(format!("{id} is both {} and {}", first.key, second.key))
        }
        _ if is_local => {
            Err(format!("Middleware {id} does not exist in the namespace {ingress_namespace}"))
        }
        _ => Err(format!("Middleware {id} does not exist")),
    }
}

fn find_member<'a, C: Clone + PartialEq>(
    key: &Key,
    lookup: &mut Lookup<'a, C>,
) -> Result<&'a Middleware, String> {
    lookup.offer.references.insert((Kind::Middleware, Key::new("", &id(key))));
    lookup.cluster.middleware(key).ok_or_else(|| format!("Middleware {key} does not exist"))
}

fn basic<C: Clone + PartialEq>(
    namespace: &str,
    spec: &BasicAuthSpec,
    lookup: &mut Lookup<'_, C>,
) -> Result<BasicAuth, String> {
    let (key, secret) = lookup.credentials(Key::new(namespace, &spec.secret))?;
    let realm = if spec.realm.is_empty() { "traefik" } else { &spec.realm };
    let auth = basic_auth(&secret.traefik_users, (&key, " in its only key"), realm, lookup)?;
    let user_header = (!spec.header_field.is_empty()).then(|| spec.header_field.as_str().into());
    Ok(BasicAuth { keeps_header: !spec.remove_header, user_header, ..auth })
}
