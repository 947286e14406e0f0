//! Client certificate validation (mTLS) on a Gateway's HTTPS listeners (`spec.tls.frontend`).

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;

use knarr_kube_proxy_core::Key;

use crate::cluster::{Cluster, Id, Kind};
use crate::facts::{ClientValidation, GROUP, Gateway, ObjectReference};

/// The client certificate validation of a listener.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ClientTls {
    /// Authorities, PEM.
    pub authorities: Box<str>,
    /// Whether clients without a valid certificate are rejected. Otherwise all clients are served.
    pub is_required: bool,
}

/// The result of resolving a listener's client certificate validation.
#[derive(Default)]
pub(crate) struct ResolvedClientTls {
    pub(crate) clients: Option<Arc<ClientTls>>,
    /// The last unresolved reference, as the reason and message of `ResolvedRefs`.
    pub(crate) problem: Option<(&'static str, String)>,
}

/// A Gateway's client validation at a port. A per-port setting replaces the default.
fn client_validation(gateway: &Gateway, port: u16) -> Option<&ClientValidation> {
    let frontend = &gateway.spec.tls.frontend;
    let port_tls = frontend.per_port.iter().find(|it| it.port == port).map(|it| &it.tls);
    port_tls.unwrap_or(&frontend.default).validation.as_ref()
}

/// Whether a Gateway configures client certificate validation.
pub(crate) fn has_authorities(gateway: &Gateway) -> bool {
    let frontend = &gateway.spec.tls.frontend;
    let ports = frontend.per_port.iter().map(|one| &one.tls);
    ports.chain([&frontend.default]).any(|tls| tls.validation.is_some())
}

/// Whether a Gateway accepts clients with unverified certificates.
pub(crate) fn is_insecure(gateway: &Gateway) -> bool {
    let frontend = &gateway.spec.tls.frontend;
    let settings = frontend.per_port.iter().map(|it| &it.tls).chain([&frontend.default]);
    settings.filter_map(|tls| tls.validation.as_ref()).any(|it| !is_required(it))
}

fn is_required(validation: &ClientValidation) -> bool {
    validation.mode.as_deref() != Some("AllowInsecureFallback")
}

/// Resolves the CA certificates for a port.
pub(crate) fn resolve<C: Clone + PartialEq>(
    gateway: &Gateway,
    port: u16,
    cluster: &Cluster<C>,
    references: &mut BTreeSet<Id>,
) -> ResolvedClientTls {
    let Some(validation) = client_validation(gateway, port) else {
        return ResolvedClientTls::default();
    };

    let mut authorities = String::new();
    let mut problem = None;
    for reference in &validation.ca_certificate_refs {
        match resolve_authority(gateway, reference, cluster, references) {
            Ok(pem) => authorities.push_str(pem),
            Err(error) => problem = Some(error),
        }
    }
    if authorities.is_empty() && problem.is_none() {
        problem = Some(("InvalidCACertificateRef", "no CA certificate is referenced".into()));
    }

    let is_required = is_required(validation);
    let clients = ClientTls { authorities: authorities.into(), is_required };
    ResolvedClientTls {
        clients: (!clients.authorities.is_empty()).then(|| Arc::new(clients)),
        problem,
    }
}

fn resolve_authority<'a, C: Clone + PartialEq>(
    gateway: &Gateway,
    reference: &ObjectReference,
    cluster: &'a Cluster<C>,
    references: &mut BTreeSet<Id>,
) -> Result<&'a str, (&'static str, String)> {
    if !reference.is(("", "ConfigMap"), ("", "")) {
        return Err(("InvalidCACertificateKind", "CA certificates must be in ConfigMaps".into()));
    }

    let namespace = &gateway.metadata.namespace;
    let key = reference.key(namespace);
    references.insert((Kind::ConfigMap, key.clone()));
    if key.namespace != *namespace {
        references.insert((Kind::ReferenceGrant, Key::new(&key.namespace, "")));
        if !cluster.grants((GROUP, "Gateway", namespace), ("", "ConfigMap", &key)) {
            return Err(("RefNotPermitted", format!("no ReferenceGrant allows ConfigMap {key}")));
        }
    }

    cluster.authority(&key)
}
