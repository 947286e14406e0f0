//! The status of an Ingress, and warnings about claims that have no effect.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::Key;

use crate::auth_target::AuthProblem;
use crate::cluster::Cluster;
use crate::foreign_host::foreign_host;
use crate::model::{Claim, Config, Offer, Role};
use crate::router::{Port, Protocol, Router};
use crate::shared_hosts::SharedHosts;
use crate::table::HostTable;
use crate::warning::Warning;

/// The parts of a table that [`status`] depends on.
pub(crate) fn outcome<C>(table: &HostTable<C>) -> (Vec<&str>, &BTreeSet<Key>, [bool; 2]) {
    let terms = [table.terms.is_passthrough, table.terms.certificate.is_some()];
    (table.namespaces().collect(), &table.canaries, terms)
}

/// The state that an Ingress's status depends on.
pub(crate) struct StatusContext<'a, C> {
    pub(crate) router: &'a Router<C>,
    pub(crate) config: &'a Config,
    pub(crate) cluster: &'a Cluster<C>,
    pub(crate) shared: &'a SharedHosts,
}

/// An Ingress's status. It has addresses unless it is refused, none of its hosts is served, or none
/// of its ports is bound by any gateway.
pub(crate) fn status<C>(
    offer: &Offer<C>,
    auth: Option<AuthProblem>,
    StatusContext { router, config, cluster, shared }: StatusContext<'_, C>,
    warnings: &mut Vec<Warning>,
) -> Value {
    let mut is_served = offer.claims.is_empty();
    let mut problem = None;
    for ((host, port), claim) in &offer.claims {
        if claim.role == Role::Follower {
            continue;
        }

        let table = router.ports.get(port).and_then(|hosts| hosts.get(host));
        let serving_table = table.filter(|table| table.serves(&claim.claimant.namespace));
        if let Some(table) = serving_table {
            let is_merged_canary = table.canaries.contains(&claim.origin.object);
            is_served |= claim.role == Role::Primary || is_merged_canary;
        }
        if problem.is_none() {
            problem =
                host_problem(host, claim, serving_table.map(|table| &**table), router, shared);
        }
    }

    warnings.extend(offer.warnings.iter().cloned());
    if let Some(problem) = problem {
        warnings.push(Warning::PartlyServed(problem));
    } else if !is_served {
        warnings.push(Warning::NotServed(unserved_cause(offer).into()));
    }
    warnings.extend(auth.map(AuthProblem::warning));

    let is_bound = has_bound_port(offer, config, cluster, warnings);
    let is_refused = offer.is_refused || auth.is_some_and(|problem| problem.is_total) || !is_bound;
    if !is_served || is_refused {
        return json!({"loadBalancer": {"ingress": null}});
    }

    warnings.extend(self_signed_warning(offer, router, config));
    let ips = cluster.status_addresses(config);
    let addresses: Value = ips.iter().map(|ip| json!({"ip": ip.to_string()})).collect();
    json!({"loadBalancer": {"ingress": addresses}})
}

fn unserved_cause<C>(offer: &Offer<C>) -> &'static str {
    let is_canary = offer.claims.values().any(|claim| claim.role == Role::Canary);
    if is_canary {
        "a canary needs an Ingress in its namespace with the same host and \
         path, and with every access restriction that the canary has"
    } else {
        "another namespace serves requests without a matching host"
    }
}

/// Warns of the first host for which the Ingress asks for TLS, and that has no certificate.
fn self_signed_warning<C>(
    offer: &Offer<C>,
    router: &Router<C>,
    config: &Config,
) -> Option<Warning> {
    let mut claims = offer.claims.iter().filter(|(_, claim)| claim.role == Role::Primary);
    let ((host, _), _) = claims.find(|((host, port), claim)| {
        let (_, (_, protocol)) = *port;
        let table = router.host(*port, host);
        protocol == Protocol::Tls
            && table.is_some_and(|table| table.serves(&claim.claimant.namespace))
            && !claim.terms.is_passthrough
            && !host.is_empty()
            && router.certificate(*port, host).is_none()
    })?;

    let wildcard = if host.starts_with('.') { "*" } else { "" };
    let remedy = match &config.default_certificate {
        Some(key) => format!("create the Secret {key} of --default-ssl-certificate"),
        None => "set --default-ssl-certificate".into(),
    };
    Some(Warning::SelfSigned(format!(
        "{wildcard}{host} has no valid Secret of the type kubernetes.io/tls; name \
         one in spec.tls, or {remedy}"
    )))
}

/// Warns of each port that another program holds: requests there do not reach this gateway.
fn has_bound_port<C>(
    offer: &Offer<C>,
    config: &Config,
    cluster: &Cluster<C>,
    warnings: &mut Vec<Warning>,
) -> bool {
    let claims = offer.claims.iter().filter(|(_, claim)| claim.role != Role::Follower);
    let ports: BTreeSet<Port> = claims.map(|((_, (_, port)), _)| *port).collect();
    let is_taken = |port: &&Port| config.taken_ports.iter().any(|(_, taken)| taken == *port);
    let taken: Vec<&Port> = ports.iter().filter(is_taken).collect();

    let is_bound = taken.is_empty()
        || taken.len() < ports.len()
        || taken.iter().any(|port| cluster.is_bound_elsewhere(**port));

    warnings.extend(taken.iter().map(|(port, protocol)| {
        let scheme = if *protocol == Protocol::Http { "http" } else { "https" };
        let cause = format!(
            "the gateway failed to bind port {port}; stop the program or cluster that uses it, or \
             set --gateway-{scheme}-port"
        );
        match is_bound {
            true => Warning::PartlyServed(format!("Partly served: {cause}")),
            false => Warning::NotServed(cause),
        }
    }));
    is_bound
}

fn host_problem<C>(
    host: &str,
    claim: &Claim<C>,
    serving_table: Option<&HostTable<C>>,
    router: &Router<C>,
    shared: &SharedHosts,
) -> Option<String> {
    let wildcard = if host.starts_with('.') { "*" } else { "" };
    match serving_table {
        _ if claim.role == Role::Canary => None,
        None if !host.is_empty() => {
            Some(foreign_host(host, &claim.claimant.namespace, router, shared))
        }
        Some(table) if claim.terms.is_passthrough && !table.terms.is_passthrough => Some(format!(
            "ssl-passthrough is ignored for {wildcard}{host}: it would bypass the rules or access \
             restrictions of another object"
        )),
        _ => None,
    }
}
