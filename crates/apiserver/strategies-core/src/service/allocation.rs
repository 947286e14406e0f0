//! Allocates cluster IPs and node ports in the Service's own transaction, from ServiceCIDRs and the
//! node port range (KEP-1880, KEP-3070, KEP-3668).

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::net::IpAddr;

use bytes::Bytes;
use knarr_api_core::ip::{Cidr, Family, parse};
use knarr_api_core::{Cause, GroupResource, Kind, ObjectKey, Status};
use knarr_apiserver_context_core::Context;
use knarr_apiserver_context_core::lookup::reserved_ports;
use knarr_apiserver_context_core::object::{set, strings, text, tree};
use knarr_json_core::{Value, json};

use crate::ip_port_allocation::{AllocatedKey, Claims};
use crate::service::host_listeners::HostListeners;
use crate::service::{PROTOCOLS, families, intent};

/// The managed-by label of the IPAddress objects for cluster IPs.
const MANAGER: &str = "ipallocator.k8s.io";
/// The key prefix of node port allocations.
const PORTS: &str = "/registry/ranges/servicenodeports/";
/// The most addresses tried in a range, from a random start.
const MAX_TRIES: u128 = 1 << 16;

type AllocationError = Vec<Cause>;

/// Sets IP families, cluster IPs and node ports, and returns the allocations and releases.
pub(crate) fn allocate(
    ctx: &Context,
    kind: &Kind,
    service: &mut Value,
    live: Option<&Value>,
) -> Result<Claims, Status> {
    let name = text(service, "/metadata/name").to_owned();
    let invalid = |causes: AllocationError| Status::invalid(kind, &name, &causes);
    let mut pool = Pool::of(ctx, service)?;

    let is_settled = families::is_settled(service, live);
    families::set_families(service, live, &pool.offered).map_err(invalid)?;
    // The outer error is a Status already, and the inner one has validation causes.
    if !is_settled {
        pool.allocate_addresses(service, live)?.map_err(invalid)?;
    }
    pool.allocate_ports(service, live)?.map_err(invalid)?;

    if let Some(live) = live {
        pool.free(service, live);
    }
    Ok(pool.claims)
}

/// The releases for a deleted Service.
pub(crate) fn release(ctx: &Context, service: &Value) -> Result<Claims, Status> {
    let mut pool = Pool::of(ctx, service)?;
    pool.free(&Value::Null, service);
    Ok(pool.claims)
}

/// Releases the node ports that are allocated to a Service, without reading it. The repair
/// controller frees its addresses.
pub(crate) fn release_ports_of(ctx: &Context, service: &ObjectKey) -> Claims {
    let owner = service.to_string();
    let ports = ctx.snapshot.prefix(PORTS).into_iter().filter(|port| port.value == owner);
    let free = ports.map(|port| (String::from_utf8_lossy(&port.key).into(), port.mod_revision));

    Claims { free: free.collect(), ..Claims::default() }
}

/// The allocation keys of a Service's node ports.
pub(crate) fn port_claims(service: &Value) -> Vec<(String, Bytes)> {
    let word = |pointer| text(service, pointer);
    let owner = ObjectKey::new(word("/metadata/namespace"), word("/metadata/name"));
    held_ports(service).into_iter().map(|port| port_claim(port, &owner)).collect()
}

fn port_claim(port: u16, owner: &ObjectKey) -> (String, Bytes) {
    (format!("{PORTS}{port}"), owner.to_string().into())
}

fn cluster_ips(service: &Value) -> Vec<String> {
    let mut addresses = strings(service, "/spec/clusterIPs");
    addresses.retain(|address| address != "None");
    addresses
}

/// A Service's node ports, including the health check node port.
fn held_ports(service: &Value) -> BTreeSet<u16> {
    let mut ports = intent::node_ports(service);
    let health = service["spec"]["healthCheckNodePort"].as_u64();
    ports.extend(health.and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0));
    ports
}

/// The size of the band reserved for static allocation: `size / step`, clamped.
fn static_band_size(size: u128, max: u128, step: u128) -> u128 {
    if size <= 16 { 0 } else { (size / step).clamp(16, max) }
}

/// The order in which a range is tried: the dynamic band from a random offset, then the static
/// band.
fn order(size: u128, lower: u128, seed: u128) -> impl Iterator<Item = u128> {
    let upper = size - lower;
    let first = (0..upper.min(MAX_TRIES)).map(move |at| lower + (seed + at) % upper);
    first.chain(0..lower)
}

struct Pool<'a> {
    ctx: &'a Context,
    addresses: &'a Kind,
    ranges: Vec<Cidr>,
    offered: Vec<Family>,
    parent: ObjectKey,
    claims: Claims,
}

impl<'a> Pool<'a> {
    fn of(ctx: &'a Context, service: &Value) -> Result<Self, Status> {
        let served_kind = |resource| {
            let kind = ctx.catalog().preferred(GroupResource { group: NETWORKING, resource });
            kind.ok_or_else(|| Status::internal(format!("{resource} are not served")))
        };
        let addresses = served_kind("ipaddresses")?;
        let cidr_kind = served_kind("servicecidrs")?;

        let mut service_cidrs: Vec<Value> = ctx
            .snapshot
            .prefix(&cidr_kind.prefix())
            .iter()
            .filter_map(|kv| tree(&kv.value).ok())
            .filter(is_usable)
            .collect();
        // The default ServiceCIDR comes first, and its first family is the primary one.
        service_cidrs.sort_by_key(|range| text(range, "/metadata/name") != "kubernetes");
        let ranges: Vec<Cidr> = service_cidrs
            .iter()
            .flat_map(|range| strings(range, "/spec/cidrs"))
            .filter_map(|cidr| cidr.parse().ok())
            .collect();

        let mut offered: Vec<Family> = Vec::new();
        for range in &ranges {
            if !offered.contains(&range.family()) {
                offered.push(range.family());
            }
        }

        let text_at = |pointer| text(service, pointer).to_owned();
        let parent = ObjectKey::new(text_at("/metadata/namespace"), text_at("/metadata/name"));
        Ok(Self { ctx, addresses, ranges, offered, parent, claims: Claims::default() })
    }

    fn address_key(&self, address: IpAddr) -> String {
        self.addresses.key(&ObjectKey::new("", address.to_string()))
    }

    /// The Service that holds an address; `None` if it is free.
    fn owner(&self, address: IpAddr) -> Option<ObjectKey> {
        let held = self.ctx.snapshot.key(&self.address_key(address))?;
        let held = tree(&held.value).unwrap_or_default();
        let word = |field: &str| text(&held, &format!("/spec/parentRef/{field}")).to_owned();
        Some(ObjectKey::new(word("namespace"), word("name")))
    }

    /// Completes `clusterIPs`, one for each family.
    fn allocate_addresses(
        &mut self,
        service: &mut Value,
        live: Option<&Value>,
    ) -> Result<Result<(), AllocationError>, Status> {
        if !intent::needs_cluster_ip(service) || intent::is_headless(service) {
            return Ok(Ok(()));
        }

        let current = live.map(cluster_ips).unwrap_or_default();
        let requested = cluster_ips(service);
        let mut assigned = Vec::new();
        for (index, family) in strings(service, "/spec/ipFamilies").iter().enumerate() {
            let Some(family) = Family::parse(family) else { continue };
            let address = match requested.get(index) {
                Some(text) if current.contains(text) => text.clone(),
                Some(text) => match self.take_requested(text) {
                    Ok(()) => text.clone(),
                    Err(error) => return Ok(Err([refusal(text, &requested, error)].into())),
                },
                None => self.take_any(family)?,
            };
            assigned.push(address);
        }

        if let Some(first) = assigned.first() {
            set(service, &["spec", "clusterIP"], first.as_str().into());
            set(service, &["spec", "clusterIPs"], json!(assigned));
        }
        Ok(Ok(()))
    }

    fn take_requested(&mut self, text: &str) -> Result<(), String> {
        let address = parse(text)?;
        let range = self.ranges.iter().find(|range| range.contains(address));
        let range = range.ok_or("the provided network does not match the current range")?;
        if !usable(range, address) {
            return Err(format!(
                "the provided IP ({text}) is not in the valid range. The range of valid IPs is \
                 {range}"
            ));
        }

        match self.owner(address) {
            Some(owner) if owner != self.parent => {
                Err("provided IP is already allocated".to_owned())
            }
            Some(_) => Ok(()),
            None => {
                self.take_address(address);
                Ok(())
            }
        }
    }

    fn take_any(&mut self, family: Family) -> Result<String, Status> {
        for range in self.ranges.clone().iter().filter(|range| range.family() == family) {
            let host_bits = u32::from(family.bits() - range.prefix());
            let size = 1u128.checked_shl(host_bits).unwrap_or(u128::MAX);
            // The low addresses are meant for explicit requests, and are tried last.
            let static_band = static_band_size(size, 256, 16);

            let offsets = order(size, static_band, self.ctx.seed >> 64);
            let is_free = |address: &IpAddr| {
                usable(range, *address)
                    && self.owner(*address).is_none_or(|owner| owner == self.parent)
            };
            let free = offsets.filter_map(|offset| range.nth(offset)).find(is_free);
            let Some(address) = free else { continue };

            if self.owner(address).is_none() {
                self.take_address(address);
            }
            return Ok(address.to_string());
        }

        let name = &self.parent.name;
        let message = format!("failed to allocate a serviceIP for Service {name:?}: range is full");
        Err(Status::internal(message))
    }

    /// Allocates an address by creating its IPAddress object.
    fn take_address(&mut self, address: IpAddr) {
        let ctx = self.ctx;
        let ObjectKey { namespace, name } = &self.parent;
        let mut object = json!({
            "metadata": {"name": address.to_string(), "labels": {
                "ipaddress.kubernetes.io/ip-family": Family::of(address).word(),
                "ipaddress.kubernetes.io/managed-by": MANAGER}},
            "spec": {"parentRef":
                {"group": "", "resource": "services", "namespace": namespace, "name": name}},
        });

        // The IPAddress's uid must differ from the Service's, and from that of a second address.
        let salt = (self.claims.before.len() + self.claims.take.len() + 1) as u128;
        let seed = ctx.seed.rotate_left(32) ^ salt;
        crate::meta::prepare_create(self.addresses, &mut object, "", ctx.now, seed);

        let Kind { group, version, kind, .. } = self.addresses;
        if let Some(id) = ctx.schema().kind_type(group, version, kind) {
            ctx.schema().normalize(id, &mut object);
        }
        let value: Bytes =
            knarr_schema_core::encode(kind, &self.addresses.api_version(), &object).into();
        let taken = AllocatedKey { key: self.address_key(address), value };

        // A transaction writes only one object per resource: see `claims`.
        let prefix = self.addresses.prefix();
        let is_second_address = self.claims.take.iter().any(|other| other.key.starts_with(&prefix));
        if is_second_address {
            self.claims.before.push(taken);
        } else {
            self.claims.take.push(taken);
        }
    }

    /// Allocates the node ports.
    fn allocate_ports(
        &mut self,
        service: &mut Value,
        live: Option<&Value>,
    ) -> Result<Result<(), AllocationError>, Status> {
        let mut held = live.map(held_ports).unwrap_or_default();
        let listeners = HostListeners::new(self.ctx);
        if intent::needs_node_ports(service) {
            let is_automatic = intent::allocates(service);
            let ports = service["spec"]["ports"].as_array().cloned().unwrap_or_default();
            // TCP and UDP ports with the same number share a node port that one of them names.
            for (index, port) in ports.iter().enumerate() {
                let requested = port["nodePort"].as_u64().unwrap_or_default();
                let number = match (requested, twin(service, index)) {
                    (0, _) if !is_automatic => continue,
                    (0, Some(twin)) => twin,
                    (0, None) => self.take_any_port(&held, &listeners)?,
                    (requested, _) => u16::try_from(requested).unwrap_or_default(),
                };

                // A Service keeps its port when a process starts later.
                let checked = if held.contains(&number) { Ok(()) } else { listeners.check(number) };
                if let Err(error) = self.take_port(number, &mut held).and(checked) {
                    let field = format!("spec.ports[{index}].nodePort");
                    return Ok(Err([Cause::invalid(field, &number.into(), &error)].into()));
                }
                service["spec"]["ports"][index]["nodePort"] = number.into();
            }
        }

        if intent::needs_health_port(service) {
            let requested = service["spec"]["healthCheckNodePort"].as_i64().unwrap_or_default();
            let number = match requested {
                0 => self.take_any_port(&held, &listeners)?,
                requested => u16::try_from(requested).unwrap_or_default(),
            };

            if let Err(error) = self.take_port(number, &mut held) {
                let cause = Cause::invalid("spec.healthCheckNodePort", &requested.into(), &error);
                return Ok(Err([cause].into()));
            }
            set(service, &["spec", "healthCheckNodePort"], number.into());
        }
        Ok(Ok(()))
    }

    fn is_port_allocated(&self, port: u16) -> bool {
        self.ctx.snapshot.key(&format!("{PORTS}{port}")).is_some()
    }

    fn take_port(&mut self, port: u16, held: &mut BTreeSet<u16>) -> Result<(), String> {
        let range = &self.ctx.config.node_ports;
        if held.contains(&port) {
            return Ok(());
        }
        if !range.contains(&port) {
            return Err(format!(
                "provided port is not in the valid range. The range of valid ports is {}-{}",
                range.start(),
                range.end()
            ));
        }

        // A node port is allocated for all protocols at once.
        let reserved = reserved_ports(self.ctx);
        if let Some(refusal) =
            PROTOCOLS.iter().find_map(|protocol| reserved.refusal(protocol, port))
        {
            return Err(refusal);
        }
        if self.is_port_allocated(port) {
            return Err("provided port is already allocated".to_owned());
        }

        held.insert(port);
        let (key, value) = port_claim(port, &self.parent);
        self.claims.take.push(AllocatedKey { key, value });
        Ok(())
    }

    /// Finds a free port; the caller allocates it.
    fn take_any_port(
        &self,
        held: &BTreeSet<u16>,
        listeners: &HostListeners<'_>,
    ) -> Result<u16, Status> {
        let range = &self.ctx.config.node_ports;
        let start = u128::from(*range.start());
        let size = range.len() as u128;
        let places = order(size, static_band_size(size, 128, 32), self.ctx.seed);
        let ports = places.filter_map(|at| u16::try_from(start + at).ok());
        let reserved = reserved_ports(self.ctx);
        let ports = ports.filter(|port| !PROTOCOLS.iter().any(|it| reserved.contains(it, *port)));
        let ports = ports.filter(|port| listeners.check(*port).is_ok());
        let mut free = ports.filter(|port| !held.contains(port) && !self.is_port_allocated(*port));
        let why = "failed to allocate a nodePort: range is full";
        free.next().ok_or_else(|| Status::internal(why))
    }

    /// Releases the addresses and ports that `live` has and `service` no longer does.
    fn free(&mut self, service: &Value, live: &Value) {
        let current = cluster_ips(service);
        let removed = cluster_ips(live).into_iter().filter(|address| !current.contains(address));
        let owned = removed
            .filter_map(|address| parse(&address).ok())
            .filter(|address| self.owner(*address).is_some_and(|owner| owner == self.parent));
        // A transaction writes only one object per resource; the controller releases a second
        // address.
        let address = owned.into_iter().next().map(|address| self.address_key(address));

        let held = held_ports(service);
        let held_before = held_ports(live);
        let ports = held_before.difference(&held).map(|port| format!("{PORTS}{port}"));

        for key in address.into_iter().chain(ports) {
            if let Some(kv) = self.ctx.snapshot.key(&key) {
                self.claims.free.push((key, kv.mod_revision));
            }
        }
    }
}

const NETWORKING: &str = "networking.k8s.io";

/// Whether a ServiceCIDR can be allocated from: it is neither terminating nor unready.
fn is_usable(range: &Value) -> bool {
    let conditions = range.pointer("/status/conditions").and_then(Value::as_array);
    let unfit = conditions
        .into_iter()
        .flatten()
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "False");
    text(range, "/metadata/deletionTimestamp").is_empty() && !unfit
}

/// Whether an address can be allocated: it is not the network address or the IPv4 broadcast
/// address.
fn usable(range: &Cidr, address: IpAddr) -> bool {
    address != range.network() && (address.is_ipv6() || address != range.last())
}

fn refusal(address: &str, asked: &[String], why: String) -> Cause {
    let why = format!("failed to allocate IP {address}: {why}");
    Cause::invalid("spec.clusterIPs", &json!(asked), &why)
}

/// The node port of another Service port with the same port number.
fn twin(service: &Value, at: usize) -> Option<u16> {
    let ports = service["spec"]["ports"].as_array()?;
    let number = &ports.get(at)?["port"];
    let of = |port: &Value| port["nodePort"].as_u64().filter(|node| *node != 0);
    let twins = ports.iter().filter(|port| port["port"] == *number);
    twins.into_iter().find_map(of).and_then(|node| u16::try_from(node).ok())
}
