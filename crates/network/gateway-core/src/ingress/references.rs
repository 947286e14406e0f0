//! Resolves what an Ingress refers to, and records its dependencies and problems.
//!
//! Invariant: an Ingress reaches another namespace only with a ReferenceGrant, and an address
//! outside the cluster only within [`Config::external_ranges`].

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_ingress_annotations_core::{Reference, Review};
use knarr_kube_proxy_core::{Key, ServiceType};

use crate::cluster::{Cluster, Id, Kind, MAX_HEADERS};
use crate::expressions::{Expression, Expressions, check_for_ingress};
use crate::filters::Headers;
use crate::model::{Config, Offer};
use crate::objects::Metadata;
use crate::router::ExternalName;
use crate::rule::WeightedBackend;
use crate::secret::Credentials;
use crate::warning::Warning;

/// The most warnings about one Ingress.
const MAX_WARNINGS: usize = 5;

/// The kinds that must be watched for these annotations.
pub(crate) fn referenced_kinds(review: &Review) -> impl Iterator<Item = Kind> + use<> {
    let settings = &review.settings;
    let has_middlewares = !review.traefik.middlewares.is_empty();
    let secrets = [&settings.auth_secret, &settings.auth_tls_secret, &settings.proxy_ssl_secret];
    let secrets =
        (has_middlewares || secrets.iter().any(|it| it.is_some())).then_some(Kind::Credentials);
    secrets.into_iter().chain(settings.custom_headers.is_some().then_some(Kind::ConfigMap))
}

/// Resolves the references of one Ingress.
pub(super) struct Lookup<'a, C> {
    pub(super) metadata: &'a Metadata,
    pub(super) cluster: &'a Cluster<C>,
    pub(super) config: &'a Config,
    expressions: &'a mut Expressions,
    pub(super) offer: Offer<C>,
}

impl<'a, C: Clone + PartialEq> Lookup<'a, C> {
    pub(super) fn new(
        metadata: &'a Metadata,
        config: &'a Config,
        cluster: &'a Cluster<C>,
        expressions: &'a mut Expressions,
    ) -> Self {
        Self { metadata, cluster, config, expressions, offer: Offer::default() }
    }

    pub(super) fn warn(&mut self, message: String) {
        self.add_warning(Warning::PartlyServed(message));
    }

    pub(super) fn add_warning(&mut self, warning: Warning) {
        let warnings = &mut self.offer.warnings;
        if warnings.len() < MAX_WARNINGS && !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    /// Why the Ingress would lose a restriction that ingress-nginx's ConfigMap has for its class.
    pub(super) fn lost_restrictions(&mut self, class: &str) -> Vec<String> {
        let Self { cluster, metadata, .. } = *self;
        let class = cluster.class(Kind::IngressClass, class);
        let namespaces = class.into_iter().flat_map(|class| &class.nginx_namespaces);
        let maps = namespaces.flat_map(|namespace| cluster.config_maps.entries_of(namespace));
        let annotation = |key: &str| metadata.annotations.get(key).map(String::as_str);

        let mut causes = Vec::new();
        for (key, map) in maps.filter(|(_, map)| !map.restrictions.is_empty()) {
            self.offer.references.insert((Kind::ConfigMap, key.clone()));
            causes.extend(map.restrictions.iter().filter_map(|it| it.refusal(annotation)));
        }
        causes
    }

    /// Why the Ingress would lose a restriction of one of these backend Services.
    pub(super) fn restricted_backends(&mut self, names: BTreeSet<&str>) -> Vec<String> {
        let mut causes = Vec::new();
        for name in names {
            let key = Key::new(&self.metadata.namespace, name);
            let restrictions = self.cluster.service_restrictions.get(&key);
            if let Some(cause) = restrictions.and_then(|it| it.refusal(&key, self.metadata)) {
                causes.push(cause);
                self.offer.references.insert((Kind::Service, key));
            }
        }
        causes
    }

    pub(super) fn permit(&mut self, (group, kind): (&str, &str), key: Key) -> Result<Key, String> {
        let namespace = &self.metadata.namespace;
        if key.namespace == *namespace {
            return Ok(key);
        }

        self.offer.references.insert((Kind::ReferenceGrant, Key::new(&key.namespace, "")));
        match self.cluster.grants(("networking.k8s.io", "Ingress", namespace), (group, kind, &key))
        {
            true => Ok(key),
            false => Err(format!(
                "no ReferenceGrant allows Ingresses of {namespace} to use {kind} {key}"
            )),
        }
    }

    fn key(&mut self, kind: (Kind, &str), reference: &Reference) -> Result<Key, String> {
        let namespace = reference.namespace.as_deref().unwrap_or(&self.metadata.namespace);
        let key = self.permit(("", kind.1), Key::new(namespace, &reference.name))?;
        self.offer.references.insert((kind.0, key.clone()));
        Ok(key)
    }

    pub(super) fn secret(&mut self, secret: &Reference) -> Result<(Key, &'a Credentials), String> {
        let key = self.key((Kind::Credentials, "Secret"), secret)?;
        self.credentials(key)
    }

    /// A Secret that the Ingress is known to be allowed to use.
    pub(super) fn credentials(&mut self, key: Key) -> Result<(Key, &'a Credentials), String> {
        self.offer.references.insert((Kind::Credentials, key.clone()));
        let found = self.cluster.credentials.get(&key);
        found
            .map(|found| (key.clone(), found))
            .ok_or_else(|| format!("Secret {key} does not exist"))
    }

    /// The CA bundle of a Secret. A Secret with a revocation list is refused: CRLs are not checked.
    pub(super) fn authorities(&mut self, secret: &Reference) -> Result<Arc<str>, String> {
        let (key, secret) = self.secret(secret)?;
        if secret.has_revocation_list {
            return Err(format!(
                "Secret {key} has ca.crl, and revocation lists are not implemented; to accept \
                 revoked certificates, remove that key"
            ));
        }
        secret
            .authorities
            .clone()
            .ok_or_else(|| format!("Secret {key} has no certificate in ca.crt"))
    }

    pub(super) fn headers(&mut self, map: &Reference) -> Result<Headers, String> {
        let key = self.key((Kind::ConfigMap, "ConfigMap"), map)?;
        let map = self.cluster.config_maps.get(&key);
        let map = map.ok_or_else(|| format!("ConfigMap {key} does not exist"))?;
        map.headers.clone().ok_or_else(|| {
            format!("ConfigMap {key} must hold only valid headers, at most {MAX_HEADERS} bytes")
        })
    }

    /// Compiles `pattern`, which embeds the user's `text`.
    pub(super) fn compile(&mut self, text: &str, pattern: &str) -> Result<Arc<Expression>, String> {
        self.compile_for(&(Kind::Ingress, self.metadata.key()), text, pattern)
    }

    /// As [`Self::compile`], within the budget of another object.
    pub(super) fn compile_for(
        &mut self,
        owner: &Id,
        text: &str,
        pattern: &str,
    ) -> Result<Arc<Expression>, String> {
        check_for_ingress(text)?;
        match self.expressions.refusal(owner) {
            Some(why) => Err(why.to_string()),
            None => self.expressions.compile(pattern),
        }
    }

    /// A port of a Service in the Ingress's namespace, which may be an ExternalName.
    pub(super) fn service(&mut self, name: &str, port: &str) -> Result<WeightedBackend, String> {
        let key = Key::new(&self.metadata.namespace, name);
        self.offer.references.insert((Kind::Service, key.clone()));
        let service = self.cluster.services.get(&key);
        let Some(alias) = service.filter(|service| service.kind == ServiceType::ExternalName)
        else {
            return Ok(self.endpoints(&key, port));
        };

        let service_port =
            alias.ports.iter().find(|it| it.name == port || it.port.to_string() == port);
        let number = match service_port {
            // The target port if it is a number, or else the Service's port.
            Some(service_port) => service_port.target.parse().unwrap_or(service_port.port),
            None => port.parse().map_err(|_| format!("Service {key} has no port {port}"))?,
        };

        let host = alias.external_name.trim_end_matches('.');
        let backend = self.host(host, number)?;
        if backend.external.is_some() && self.config.external_ranges.is_empty() {
            return Err(format!(
                "Service {key} is an ExternalName outside the cluster; allow the addresses of \
                         {host} with --gateway-external-ranges"
            ));
        }
        Ok(backend)
    }

    /// A DNS name: `SERVICE.NAMESPACE.svc` with any suffix, or a host outside the cluster.
    pub(super) fn host(&mut self, host: &str, port: u16) -> Result<WeightedBackend, String> {
        let mut labels = host.split('.');
        if let (Some(name), Some(namespace), Some("svc")) =
            (labels.next(), labels.next(), labels.next())
        {
            let key = self.permit(("", "Service"), Key::new(namespace, name))?;
            return Ok(self.endpoints(&key, &port.to_string()));
        }
        let allowed = self.config.external_ranges.clone();
        let external = Some(Arc::new(ExternalName { host: host.into(), port, allowed }));
        Ok(WeightedBackend { weight: 1, external, ..WeightedBackend::default() })
    }

    fn endpoints(&mut self, service: &Key, port: &str) -> WeightedBackend {
        let name = format!("{}/{}:{port}", service.namespace, service.name).into_boxed_str();
        self.offer.backends.insert(name.clone());
        WeightedBackend { name, weight: 1, ..WeightedBackend::default() }
    }
}
