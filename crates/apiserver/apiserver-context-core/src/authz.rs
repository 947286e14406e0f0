//! The authorizer chain.

use alloc::borrow::ToOwned;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::Status;
use knarr_auth_core::Authorizer;

use crate::authz_webhook::Verdict;
use crate::context::Context;
use crate::node_authorizer;
use crate::rbac::Attributes;
use crate::request::User;

/// Authorizes, with upstream's error message.
pub fn check(ctx: &Context, user: &User, wanted: &Attributes) -> Result<(), Status> {
    decide(ctx, user, wanted).map_err(|Denied(reason)| wanted.forbidden(user, &reason))
}

/// Authorizes, without a reason.
pub fn allowed(ctx: &Context, user: &User, wanted: &Attributes) -> bool {
    decide(ctx, user, wanted).is_ok()
}

/// A request is not authorized. Holds the authorizers' reasons, which may be empty.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Denied(pub String);

/// Runs the authorizers in order until one allows or denies.
pub fn decide(ctx: &Context, user: &User, request: &Attributes) -> Result<(), Denied> {
    if user.in_group("system:masters") {
        return Ok(());
    }

    let mut reasons = Vec::new();
    for authorizer in &ctx.config.access.authorizers {
        match verdict(ctx, authorizer, user, request) {
            Verdict::Allow => return Ok(()),
            Verdict::Deny(reason) => return Err(Denied(reason)),
            Verdict::NoOpinion(reason) if reason.is_empty() => {}
            Verdict::NoOpinion(reason) => reasons.push(reason),
        }
    }
    Err(Denied(reasons.join("\n")))
}

fn verdict(ctx: &Context, authorizer: &Authorizer, user: &User, request: &Attributes) -> Verdict {
    let rbac = &ctx.views.rbac;
    match authorizer {
        Authorizer::AlwaysAllow => Verdict::Allow,
        Authorizer::AlwaysDeny => Verdict::NoOpinion("Everything is forbidden.".to_owned()),
        Authorizer::Node => {
            match node_of(user).map(|node| node_authorizer::authorize(ctx, node, request)) {
                None => Verdict::NoOpinion(String::new()),
                Some(Ok(())) => Verdict::Allow,
                Some(Err(reason)) => Verdict::NoOpinion(reason),
            }
        }
        Authorizer::Rbac if rbac.allows(user, request) => Verdict::Allow,
        Authorizer::Rbac => Verdict::NoOpinion(rbac.faults(user, &request.namespace)),
        Authorizer::Webhook(webhook) => ctx.verdicts.of(webhook, user, request),
    }
}

/// The node name of a node user, which may be empty.
pub fn node_of(user: &User) -> Option<&str> {
    user.name.strip_prefix("system:node:").filter(|_| user.in_group("system:nodes"))
}
