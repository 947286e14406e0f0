//! Attaches routes to listeners and hostnames, and computes their status.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::names::GATEWAY_CONTROLLER;
use knarr_json_core::{Map, Value, json};
use knarr_kube_proxy_core::Key;

use crate::cluster::{Cluster, Id, Kind};
use crate::expressions::Expressions;
use crate::facts::{GROUP, ObjectReference, Route};
use crate::foreign_host::foreign_host;
use crate::host::{covers, hostname, intersection};
use crate::listeners::Listener;
use crate::model::{Claim, Config, Offer, Place, Role};
use crate::owners::Claimant;
use crate::route_rules::Rules;
use crate::router::Router;
use crate::shared_hosts::SharedHosts;
use crate::status::{Condition, PARTIALLY_INVALID, conditions};
use crate::table::Terms;

/// The reason of a condition about a host that another namespace serves.
const HOSTNAME_CONFLICT: &str = "HostnameConflict";

/// A route and the cluster state that it is resolved against.
pub(crate) struct Context<'a, C> {
    pub(crate) kind: Kind,
    pub(crate) route: &'a Route,
    pub(crate) cluster: &'a Cluster<C>,
    pub(crate) config: &'a Config,
}

/// The listeners that a route is attached to, each with the route's hostnames there.
type Attached<'a, C> = Vec<(&'a Listener<C>, BTreeSet<Box<str>>)>;

/// The status of a route, before it is known which of its hosts it gets.
#[derive(Debug, Default)]
pub(crate) struct RouteStatus {
    generation: i64,
    parents: Vec<ParentStatus>,
}

#[derive(Debug)]
struct ParentStatus {
    reference: Value,
    /// The parent's namespace, for which the hosts are claimed.
    namespace: String,
    places: BTreeSet<Place>,
    accepted: Condition,
    resolved: Condition,
    partially_invalid: Option<Condition>,
}

impl RouteStatus {
    pub(crate) fn to_json<C>(&self, router: &Router<C>, shared: &SharedHosts) -> Value {
        let parents = self.parents.iter().map(|parent| {
            json!({
                "parentRef": parent.reference,
                "conditions": conditions(&parent.conditions(router, shared), self.generation),
                "controllerName": GATEWAY_CONTROLLER,
            })
        });
        json!({"parents": parents.collect::<Value>()})
    }
}

impl ParentStatus {
    /// A route that gets none of its hosts is not accepted, and one that lacks some is partially
    /// invalid.
    fn conditions<C>(&self, router: &Router<C>, shared: &SharedHosts) -> Vec<Condition> {
        let is_served = |(host, port): &&Place| {
            let table = router.ports.get(port).and_then(|hosts| hosts.get(host));
            table.is_some_and(|table| table.serves(&self.namespace))
        };
        let (served, lost): (Vec<_>, Vec<_>) = self.places.iter().partition(is_served);
        let cause = lost.first().map(|(host, (_, (port, _)))| match &**host {
            "" => {
                format!("Another namespace serves requests without a matching host on port {port}")
            }
            host => foreign_host(host, &self.namespace, router, shared),
        });

        let mut accepted = self.accepted.clone();
        let mut partially_invalid = self.partially_invalid.clone();
        match (cause, &mut partially_invalid) {
            (None, _) => {}
            (Some(cause), _) if served.is_empty() => {
                accepted = Condition::bad("Accepted", HOSTNAME_CONFLICT, cause);
            }
            (Some(cause), Some(condition)) => condition.message += &format!(". {cause}"),
            (Some(cause), None) => {
                let condition = Condition::bad(PARTIALLY_INVALID, HOSTNAME_CONFLICT, cause);
                partially_invalid = Some(Condition { is_true: true, ..condition });
            }
        }

        let partially_invalid = partially_invalid.filter(|_| accepted.is_true);
        [accepted, self.resolved.clone()].into_iter().chain(partially_invalid).collect()
    }
}

impl<C: Clone + PartialEq> Context<'_, C> {
    /// The route's claims. Its status is filled in later; it has none if it names no Gateway of
    /// this controller.
    pub(crate) fn offer(&self, expressions: &mut Expressions) -> (Offer<C>, Option<Value>) {
        let namespace = &self.route.metadata.namespace;
        let rules = Rules::of(self, expressions);
        let mut offer = Offer { references: rules.references.clone(), ..Offer::default() };

        let mut parents = Vec::new();
        for parent in &self.route.spec.parent_refs {
            let mut kinds = [Kind::Gateway, Kind::ListenerSet].into_iter();
            let kind = kinds.find(|kind| parent.is((GROUP, kind.name()), (GROUP, "Gateway")));
            let Some(id) = kind.map(|kind| (kind, parent.key(namespace))) else { continue };
            offer.references.insert(id.clone());
            let Some(listeners) = self.cluster.listeners.get(&id) else { continue };

            let attached = match rules.unsupported.clone() {
                Some(condition) => Err(condition),
                None => self.attach(parent, (&id, listeners), &mut offer.references),
            };
            let mut places = BTreeSet::new();
            let accepted = match attached {
                Ok(attached) => {
                    for (listener, hosts) in attached {
                        offer.attached.insert((id.clone(), listener.name.clone()));
                        places.extend(self.claim(&mut offer, (&id, listener), &hosts, &rules));
                    }
                    Condition::good("Accepted")
                }
                Err(condition) => condition,
            };

            parents.push(ParentStatus {
                reference: parent_ref_json(parent),
                namespace: id.1.namespace,
                places,
                accepted,
                resolved: rules.resolved.clone(),
                partially_invalid: rules.partially_invalid.clone(),
            });
        }

        if !offer.claims.is_empty() {
            offer.backends = rules.backends;
        }
        let status = (!parents.is_empty()).then_some(Value::Null);
        offer.route_status = RouteStatus { generation: self.route.metadata.generation, parents };
        (offer, status)
    }

    /// The listeners that a parent reference selects, or the condition that says why there are
    /// none.
    fn attach<'a>(
        &self,
        parent: &ObjectReference,
        (id, listeners): (&Id, &'a [Listener<C>]),
        references: &mut BTreeSet<Id>,
    ) -> Result<Attached<'a, C>, Condition> {
        let refused = |reason, message: &str| Err(Condition::bad("Accepted", reason, message));
        let is_selected = |listener: &&Listener<C>| {
            parent.section_name.as_ref().is_none_or(|name| *name == listener.name)
                && parent.port.is_none_or(|port| port == listener.port)
        };
        let mut selected = listeners.iter().filter(is_selected).peekable();
        if selected.peek().is_none() {
            return refused("NoMatchingParent", "the Gateway has no such listener");
        }

        let namespace = &self.route.metadata.namespace;
        if namespace != &id.1.namespace {
            references.insert((Kind::Namespace, Key::new("", namespace)));
        }
        let is_allowed = |listener: &&Listener<C>| {
            listener.kinds.contains(&self.kind)
                && self.cluster.allows(id, &listener.name, namespace)
        };
        let mut allowed = selected.filter(is_allowed).peekable();
        if allowed.peek().is_none() {
            return refused(
                "NotAllowedByListeners",
                "no listener of the Gateway allows this route",
            );
        }

        let gateway = self.cluster.gateway_of(id);
        let siblings = gateway.iter().flat_map(|gateway| self.cluster.merged(gateway));
        let siblings: Vec<&Listener<C>> = siblings.collect();
        let mut attached: Attached<'a, C> = Vec::new();
        for listener in allowed {
            let hosts = self.hosts(listener, &siblings);
            if !hosts.is_empty() {
                attached.push((listener, hosts));
            }
        }

        if attached.is_empty() {
            return refused("NoMatchingListenerHostname", "no listener matches its hostnames");
        }
        Ok(attached)
    }

    /// A route's hostnames at a listener: the intersection of both, without those that a more
    /// specific listener of the Gateway serves.
    fn hosts(&self, listener: &Listener<C>, siblings: &[&Listener<C>]) -> BTreeSet<Box<str>> {
        let names = &self.route.spec.hostnames;
        let names: Vec<Box<str>> = names.iter().map(|name| hostname(name)).collect();
        let mut hosts: BTreeSet<Box<str>> = if names.is_empty() {
            [listener.hostname.clone()].into()
        } else {
            names.iter().filter_map(|name| intersection(name, &listener.hostname)).collect()
        };

        let is_more_specific = |other: &Listener<C>, host: &str| {
            (other.port, other.protocol) == (listener.port, listener.protocol)
                && other.hostname.len() > listener.hostname.len()
                && covers(&other.hostname, host)
        };
        hosts.retain(|host| !siblings.iter().any(|other| is_more_specific(other, host)));
        hosts
    }

    /// Claims hostnames at a listener's port, for the namespace of the listener's owner. Returns
    /// the places at which the listener would serve them.
    fn claim(
        &self,
        offer: &mut Offer<C>,
        (owner, listener): (&Id, &Listener<C>),
        hosts: &BTreeSet<Box<str>>,
        rules: &Rules,
    ) -> Vec<Place> {
        let Some(protocol) = listener.protocol else { return Vec::new() };
        if listener.is_conflicted() {
            return Vec::new();
        }

        let port = (listener.address, (self.config.port(listener.port), protocol));
        let origin = self.route.metadata.origin();

        let mut places = Vec::new();
        for host in hosts {
            let namespace = &owner.1.namespace;
            let gateway = self.cluster.gateway_of(owner);
            let claimant = Claimant::new(host, (listener.port, protocol), namespace, gateway)
                .by(&self.route.metadata);
            offer.names.insert(claimant.clone(), origin.clone());
            if !listener.is_served {
                continue;
            }

            let claim = Claim {
                claimant,
                role: Role::Primary,
                origin: origin.clone(),
                terms: Terms { stream: rules.stream.clone(), ..listener.terms() },
                entries: rules.entries.clone(),
            };

            // A route that is also attached to a public Gateway is public.
            let place = (host.clone(), port);
            places.push(place.clone());
            let earlier = offer.claims.get(&place);
            if earlier.is_none_or(|it| it.terms.is_internal && !listener.is_internal) {
                offer.claims.insert(place, claim);
            }
        }
        places
    }
}

/// A parent reference as written in the route.
fn parent_ref_json(parent: &ObjectReference) -> Value {
    let ObjectReference { group, kind, namespace, name, section_name, port } = parent;
    let mut fields = Map::new();
    for (key, value) in [
        ("group", group),
        ("kind", kind),
        ("namespace", namespace),
        ("name", &Some(name.clone())),
        ("sectionName", section_name),
    ] {
        fields.extend(value.as_deref().map(|value| (String::from(key), value.into())));
    }
    fields.extend(port.map(|port| (String::from("port"), port.into())));
    fields.into()
}
