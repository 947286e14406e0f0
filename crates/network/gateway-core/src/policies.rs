//! BackendTLSPolicy: TLS to a Service's endpoints, and how their certificates are verified.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;

use knarr_api_core::names::GATEWAY_CONTROLLER;
use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::{Key, ServicePort};

use crate::checks::Redacted;
use crate::cluster::{Cluster, Id, Kind};
use crate::facts::{GROUP, Policy};
use crate::status::{Condition, conditions};

/// The TLS settings for connections to endpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct BackendTls {
    /// The SNI name, which the backend's certificate must match.
    pub hostname: Box<str>,
    /// The CA bundle in PEM; empty uses the system's roots.
    pub authorities: Box<str>,
    /// Subject alternative names, of which the certificate must have one instead of the hostname.
    pub names: Vec<AltName>,
    /// Whether any certificate is accepted.
    pub skips_verification: bool,
    /// Whether the hostname is not sent.
    pub omits_sni: bool,
    /// The client certificate and its key, in PEM.
    pub identity: Option<Redacted<[Arc<str>; 2]>>,
}

/// A subjectAltName.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AltName {
    /// A DNS name.
    Dns(Box<str>),
    /// A URI.
    Uri(Box<str>),
}

/// The objects that a policy refers to: Services, and ConfigMaps with CA certificates.
pub(crate) fn references(policy: &Policy) -> BTreeSet<Id> {
    let namespace = &policy.metadata.namespace;
    let targets =
        policy.spec.target_refs.iter().map(|to| (Kind::Service, Key::new(namespace, &to.name)));
    let authorities = policy.spec.validation.ca_certificate_refs.iter();
    let authorities = authorities.map(|it| (Kind::ConfigMap, Key::new(namespace, &it.name)));
    targets.chain(authorities).collect()
}

/// The policy for a Service port: one that names the port wins, and then the oldest.
pub(crate) fn of_port<'a>(
    policies: impl Iterator<Item = &'a Policy>,
    (service, port): (&Key, &ServicePort),
) -> Option<&'a Policy> {
    let candidates = policies.filter_map(|policy| {
        let mut targets = policy
            .spec
            .target_refs
            .iter()
            .filter(|to| to.is(("", "Service"), ("", "")) && *to.name == *service.name);
        let names_port = targets.clone().any(|to| to.section_name.as_deref() == Some(&port.name));
        let applies = names_port || targets.any(|to| to.section_name.is_none());
        applies.then(|| ((!names_port, policy.metadata.origin()), policy))
    });
    candidates.min_by(|(rank, _), (other, _)| rank.cmp(other)).map(|(_, policy)| policy)
}

/// A policy's TLS settings, or the reason and message of its failure.
pub(crate) fn settings<C: Clone + PartialEq>(
    policy: &Policy,
    cluster: &Cluster<C>,
) -> Result<BackendTls, (&'static str, String)> {
    let spec = &policy.spec.validation;
    let mut authorities = String::new();
    for reference in &spec.ca_certificate_refs {
        if !reference.is(("", "ConfigMap"), ("", "")) {
            return Err(("InvalidKind", "CA certificates must be in ConfigMaps".into()));
        }
        let key = Key::new(&policy.metadata.namespace, &reference.name);
        authorities.push_str(cluster.authority(&key)?);
    }
    if authorities.is_empty() && spec.well_known.as_deref() != Some("System") {
        return Err(("InvalidCACertificateRef", "no CA certificate is referenced".into()));
    }

    let names = spec.subject_alt_names.iter().filter_map(|name| {
        let dns = name.hostname.clone().filter(|name| !name.is_empty()).map(AltName::Dns);
        dns.or(name.uri.clone().map(AltName::Uri))
    });
    let names = names.collect();
    Ok(BackendTls {
        hostname: spec.hostname.clone(),
        authorities: authorities.into(),
        names,
        ..BackendTls::default()
    })
}

/// The status of a policy, for each Gateway whose routes lead to its Services.
pub(crate) fn status<C: Clone + PartialEq>(
    policy: &Policy,
    is_used: bool,
    gateways: &BTreeSet<Key>,
    cluster: &Cluster<C>,
) -> Value {
    let policy_conditions = match settings(policy, cluster) {
        Ok(_) if !is_used => {
            let message = "an older policy targets the same port";
            vec![Condition::bad("Accepted", "Conflicted", message), Condition::good("ResolvedRefs")]
        }
        Ok(_) => vec![Condition::good("Accepted"), Condition::good("ResolvedRefs")],
        Err((reason, message)) => {
            let accepted = Condition::bad("Accepted", "NoValidCACertificate", message.clone());
            vec![accepted, Condition::bad("ResolvedRefs", reason, message)]
        }
    };
    let conditions = conditions(&policy_conditions, policy.metadata.generation);

    let ancestors = gateways.iter().map(|gateway| {
        let reference = json!({"group": GROUP, "kind": "Gateway", "name": gateway.name,
            "namespace": gateway.namespace});
        json!({"ancestorRef": reference, "controllerName": GATEWAY_CONTROLLER,
            "conditions": conditions})
    });
    json!({"ancestors": ancestors.collect::<Vec<_>>()})
}
