//! Automatic certificates: finds the objects that opt in, and answers HTTP-01 challenges.
//!
//! The response to a challenge is its token and the thumbprint of the account key. So every gateway
//! can answer without knowing the order, and the response is of no use to another account.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_acme_core::{Demand, Ownership, Request, Requester};
use knarr_api_core::ObjectKey;
use knarr_ingress_annotations_core::acme::OPT_IN;
use knarr_kube_proxy_core::Key;

use crate::cluster::{Cluster, Id, Kind};
use crate::facts::ListenerSpec;
use crate::host::candidates;
use crate::objects::Metadata;
use crate::owners::{Owner, Owners};
use crate::shards::Shards;

pub(crate) const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
const MAX_TOKEN: usize = 128;

/// A Secret's name and the hosts of its certificate.
pub(crate) type DesiredCertificate<'a> = (&'a str, Vec<&'a str>);

/// The responses to challenges.
#[derive(Debug, Default, PartialEq)]
pub struct Challenges {
    thumbprint: String,
    /// The hosts whose owners have opted in.
    hosts: BTreeSet<String>,
}

impl Challenges {
    pub(crate) fn new(demand: &Demand) -> Self {
        let hosts = demand.requests.iter().flat_map(|request| &request.hosts);
        let owned = hosts.filter(|(_, ownership)| *ownership == Ownership::Owned);
        let hosts = owned.map(|(host, _)| host.clone()).collect();
        Self { thumbprint: demand.thumbprint.clone(), hosts }
    }

    /// Whether the HTTP port is needed.
    pub(crate) fn are_expected(&self) -> bool {
        !self.hosts.is_empty() && !self.thumbprint.is_empty()
    }

    /// The token in a challenge's path.
    pub fn token(path: &str) -> Option<&str> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        let token = path.strip_prefix(CHALLENGE_PATH)?;
        ((1..=MAX_TOKEN).contains(&token.len()) && token.bytes().all(is_allowed)).then_some(token)
    }

    /// The key authorization; `None` if knarr orders no certificate for the host.
    pub fn response(&self, host: &str, token: &str) -> Option<String> {
        let is_own = self.are_expected() && self.hosts.contains(host);
        is_own.then(|| format!("{token}.{}", self.thumbprint))
    }
}

/// The certificates that an object asks for; `None` unless it opts in.
pub(crate) fn wanted_certificates<'a, C>(
    cluster: &'a Cluster<C>,
    (kind, key): &Id,
) -> Option<(&'a Metadata, Vec<DesiredCertificate<'a>>)> {
    let (metadata, listeners) = match kind {
        Kind::Ingress => {
            let ingress = cluster.ingresses.get(key)?;
            let opts_in =
                ingress.metadata.annotations.get(OPT_IN).is_some_and(|value| value == "true");
            return opts_in.then(|| (&ingress.metadata, ingress.certificates()));
        }
        Kind::Gateway => cluster.gateways.get(key).map(|it| (&it.metadata, &it.spec.listeners))?,
        Kind::ListenerSet => {
            cluster.listener_sets.get(key).map(|it| (&it.metadata, &it.spec.listeners))?
        }
        _ => return None,
    };

    let certificates =
        Vec::from_iter(listeners.iter().filter_map(|it| of_listener(it, &key.namespace)));
    (!certificates.is_empty()).then_some((metadata, certificates))
}

fn of_listener<'a>(listener: &'a ListenerSpec, namespace: &str) -> Option<DesiredCertificate<'a>> {
    let tls = listener.tls.as_ref()?;
    tls.options.get(OPT_IN).filter(|value| *value == "true")?;
    let secret = tls.certificate_refs.first().filter(|reference| {
        reference.is(("", "Secret"), ("", "Secret"))
            && reference.key(namespace).namespace == namespace
    });
    Some((secret.map_or("", |it| &it.name), listener.hostname.as_deref().into_iter().collect()))
}

/// The requests of an object that this gateway serves.
pub(crate) fn requests<C: Clone + PartialEq>(
    cluster: &Cluster<C>,
    id: &Id,
    (claims, owners): (&Owners, &Shards<Owner>),
) -> Vec<Request> {
    let (kind, key) = id;
    let is_served = match cluster.ingresses.get(key) {
        Some(ingress) if *kind == Kind::Ingress => {
            cluster.is_own_class(Kind::IngressClass, cluster.effective_class(ingress))
        }
        _ => cluster.listeners.contains_key(id),
    };
    if !is_served {
        return Vec::new();
    }
    let Some((metadata, certificates)) = wanted_certificates(cluster, id) else {
        return Vec::new();
    };

    let requester = Requester {
        api_version: kind.resource().api_version,
        kind: if *kind == Kind::Ingress { "Ingress" } else { kind.name() },
        key: ObjectKey::new(&*key.namespace, &*key.name),
        uid: metadata.uid.clone(),
    };

    let mut requests = Vec::new();
    for (secret, hosts) in certificates {
        let stored_secret = cluster.secrets.get(&Key::new(&key.namespace, secret));
        let hosts = hosts
            .into_iter()
            .map(|host| (host.into(), host_ownership(host, &key.namespace, claims, owners)));
        requests.push(Request {
            requester: requester.clone(),
            secret: secret.into(),
            has_key_pair: stored_secret.is_some_and(|secret| secret.key_pair().is_ok()),
            hosts: hosts.collect(),
        });
    }
    requests
}

/// Whether a namespace owns a host, according to the closest name that has an owner.
fn host_ownership(
    host: &str,
    namespace: &str,
    claims: &Owners,
    owners: &Shards<Owner>,
) -> Ownership {
    let closest = candidates(host).find_map(|name| Some((name, owners.get(name)?)));
    let Some((name, owner)) = closest else { return Ownership::Unclaimed };

    if !owner.includes(namespace) {
        Ownership::Foreign
    } else if claims.is_recorded(name, namespace) {
        Ownership::Owned
    } else {
        Ownership::Pending
    }
}
