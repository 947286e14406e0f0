//! Detects an `auth-url` that an application would answer in place of an authentication service.
//!
//! Any status 2xx admits the client, and many applications answer 200 for every path. The router
//! refuses such requests, and the Ingress's status reports the same conflict.

use alloc::format;
use alloc::sync::Arc;

use crate::checks::{Check, ExternalAuth};
use crate::model::{Offer, Role};
use crate::router::{LocalPort, Router};
use crate::rule::{Entry, RequestHead, Rule, WeightedBackend};
use crate::steps::Steps;
use crate::table::HostTable;
use crate::warning::Warning;

/// A rule that matches this path is a catch-all: a prefix `/`, a default backend or `/(.*)`.
const UNRELATED_PATH: &str = "/unrelatedpath";

/// Why the target of an `auth-url` may not be an authentication service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// The target is a backend of the protected rule.
    OwnBackend,
    /// The target is the application's own rule for the protected host.
    Application,
    /// The target is a catch-all that answers in place of another namespace's unserved path.
    ForeignPath,
    /// The target needs authentication itself. The data plane fails the authentication request.
    Loop,
    /// The target matches, but another namespace has a longer, unserved path. Only a warning:
    /// otherwise any namespace could disable another's authentication service.
    LongerForeignPath,
    /// The target is outside the cluster, where no address is allowed. The data plane fails the
    /// authentication request.
    Unreachable,
}

impl Conflict {
    /// Whether the router refuses the request.
    pub(crate) fn is_refused(self) -> bool {
        !matches!(self, Self::Loop | Self::LongerForeignPath | Self::Unreachable)
    }

    fn cause(self) -> &'static str {
        match self {
            Self::OwnBackend => "the protected backend would answer it itself",
            Self::Application => "its path has no rule of its own, so the application would answer",
            Self::ForeignPath | Self::LongerForeignPath => {
                "its path is in an Ingress of another namespace, which is not served on that host"
            }
            Self::Unreachable => {
                "this namespace does not serve its host, and --gateway-external-ranges is empty"
            }
            Self::Loop => "the rule for its path needs authentication itself",
        }
    }
}

/// The conflict that an Ingress's status reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AuthProblem {
    conflict: Conflict,
    /// Whether all of the Ingress's protected paths fail.
    pub(crate) is_total: bool,
}

impl AuthProblem {
    pub(crate) fn warning(self) -> Warning {
        let cause = format!(
            "auth-url: {}; name the authentication service as SERVICE.NAMESPACE.svc (in another \
             namespace with a ReferenceGrant), or add a rule for its path in this namespace",
            self.conflict.cause()
        );

        let effect = match self.conflict {
            Conflict::LongerForeignPath => "A shorter path gets the authentication requests",
            _ if self.is_total => return Warning::NotServed(cause),
            _ => "Some paths are not served",
        };
        Warning::PartlyServed(format!("{effect}: {cause}"))
    }
}

impl<C> Router<C> {
    /// Finds the `auth-url` conflict for a request that arrived at a port and matched `protected`.
    pub(crate) fn auth_conflict(
        &self,
        check: &Arc<Check>,
        protected: &Rule,
        arrival: LocalPort,
        head: &RequestHead<'_>,
    ) -> Option<Conflict> {
        let Check::External(auth) = &**check else { return None };
        let is_protected_backend = |target: &WeightedBackend| {
            protected.backends.iter().any(|backend| self.is_same_backend(backend, target))
        };

        let Some((table, target)) = self.auth_rule(auth, arrival, head) else {
            // The authentication request bypasses the routing table.
            if is_protected_backend(&auth.backend) {
                return Some(Conflict::OwnBackend);
            }
            let is_unreachable =
                auth.backend.external.as_ref().is_some_and(|it| !it.is_reachable());
            return is_unreachable.then_some(Conflict::Unreachable);
        };

        let authenticates = |it: &Arc<Check>| matches!(**it, Check::Basic(_) | Check::External(_));
        if target.rule.checks.iter().any(authenticates) {
            return Some(Conflict::Loop);
        }

        let backend_conflict =
            target.rule.backends.iter().any(is_protected_backend).then_some(Conflict::OwnBackend);
        rule_conflict(table, target, check, auth).or(backend_conflict)
    }

    /// The rule that gets the authentication request, if that goes through the routing table.
    fn auth_rule(
        &self,
        auth: &ExternalAuth,
        arrival: LocalPort,
        head: &RequestHead<'_>,
    ) -> Option<(&HostTable<C>, &Entry)> {
        if auth.is_service {
            return None;
        }

        let host = auth.url.host.as_deref().unwrap_or(head.host);
        let port = self.auth_port(auth, arrival, host)?;
        let table = self.host(port, host)?;

        let request = RequestHead {
            client: head.client,
            is_https: auth.url.is_https,
            host,
            path: &auth.url.path,
            query: "",
            method: &auth.method,
            header: &|name: &str| (head.header)(name),
        };
        Some((table, table.best_match(&request, &Steps::default())?.0))
    }

    fn is_same_backend(&self, one: &WeightedBackend, other: &WeightedBackend) -> bool {
        if one.name.is_empty() || other.name.is_empty() {
            return one.external.is_some() && one.external == other.external;
        }
        let is_same_service = one.name.split(':').next() == other.name.split(':').next();
        let target = |it: &WeightedBackend| self.backend(&it.name).map(|it| &it.target_port);
        let is_same_port = || target(one).is_some() && target(one) == target(other);
        one.name == other.name || is_same_service && is_same_port()
    }

    /// The problem with an Ingress's `auth-url`, for its status.
    pub(crate) fn auth_problem(&self, offer: &Offer<C>) -> Option<AuthProblem> {
        let mut failure = None;
        let mut warning = None;
        let mut is_total = true;

        for ((name, port), claim) in offer.claims.iter().filter(|it| it.1.role != Role::Canary) {
            let Some(table) = self.ports.get(port).and_then(|hosts| hosts.get(name)) else {
                continue;
            };

            // Probe with a made-up request for this host.
            let is_wildcard = name.is_empty() || name.starts_with('.');
            let host = &format!("{}{name}", if is_wildcard { "_" } else { "" });
            let client = [0; 4].into();
            let header = &|_: &str| None;
            let head = RequestHead {
                client,
                is_https: true,
                host,
                path: "/",
                query: "",
                method: "GET",
                header,
            };

            for (entry, check) in &table.protected {
                if entry.rank.origin.object != claim.origin.object {
                    continue;
                }

                let conflict = self.auth_conflict(check, &entry.rule, *port, &head);
                // The problem is total if every protected rule has a conflict.
                is_total &= conflict.is_some();
                failure = failure.or(conflict);
                warning = warning.or_else(|| self.longer_foreign_path(check, *port, &head));
            }
        }

        failure.or(warning).map(|conflict| AuthProblem { conflict, is_total })
    }

    fn longer_foreign_path(
        &self,
        check: &Check,
        arrival: LocalPort,
        head: &RequestHead<'_>,
    ) -> Option<Conflict> {
        let Check::External(auth) = check else { return None };
        let (table, target) = self.auth_rule(auth, arrival, head)?;
        let path = &*auth.url.path;
        let steps = Steps::default();
        let length = |entry: &Entry| entry.ingress_path.as_ref().map_or(0, |it| it.0.len());
        let mut longer = table.foreign.iter().filter(|it| length(it) > length(target));
        longer.any(|it| it.path.matches(path, &steps)).then_some(Conflict::LongerForeignPath)
    }
}

/// Detects that the rule matching the authentication request is meant for other traffic.
fn rule_conflict<C>(
    table: &HostTable<C>,
    target: &Entry,
    check: &Arc<Check>,
    auth: &ExternalAuth,
) -> Option<Conflict> {
    let matches = |entry: &Entry, path: &str| entry.path.matches(path, &Steps::default());
    let mut protected_rules = table.protected.iter().filter(|(_, other)| Arc::ptr_eq(other, check));
    let is_catch_all = matches(target, UNRELATED_PATH);
    if !is_catch_all {
        let mut paths = protected_rules.filter_map(|(entry, _)| entry.ingress_path.as_ref());
        let serves_protected_path = paths.any(|(path, _)| matches(target, path));
        return serves_protected_path.then_some(Conflict::Application);
    }

    // Other namespaces' expressions share one budget.
    let steps = Steps::default();
    let is_for_auth_path = |entry: &Arc<Entry>| {
        entry.path.matches(&auth.url.path, &steps) && !entry.path.matches(UNRELATED_PATH, &steps)
    };
    if table.foreign.iter().any(is_for_auth_path) {
        return Some(Conflict::ForeignPath);
    }

    let is_protected_host = auth.url.host.is_none() || protected_rules.next().is_some();
    is_protected_host.then_some(Conflict::Application)
}
