//! Merges the claims to a hostname and port into a table.

use alloc::vec::Vec;

use crate::access::Access;
use crate::acme::CHALLENGE_PATH;
use crate::canary;
use crate::model::{Claim, Role};
use crate::owners::Owner;
use crate::rule::{Entry, PathMatch};
use crate::table::{HostTable, Terms};

/// Builds a hostname's routing table from one namespace, and those that share the hostname with it:
/// that of its first primary claim, or else of its first follower. `all` also includes the claims
/// that the owner does not admit.
pub(crate) fn table<C: Clone>(
    claims: &[&Claim<C>],
    all: &[&Claim<C>],
    owner: Option<&Owner>,
) -> Option<HostTable<C>> {
    let first = |role| claims.iter().find(|claim| claim.role == role);
    let first = first(Role::Primary).or(first(Role::Follower))?;
    let is_implicit = first.role == Role::Follower;

    let namespace = &first.claimant.namespace;
    let owner = owner.filter(|owner| owner.includes(namespace));
    let is_merged = |claim: &Claim<C>| {
        let other = &claim.claimant.namespace;
        other == namespace || owner.is_some_and(|owner| owner.includes(other))
    };
    let own = claims.iter().copied().filter(|claim| is_merged(claim));
    let namespaces = own.clone().map(|claim| &claim.claimant.namespace);
    let sharers = namespaces.filter(|other| *other != namespace).cloned().collect();

    let is_ingress = |claim: &Claim<C>| claim.terms.listener.is_none();
    let has_ingress =
        is_implicit || own.clone().any(|claim| claim.role == Role::Primary && is_ingress(claim));
    let (canaries, own): (Vec<_>, Vec<_>) = own
        .filter(|claim| claim.role == Role::Primary || has_ingress)
        .partition(|claim| claim.role == Role::Canary);
    let stream = match is_ingress(first) {
        true => passthrough(&own).map(|claim| &claim.terms),
        false => Some(&first.terms),
    };

    let terms = Terms {
        listener: own.iter().find_map(|claim| claim.terms.listener.clone()),
        certificate: own.iter().find_map(|claim| claim.terms.certificate.clone()),
        // A claim without required client certificates must not weaken the others.
        clients: (own.iter().filter_map(|claim| claim.terms.clients.clone()))
            .min_by_key(|clients| !clients.is_required),
        check: own.iter().find_map(|claim| claim.terms.check.clone()),
        expects_tls: own.iter().any(|claim| claim.terms.expects_tls),
        alias_of: (own.iter().find_map(|claim| claim.terms.alias_of.clone()))
            .filter(|_| own.iter().all(|claim| claim.terms.alias_of.is_some() || is_solver(claim))),
        is_passthrough: stream.is_some_and(|terms| terms.is_passthrough),
        stream: stream.and_then(|terms| terms.stream.clone()),
    };

    let mut entries: Vec<_> = own.iter().flat_map(|claim| &claim.entries).cloned().collect();
    let canaries = canary::attach(&mut entries, canaries.iter().flat_map(|claim| &claim.entries));
    let has_only_challenges = own.iter().any(|claim| is_solver(claim))
        && own.iter().all(|claim| is_solver(claim) || claim.terms.alias_of.is_some());

    let mut table = HostTable::new(entries.into_iter(), terms, first.claimant.clone());
    (table.canaries, table.is_implicit) = (canaries, is_implicit);
    table.sharers = sharers;
    table.has_only_challenges = has_only_challenges;
    let foreign = all.iter().filter(|claim| !is_merged(claim));
    table.foreign = foreign.flat_map(|claim| &claim.entries).cloned().collect();
    Some(table)
}

/// Whether a claim has only paths of ACME challenges, and no setting for the whole host.
fn is_solver<C>(claim: &Claim<C>) -> bool {
    let is_challenge = |entry: &Entry| match &entry.path {
        PathMatch::Exact(path) | PathMatch::Prefix(path) | PathMatch::Location { path, .. } => {
            path.starts_with(CHALLENGE_PATH) || **path == *CHALLENGE_PATH.trim_end_matches('/')
        }
        PathMatch::Regex(_) => false,
    };

    !claim.entries.is_empty()
        && claim.entries.iter().all(|entry| is_challenge(entry))
        && claim.terms.check.is_none()
        && claim.terms.stream.is_none()
}

/// The TLS passthrough Ingress, unless passthrough would bypass another Ingress's restrictions.
fn passthrough<'a, C>(claims: &[&'a Claim<C>]) -> Option<&'a Claim<C>> {
    let wants = |claim: &&&Claim<C>| claim.terms.is_passthrough && claim.terms.listener.is_none();
    let claim = *claims.iter().find(wants)?;
    let access = &claim.terms.stream.as_ref()?.access;
    let mut rules = claims.iter().flat_map(|claim| &claim.entries).map(|entry| &entry.rule);
    let is_safe = rules.all(|rule| {
        rule.checks.is_empty() && (rule.access == Access::Open || rule.access == *access)
    });
    (is_safe && claims.iter().all(|claim| claim.terms.clients.is_none())).then_some(claim)
}
