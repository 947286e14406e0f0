//! The checks of audit logging. The policy is judged by what it logs of sample requests.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::sync::Arc;
use core::time::Duration;

use knarr_api_core::{RequestAttributes, User};
use knarr_audit_core::{Level, Origin, Policy, Trail};

use crate::Status::{Fail, Manual, NotApplicable, Pass};
use crate::facts::{Audit, Readable, Rotation, Server};
use crate::{Check, Outcome, Test};

const DAY: Duration = Duration::from_hours(24);

/// The verb, group and resource of requests whose bodies hold secrets.
const SENSITIVE: [(&str, &str, &str); 8] = [
    ("get", "", "secrets"),
    ("list", "", "secrets"),
    ("create", "", "secrets"),
    ("update", "", "secrets"),
    ("patch", "", "secrets"),
    ("update", "", "configmaps"),
    ("create", "", "serviceaccounts/token"),
    ("create", "authentication.k8s.io", "tokenreviews"),
];
/// The other requests that must be logged.
const IMPORTANT: [(&str, &str, &str); 9] = [
    ("create", "", "pods"),
    ("delete", "", "pods"),
    ("patch", "apps", "deployments"),
    ("create", "", "pods/exec"),
    ("get", "", "pods/exec"),
    ("create", "", "pods/portforward"),
    ("get", "", "pods/proxy"),
    ("get", "", "services/proxy"),
    ("create", "rbac.authorization.k8s.io", "rolebindings"),
];

pub(crate) const CHECKS: &[Check] = &[
    Check {
        id: "audit-log",
        controls: "1.2.16 3.2.1",
        title: "Requests are audited",
        remedy: "Set `audit-policy-file`, and `audit-log-path` or `audit-webhook-config-file`.",
        test: Test::Server(log),
    },
    Check {
        id: "audit-retention",
        controls: "1.2.17 1.2.18 1.2.19",
        title: "Audit logs are kept for 30 days, in at least 10 files of 100 MB",
        remedy: "Raise `audit-log-maxage`, `audit-log-maxbackup` or `audit-log-maxsize`.",
        test: Test::Server(|server| Ok(retention(&server.audit))),
    },
    Check {
        id: "audit-policy",
        controls: "3.2.2",
        title: "The audit policy logs access to Secrets and workloads, and no secret values",
        remedy: "Give Secrets, ConfigMaps and tokens the level Metadata, and end the policy with a \
                 rule of that level for all requests.",
        test: Test::Server(policy),
    },
];

fn log(server: &Server) -> Readable<Outcome> {
    let Audit { policy, rotation, is_forwarded } = &server.audit;
    if policy.as_ref()?.is_none() {
        return Ok(Fail.because("There is no audit policy."));
    }
    let met = "A policy and a destination are set.";
    let unmet = "The events have no destination.";
    Ok(Fail.unless(rotation.is_some() || *is_forwarded, met, unmet))
}

fn retention(audit: &Audit) -> Outcome {
    let Some(Rotation { max_age, max_backups, max_size }) = audit.rotation else {
        return match audit.is_forwarded {
            true => Manual.because("The receiver of the events decides how long they are kept."),
            false => NotApplicable.because("There is no audit log."),
        };
    };
    let is_enough = (max_age.is_zero() || max_age >= 30 * DAY)
        && !(1..10).contains(&max_backups)
        && max_size >= 100;
    let days = max_age.as_secs() / DAY.as_secs();
    let limits = format!("The limits are {days} days and {max_backups} files of {max_size} MB.");
    Fail.unless(is_enough, &limits, &limits)
}

fn policy(server: &Server) -> Readable<Outcome> {
    let Some(policy) = server.audit.policy.as_ref()? else {
        return Ok(NotApplicable.because("There is no audit policy."));
    };
    let account_groups = ["system:serviceaccounts", "system:serviceaccounts:default"];
    let users = [
        User::new("sample-user", &[]),
        User::new("sample-administrator", &["system:masters"]),
        User::new("system:serviceaccount:default:sample", &account_groups),
    ];

    let mut gaps = BTreeSet::new();
    for request @ (verb, _, resource) in SENSITIVE.into_iter().chain(IMPORTANT) {
        for user in &users {
            let gap = match logged_level(policy, user, request) {
                Level::None => "is not logged",
                Level::Metadata => continue,
                _ if SENSITIVE.contains(&request) => "is logged with its body",
                _ => continue,
            };
            gaps.insert(format!("{verb} {resource} {gap}"));
        }
    }

    let problem = Fail.for_any("The policy mishandles these requests:", gaps.into_iter().collect());
    Ok(problem.unwrap_or_else(|| {
        Pass.because("Sample requests of a user, an administrator and a ServiceAccount pass.")
    }))
}

/// `None`, `Metadata`, or `Request` for any level with a body.
fn logged_level(
    policy: &Arc<Policy>,
    user: &User,
    (verb, group, resource): (&str, &str, &str),
) -> Level {
    let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    let namespace = if resource == "tokenreviews" { "" } else { "default" };

    let now = Default::default();
    let (id, uri, user_agent, source_ips) = Default::default();
    let origin = Origin { id, uri, user_agent, source_ips, received: now };
    let trail = Trail::new(policy.clone(), origin);

    let mut level = Level::Metadata;
    trail.identify(&RequestAttributes {
        user,
        verb,
        path: None,
        group,
        version: "v1",
        resource,
        subresource,
        namespace,
        name: "sample",
    });
    // The callback runs only if the policy logs the request's body.
    trail.note(Level::Request, |_| level = Level::Request);
    trail.completed(now);

    if trail.take().is_empty() { Level::None } else { level }
}
