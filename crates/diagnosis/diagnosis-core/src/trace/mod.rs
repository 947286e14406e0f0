//! `knarr trace`: follows a connection to its destination or to the point where it fails.
//!
//! Each step runs the code that programs the nodes, on data from the API: the DNS zone, the
//! gateway's routes, the Service rules, the network policy tables and the routes between nodes. The
//! last step asks the destination's node whether a process listens.

pub(crate) mod bisect;
mod destination;
mod gateway;
mod hop;
mod host;
mod names;
mod outside;
mod service;

use alloc::borrow::Cow;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;
use core::cell::Cell;
use core::fmt;
use core::net::IpAddr;

use knarr_api_core::ObjectKey;
use knarr_dns_core::Zone;
use knarr_ingress_annotations_core::INGRESSES;
use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::{Key, Protocol, Services};
use knarr_pod_routes_core::NodeTable;
use knarr_views_core::{ConfigMap, Service, ServiceType};

use self::destination::{Destination, TraceTarget};
use self::gateway::Request;
use crate::error::DiagnosisError;
use crate::object::metadata;
use crate::policies::{addresses, put};
use crate::snapshot::{Unknown, or_nothing};
use crate::{
    Answer, CONFIG_MAPS, Code, Finding, NODES, Object, PODS, Snapshot, items, node, pod, policies,
    target, text,
};

/// The request for all Nodes of a small cluster. In a larger one, only Nodes on the path are read.
pub(crate) const FEW_NODES: &str = "/api/v1/nodes?limit=200";

/// A step of a trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The name of the layer, such as `service` or `route`.
    pub layer: &'static str,
    /// The result at this layer.
    pub finding: Finding,
    /// Whether the connection fails here.
    pub ends: bool,
}

impl Step {
    fn passed(layer: &'static str, finding: Finding) -> Self {
        Self { layer, finding, ends: false }
    }

    fn end(layer: &'static str, finding: Finding) -> Self {
        Self { layer, finding, ends: true }
    }
}

/// The path of a connection. Alternative paths follow one another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trace {
    /// In order.
    pub steps: Vec<Step>,
}

impl Trace {
    /// The step at which the connection fails, if any.
    pub fn end(&self) -> Option<&Step> {
        self.steps.iter().find(|step| step.ends)
    }

    /// The JSON output.
    pub fn to_json(&self) -> Value {
        let steps = self.steps.iter().map(|step| {
            let mut tree = step.finding.to_json();
            tree["layer"] = step.layer.into();
            tree["ends"] = step.ends.into();
            tree
        });
        json!({"steps": steps.collect::<Vec<_>>()})
    }
}

/// A row for each step.
impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Step { layer, finding, ends } in &self.steps {
            let mut first = if *ends { "ends here: " } else { "" };
            let mut layer = *layer;
            for line in finding.to_string().lines() {
                writeln!(f, "{layer:<10}{first}{line}")?;
                (layer, first) = ("", "");
            }
        }
        Ok(())
    }
}

/// The source of a connection, and the cluster state that the trace needs.
struct Client<'a> {
    cluster: &'a Snapshot,
    /// The source. For the host, it has the kind `node`; see [`host::as_pod`].
    pod: Object<'a>,
    /// Whether the gateway has taken over the connection.
    is_gateway: Cell<bool>,
    /// Whether another node forwards it, so that it does not count as the host's own.
    is_forwarded: Cell<bool>,
    /// The machine outside the cluster that opens it. Then `pod` is the node that it enters.
    outsider: Option<IpAddr>,
    addresses: Vec<IpAddr>,
    protocol: Protocol,
    /// The list and the table of all Nodes, if they are few.
    few_nodes: Option<(&'a Value, NodeTable)>,
    /// Empty if the destination is a Pod.
    zone: Zone,
}

/// The source that stands for the machine of a server.
pub const HOST: &str = "host";

/// Traces a connection to `service/NAME:PORT`, `pod/NAME:PORT`, `HOST:PORT` or a URL.
///
/// It starts at a Pod, at a workload such as `deploy/web`, which stands for one of its Pods, at
/// [`HOST`], at `node/NAME`, at `ingress/NAME`, or at the address of a machine outside the cluster.
/// From an Ingress, `to` may be a path or empty.
///
/// # Errors
/// If an object does not exist or may not be read, or `to` is malformed.
pub fn trace(
    from: &str,
    to: &str,
    namespace: &str,
    cluster: &Snapshot,
) -> Result<Trace, DiagnosisError> {
    or_nothing(start(from, to, namespace, cluster))
}

fn start(from: &str, to: &str, namespace: &str, cluster: &Snapshot) -> Result<Trace, Unknown> {
    if let Ok(client) = from.parse() {
        return outside::follow(
            client,
            TraceTarget::parse(to, namespace, cluster)?,
            namespace,
            cluster,
        );
    }

    let (kind, name) = from.split_once('/').unwrap_or((from, ""));
    let resource = if name.is_empty() { None } else { target::one_of(kind, &[INGRESSES, NODES]) };

    // These are also the forms `NAME` and `NAMESPACE/NAME` of a Pod, which comes first.
    let key =
        if name.is_empty() { ObjectKey::new(namespace, from) } else { ObjectKey::new(kind, name) };
    let is_pod =
        || matches!(cluster.peek(&PODS.object_path(&key, "")), None | Some(Answer::Found(_)));
    let may_start_on_host = resource.is_some() || from == HOST;
    if !may_start_on_host || is_pod() {
        let wanted = TraceTarget::parse(to, namespace, cluster)?;
        return follow(target::pod(from, namespace, cluster)?, &wanted, namespace, cluster);
    }

    let node = match resource {
        Some(NODES) => target::object(NODES, "", name, cluster)?,
        _ => node::server(cluster)?,
    };
    let tree = host::as_pod(&node, namespace);
    let host = Object::new("node", &tree);
    if addresses(&host).is_empty() {
        return Err(format!("{} has no address", node.id()).into());
    }

    if resource != Some(INGRESSES) {
        return follow(host, &TraceTarget::parse(to, namespace, cluster)?, namespace, cluster);
    }
    let (namespace, name) = name.split_once('/').unwrap_or((namespace, name));
    from_ingress(host, &target::object(INGRESSES, namespace, name, cluster)?, to, cluster)
}

fn from_ingress(
    host: Object<'_>,
    ingress: &Object<'_>,
    to: &str,
    cluster: &Snapshot,
) -> Result<Trace, Unknown> {
    let namespace = ingress.namespace();
    let mut steps = Vec::new();
    if crate::ingress::is_foreign(ingress, cluster) {
        return Err(gateway::foreign(ingress));
    }

    let client = Client::new(host, Protocol::Tcp, zone([namespace].into(), cluster)?, cluster)?;
    let is_path = to.is_empty() || to.starts_with('/');
    let wanted = (!is_path).then(|| TraceTarget::parse(to, namespace, cluster)).transpose()?;
    let request = match &wanted {
        None => Request::of_ingress(ingress, to),
        Some(TraceTarget { destination: Destination::Host(host), port, path, .. }) => {
            Request { host, port: *port, path }
        }
        Some(wanted) => {
            // A Pod or Service is traced as the gateway's backend, without the routing rules.
            client.is_gateway.set(true);
            client.follow(wanted, namespace, &mut steps)?;
            return Ok(Trace { steps });
        }
    };

    if !client.through_gateway(&request, namespace, &mut steps)? {
        let message = format!("is not served on port {}", request.port);
        let causes = crate::ingress::explain(ingress, cluster).into_iter().flat_map(|it| it.causes);
        steps.push(Step::end("gateway", ingress.finding(Code::NoRoute, &message).because(causes)));
    }
    Ok(Trace { steps })
}

fn follow(
    from: Object<'_>,
    wanted: &TraceTarget,
    namespace: &str,
    cluster: &Snapshot,
) -> Result<Trace, Unknown> {
    if addresses(&from).is_empty() {
        return Ok(Trace { steps: [not_running(&from, cluster)].into() });
    }

    // Reads only the Services that the trace can need: none, a few namespaces', or all.
    let zone = match &wanted.destination {
        Destination::Pod(_) => Zone::new("", Vec::new()),
        Destination::Host(host) if is_loopback(host) && from.kind == "pod" => {
            Zone::new("", Vec::new())
        }
        Destination::Service(key) if is_self_contained(key, &from, cluster)? => {
            zone([&key.namespace, from.namespace(), "kube-system"].into(), cluster)?
        }
        _ => zone([""].into(), cluster)?,
    };

    let mut steps = Vec::new();
    Client::new(from, wanted.protocol, zone, cluster)?.follow(wanted, namespace, &mut steps)?;
    Ok(Trace { steps })
}

/// Whether a host is a loopback address, or the name that `/etc/hosts` gives one.
fn is_loopback(host: &str) -> bool {
    host == "localhost"
        || host.parse().is_ok_and(|it: IpAddr| it.is_loopback() || it.is_unspecified())
}

/// The trace for a Pod that has no address.
fn not_running(pod: &Object<'_>, cluster: &Snapshot) -> Step {
    let why = pod::explain(pod, cluster);
    Step::end("pod", why.unwrap_or_else(|| pod.finding(Code::PodNotReady, "is not running")))
}

/// Whether a Service leads straight to its own Pods, so that other namespaces need not be read.
fn is_self_contained(key: &Key, from: &Object<'_>, cluster: &Snapshot) -> Result<bool, Unknown> {
    let services = cluster.try_list(Services::SERVICES, &key.namespace)?;
    let service = services.into_iter().find(|it| metadata(it).name() == &*key.name);
    let selects = |it: &Value| {
        let spec = Service(it).spec();
        spec.type_() != ServiceType::ExternalName && spec.selector().is_object()
    };
    Ok(service.is_none_or(selects) && from.as_pod().spec().dns_config().searches().is_empty())
}

/// The cluster's DNS zone for these namespaces; an empty one stands for all.
fn zone(namespaces: BTreeSet<&str>, cluster: &Snapshot) -> Result<Zone, Unknown> {
    let config = ObjectKey::new("kube-system", "knarr-node-config");
    let config = cluster.try_read(&CONFIG_MAPS.object_path(&config, ""))?;
    let domain = ConfigMap(config).data()[crate::names::DOMAIN_KEY]
        .as_str()
        .filter(|domain| !domain.is_empty());
    let mut zone = Zone::new(domain.unwrap_or("cluster.local"), Vec::new());

    let resources = [Services::SERVICES, Services::SLICES].into_iter();
    let lists = resources.flat_map(|it| {
        namespaces.iter().map(move |namespace| (it, cluster.try_list(it, namespace)))
    });
    // Collected first, so that all lists are requested in one round.
    for (resource, list) in lists.collect::<Vec<_>>() {
        for object in list? {
            // Skip undecodable objects, as the DNS server does.
            let _ = zone.apply(resource, &put(object));
        }
    }
    Ok(zone)
}

fn node_table<'a>(nodes: impl IntoIterator<Item = &'a Value>) -> NodeTable {
    let mut table = NodeTable::default();
    for node in nodes {
        // Skip undecodable objects, as the nodes do.
        let _ = table.apply(&put(node));
    }
    table
}

impl<'a> Client<'a> {
    fn new(
        pod: Object<'a>,
        protocol: Protocol,
        zone: Zone,
        cluster: &'a Snapshot,
    ) -> Result<Self, Unknown> {
        let few_nodes = match cluster.read(FEW_NODES).ok_or(Unknown::NotRead)? {
            Answer::Found(list) if text(list, "/metadata/continue").is_empty() => {
                Some((list, node_table(items(list, "/items"))))
            }
            _ => None,
        };

        let addresses = addresses(&pod);
        let (is_gateway, is_forwarded) = Default::default();
        Ok(Self {
            cluster,
            pod,
            is_gateway,
            is_forwarded,
            outsider: None,
            addresses,
            protocol,
            few_nodes,
            zone,
        })
    }

    fn is_host(&self) -> bool {
        self.pod.kind == "node"
    }

    fn follow(
        &self,
        wanted: &TraceTarget,
        namespace: &str,
        steps: &mut Vec<Step>,
    ) -> Result<(), Unknown> {
        match &wanted.destination {
            Destination::Pod(word) => {
                let to = target::pod(word, namespace, self.cluster)?;
                match self.pair(&addresses(&to)) {
                    Some(address) => {
                        self.trace_endpoints(&[(address, wanted.port)], Some(to), steps)?
                    }
                    None => steps.push(not_running(&to, self.cluster)),
                }
                Ok(())
            }
            Destination::Service(key @ Key { namespace, name }) => {
                match self.zone.services().get(key) {
                    None => {
                        Err(target::absent(Services::SERVICES, namespace, name, self.cluster)
                            .into())
                    }
                    Some(_) if self.is_host() => self.to_service(key, wanted.port, steps),
                    Some(_) if *namespace == self.pod.namespace() => {
                        self.by_name(name, wanted.port, steps)
                    }
                    Some(_) => self.by_name(&format!("{name}.{namespace}"), wanted.port, steps),
                }
            }
            Destination::Host(host) if self.is_host() => self.by_host_name(host, wanted, steps),
            Destination::Host(host) => self.by_name(host, wanted.port, steps),
        }
    }

    /// A Node; null if it does not exist.
    fn node(&self, name: &str) -> Result<&Value, Unknown> {
        let path = NodeTable::NODES.object_path(&ObjectKey::new("", name), "");
        if name.is_empty() { Ok(&Value::Null) } else { self.cluster.try_read(&path) }
    }

    /// A node table with at least these nodes. In a large cluster it has no others, so conflicts
    /// with a third node are not detected.
    fn nodes<const N: usize>(&self, names: [&str; N]) -> Result<Cow<'_, NodeTable>, Unknown> {
        if let Some((_, table)) = &self.few_nodes {
            return Ok(Cow::Borrowed(table));
        }
        let nodes: Result<Vec<_>, _> = names.map(|name| self.node(name)).into_iter().collect();
        Ok(Cow::Owned(node_table(nodes?)))
    }

    /// The first address in `to` whose IP family the Pod has.
    fn pair(&self, to: &[IpAddr]) -> Option<IpAddr> {
        policies::pair(&self.addresses, to).map(|(_, to)| to)
    }

    /// Follows a connection to a name or an address.
    fn by_name(&self, host: &str, port: u16, steps: &mut Vec<Step>) -> Result<(), Unknown> {
        if is_loopback(host) {
            steps.push(self.loopback(host, port));
            return Ok(());
        }

        let resolved = match host.parse() {
            Ok(address) => [address].into(),
            Err(_) => self.resolve(host, steps)?,
        };
        let Some(first) = self.pair(&resolved) else {
            if !resolved.is_empty() {
                let text =
                    format!("pod/{} has no address in the IP family of {host}", self.pod.name());
                steps.push(Step::end("name", Finding::new(Code::IpFamilyMismatch, text)));
            }
            return Ok(());
        };

        if first.is_loopback() {
            steps.push(self.loopback(&first.to_string(), port));
            return Ok(());
        }

        if let Some(backends) = self.translate(first, port, steps)? {
            return self.trace_endpoints(&backends, None, steps);
        }
        let same_family = resolved.iter().filter(|address| address.is_ipv4() == first.is_ipv4());
        self.trace_endpoints(
            &same_family.map(|address| (*address, port)).collect::<Vec<_>>(),
            None,
            steps,
        )
    }
}
