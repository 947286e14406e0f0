//! Dependencies other than claims: regular expressions, watches, Middlewares, default and
//! automatic certificates, and Services that compete for the HTTPS port.

use alloc::borrow::Cow;
use alloc::sync::Arc;
use alloc::vec::Vec;

use knarr_acme_core::Demand;
use knarr_json_core::Value;
use knarr_kube_proxy_core::gateway_service::{NAME, NAMESPACE};
use knarr_kube_proxy_core::{Key, Protocol as Transport, ServicePort, ServiceType};

use super::Model;
use crate::cluster::{Id, Kind};
use crate::expressions::{self, check_for_ingress};
use crate::middlewares::{self, Action};
use crate::registration::EXTERNAL_NAME;
use crate::router::Protocol;
use crate::url_redirect::pattern;
use crate::{acme, ingress};

impl<C: Clone + PartialEq> Model<C> {
    /// The requests for automatic certificates as of the last [`Model::router`]. The next router
    /// answers their challenges with `thumbprint`.
    pub fn acme_demand(&mut self, thumbprint: &str) -> Demand {
        let owners = (&self.owners, &self.router.owners);
        let requests = self.acme.iter().flat_map(|id| acme::requests(&self.cluster, id, owners));
        let demand = Demand { thumbprint: thumbprint.into(), requests: requests.collect() };
        self.router.challenges = Arc::new(acme::Challenges::new(&demand));
        demand
    }

    /// Records the regular expressions of an object, and the kinds that it needs watched.
    pub(super) fn track_needs(&mut self, id: &Id) {
        match acme::wanted_certificates(&self.cluster, id) {
            Some(_) => self.acme.insert(id.clone()),
            None => self.acme.remove(id),
        };

        let (kind, key) = id;
        let texts = match kind {
            Kind::HttpRoute | Kind::GrpcRoute => {
                let route = self.cluster.routes.get(kind).and_then(|routes| routes.get(key));
                route.map(|route| (&route.metadata, expressions::of_route(route)))
            }
            Kind::Ingress => self.cluster.ingresses.get(key).map(|ingress| {
                let review = ingress.review();
                self.referenced.extend(ingress::referenced_kinds(&review));
                (&ingress.metadata, ingress.expressions(&review.settings))
            }),
            _ => return,
        };

        self.expressions.set(id, texts.map(|(metadata, it)| (&*metadata.creation_timestamp, it)));
    }

    /// Records a changed Middleware's regular expression, and queues its Ingresses.
    pub(super) fn track_middleware(&mut self, key: Key) {
        let texts = self.cluster.middleware(&key).and_then(|it| match &it.action {
            Ok(Action::RedirectRegex { regex, .. }) if check_for_ingress(regex).is_ok() => {
                Some((&*it.created, [Cow::from(pattern(regex))].into()))
            }
            _ => None,
        });
        self.expressions.set(&(Kind::Middleware, key.clone()), texts);
        self.touch_middleware(&key);
    }

    /// Queues the objects that refer to a changed ConfigMap, or that it now restricts.
    pub(super) fn track_config_map(&mut self, key: Key) {
        if self.cluster.config_maps.get(&key).is_some_and(|map| !map.restrictions.is_empty()) {
            let classes = self.cluster.nginx_classes();
            let classes = classes.filter(|(_, it)| it.nginx_namespaces.contains(&key.namespace));
            for class in Vec::from_iter(classes.map(|(class, _)| class.clone())) {
                self.touch(&(Kind::IngressClass, class));
            }
        }
        self.touch(&(Kind::ConfigMap, key));
    }

    fn touch_middleware(&mut self, key: &Key) {
        self.touch(&(Kind::Middleware, Key::new("", &middlewares::id(key))));
    }

    /// Queues the objects whose regular expressions have entered or left the budget.
    pub(super) fn settle_expressions(&mut self) {
        for id in self.expressions.settle() {
            match id.0 {
                Kind::Middleware => self.touch_middleware(&id.1),
                _ => drop(self.changed.insert(id)),
            }
        }
    }

    /// Records whether a changed Service is another LoadBalancer with the HTTPS port.
    pub(super) fn track_https_service(&mut self, key: &Key) {
        if key.namespace == NAMESPACE && [NAME, EXTERNAL_NAME].contains(&&*key.name) {
            return;
        }

        let is_https =
            |it: &ServicePort| (it.port, it.protocol) == (self.config.https_port, Transport::Tcp);
        let competes = self.cluster.services.get(key).is_some_and(|it| {
            it.kind == ServiceType::LoadBalancer && !it.unproxied && it.ports.iter().any(is_https)
        });

        self.router.may_forward_https_port |= competes;
        match competes {
            true => self.https_services.insert(key.clone()),
            false => self.https_services.remove(key),
        };
    }

    /// Whether a Service has the HTTPS port at a gateway's host, or may be waiting for it. One with
    /// an address from a pool does not compete.
    fn has_https_rival(&self) -> bool {
        let is_host = |ip| {
            self.cluster.published.host_addresses.contains(ip)
                || self.config.addresses.contains(ip)
                || self.config.host_addresses().contains(ip)
        };

        let mut services =
            self.https_services.iter().filter_map(|it| self.cluster.services.get(it));
        services.any(|it| it.ingress_ips.is_empty() || it.ingress_ips.iter().any(is_host))
    }

    /// Updates the default certificate, and the use of the HTTPS port by Ingresses without TLS.
    pub(super) fn update_defaults(&mut self) {
        self.router.is_https_port_contested = self.has_https_rival()
            || self.cluster.services.reserved_ports().contains("TCP", self.config.https_port);
        let secret = self.config.default_certificate.as_ref().or(self.cluster.default_secret());
        let pair = secret.and_then(|key| self.cluster.secrets.get(key)?.key_pair().ok());
        let offers = self.offers.range((Kind::Ingress, Key::new("", ""))..);
        let ingresses = offers.take_while(|(id, _)| id.0 == Kind::Ingress);
        self.router.has_ingresses = ingresses.clone().any(|(_, offer)| !offer.claims.is_empty());
        if pair.is_some() != self.router.default_certificate.is_some() {
            self.statuses.extend(ingresses.map(|(id, _)| (id.clone(), Value::Null)));
        }
        self.router.default_certificate = pair.map(Arc::new);
    }

    /// A Secret whose certificate fits a host that has none.
    pub(crate) fn unused_certificate(&self, host: &str) -> Option<&Key> {
        let port = (None, (self.config.https_port, Protocol::Tls));
        let mut secrets = self.cluster.secrets.iter();
        let found = secrets.find(|(_, secret)| secret.is_for(host)).map(|(key, _)| key);
        found.filter(|_| self.router.certificate(port, host).is_none())
    }
}
