//! Several gateways that register through one API, on a virtual clock.

use std::collections::BTreeMap;
use std::time::Duration;

use knarr_api_core::json::{items, text};
use knarr_api_core::{ApiRequest, Method};
use knarr_gateway_core::gateway_service::{ADDRESSES, LIVE_GATEWAYS};
use knarr_gateway_core::registration::{
    AddressSource, HostPorts, Identity, Instance, Registrar, Registry, Update, Writer, decode,
    external_request, is_pod_route, service_request, slice_requests, status_request,
};
use knarr_gateway_core::{Config, Kind, Model};
use knarr_json_core::{Value, json};
use knarr_kube_proxy_core::Services;
use knarr_reconcile_core::Change;

use crate::world::{has_certificate, key_pair};

struct Gateway {
    instance: Instance,
    registrar: Registrar,
    ports: HostPorts,
    is_serving: bool,
    uptime: Duration,
}

fn config(number: u8) -> Config {
    let addresses = vec![[192, 0, 2, number].into()];
    let identity = Identity {
        node_name: Some(format!("node-{number}")),
        host_addresses: addresses.clone(),
        ..Identity::default()
    };
    Config { http_port: 80, https_port: 443, addresses, identity, ..Config::default() }
}

fn start(config: &Config) -> Gateway {
    let instance = Instance::new(config);
    Gateway {
        registrar: Registrar::new(instance.id()),
        instance,
        ports: HostPorts { tcp: [config.http_port].into(), ..HostPorts::default() },
        is_serving: true,
        uptime: Duration::ZERO,
    }
}

#[derive(Default)]
struct Api {
    lease: Value,
    service: Value,
    external: Value,
    slices: BTreeMap<String, Value>,
    writes: usize,
}

impl Api {
    fn send(&mut self, requests: impl IntoIterator<Item = ApiRequest>) {
        for ApiRequest { method, target, body, .. } in requests {
            self.writes += 1;
            let body = body.filter(|_| method != Method::Delete).unwrap_or_default();

            if target.contains("/leases") {
                self.lease = body;
            } else if target.contains("/services/gateway-external") {
                self.external = body;
            } else if target.contains("/services") {
                self.write_service(body);
            } else if method == Method::Delete {
                self.slices.remove(target.rsplit('/').next().unwrap());
            } else {
                self.slices.insert(text(&body, "/metadata/name").to_owned(), body);
            }
        }
    }

    fn write_service(&mut self, body: Value) {
        if body.is_null() {
            self.service = body;
        } else if !body["status"].is_null() {
            self.service["status"] = body["status"].clone();
        } else if body["spec"].is_null() {
            let count = &body["metadata"]["annotations"][LIVE_GATEWAYS];
            self.service["metadata"]["annotations"][LIVE_GATEWAYS] = count.clone();
        } else {
            self.service["metadata"] = body["metadata"].clone();
            self.service["spec"] = body["spec"].clone();
        }
    }

    fn commit(&mut self, update: Update, writer: Writer) -> Registrar {
        let slices: Vec<Value> = self.slices.values().cloned().collect();
        self.send(update.request);
        self.send(service_request(&self.service, &self.external, &update.registry, writer));
        self.send(status_request(&self.service, &self.external, &update.registry, writer));
        self.send(external_request(&self.external, &self.service, &update.registry));
        self.send(slice_requests(&slices, &self.service, &self.external, &update.registry));
        update.registrar
    }

    /// Lets each gateway make a pass every second. Returns the number of writes.
    fn run(&mut self, gateways: &mut [Gateway], seconds: u64) -> usize {
        self.writes = 0;
        for _ in 0..seconds {
            for gateway in &mut *gateways {
                let instance =
                    gateway.instance.with_state(gateway.ports.clone(), gateway.is_serving);
                let stored = decode(&self.lease).unwrap();
                let update =
                    gateway.registrar.plan(&self.lease, &stored, &instance, gateway.uptime);

                gateway.registrar = self.commit(update, Writer::Registered);
                gateway.uptime += Duration::from_secs(1);
            }
        }
        self.writes
    }

    fn withdraw(&mut self, gateway: &Gateway) {
        let stored = decode(&self.lease).unwrap();
        let update = gateway.registrar.withdraw(&self.lease, &stored, &gateway.instance);
        self.commit(update, Writer::Withdrawn);
    }

    fn annotation(&self, key: &str) -> &str {
        self.service["metadata"]["annotations"][key].as_str().unwrap()
    }

    /// The endpoints of port 80.
    fn endpoints(&self) -> Vec<String> {
        let endpoints = self.slices.values().filter_map(|slice| {
            let port = items(slice, "/ports").find(|port| port["name"] == "tcp-80")?;
            Some(format!("{}:{}", text(slice, "/endpoints/0/addresses/0"), port["port"]))
        });

        let mut endpoints: Vec<String> = endpoints.collect();
        endpoints.sort();
        endpoints
    }
}

fn cluster<const N: usize>(configs: [Config; N]) -> (Api, [Gateway; N]) {
    let mut api = Api::default();
    let mut gateways = configs.each_ref().map(start);
    api.run(&mut gateways, 10);
    (api, gateways)
}

#[test]
fn dead_gateway_leaves_within_30_seconds_and_can_return() {
    let (mut api, mut gateways) = cluster([1, 2, 3].map(config));
    assert_eq!(api.run(&mut gateways, 60), 3 * 12, "only renewals");

    api.run(&mut gateways[..2], 15);
    assert_eq!(api.annotation(ADDRESSES), "192.0.2.1,192.0.2.2,192.0.2.3");

    api.run(&mut gateways[..2], 10);
    assert_eq!(api.annotation(ADDRESSES), "192.0.2.1,192.0.2.2");
    assert_eq!(api.endpoints(), ["192.0.2.1:80", "192.0.2.2:80"]);

    api.run(&mut gateways, 1);
    assert_eq!(api.endpoints().len(), 3);
}

#[test]
fn api_outage_removes_no_gateway() {
    let (mut api, mut gateways) = cluster([1, 2].map(config));
    api.run(&mut gateways[..1], 15);

    gateways[0].registrar.handle_failure();
    gateways[0].uptime += Duration::from_secs(3600);
    api.run(&mut gateways[..1], 15);
    assert_eq!(api.endpoints().len(), 2);
}

#[test]
fn single_or_idle_gateways_write_nothing() {
    let (mut api, mut one) = cluster([config(1)]);
    assert_eq!(api.run(&mut one, 100), 0);

    // The third dies before the last Ingress goes.
    let (mut api, mut gateways) = cluster([1, 2, 3].map(config));
    gateways.iter_mut().for_each(|gateway| gateway.ports = HostPorts::default());
    api.run(&mut gateways[..2], 30);
    assert!(api.lease.is_null() && api.service.is_null() && api.slices.is_empty());
    assert_eq!(api.run(&mut gateways, 100), 0);
}

#[test]
fn withdrawal_is_immediate_and_the_last_one_keeps_the_ports() {
    let (mut api, gateways) = cluster([1, 2].map(config));
    api.withdraw(&gateways[0]);
    assert_eq!(api.annotation(ADDRESSES), "192.0.2.2");

    api.withdraw(&gateways[1]);
    assert_eq!(api.annotation(LIVE_GATEWAYS), "0");
    assert_eq!(api.service["spec"]["ports"][0]["targetPort"], 80);
    assert!(api.slices.is_empty());
}

#[test]
fn successor_keeps_the_entry_while_its_proxy_starts() {
    let (mut api, _) = cluster([config(1)]);
    let mut successor = [Gateway { is_serving: false, ..start(&config(1)) }];
    assert_eq!(api.run(&mut successor, 10), 0);

    api.run(&mut successor, 10);
    assert!(api.slices.is_empty(), "it has never served");
}

#[test]
fn overlapping_processes_do_not_answer_each_others_writes() {
    let (mut api, mut both) = cluster([config(1), Config { http_port: 8080, ..config(1) }]);
    api.run(&mut both, 1);
    assert_eq!(api.run(&mut both, 4), 0);
}

#[test]
fn gateway_without_its_proxy_or_its_port_is_not_listed() {
    let (mut api, mut gateways) = cluster([1, 2, 3].map(config));
    gateways[0].is_serving = false;
    gateways[1].ports.unbound_tcp.insert(80);

    api.run(&mut gateways, 1);
    assert_eq!(api.annotation(ADDRESSES), "192.0.2.3");
    assert_eq!(api.endpoints(), ["192.0.2.3:80"]);
}

#[test]
fn gateway_without_pod_routes_is_listed_only_while_no_other_has_them() {
    let without_routes = |number| {
        let gateway = start(&config(number));
        Gateway { instance: gateway.instance.with_pod_routes(false), ..gateway }
    };
    let mut api = Api::default();
    let mut gateways = [without_routes(1), without_routes(2), start(&config(3))];

    api.run(&mut gateways[..2], 2);
    assert_eq!(api.annotation(ADDRESSES), "192.0.2.1,192.0.2.2");

    api.run(&mut gateways, 2);
    assert_eq!(api.annotation(ADDRESSES), "192.0.2.3");
    assert_eq!(api.endpoints(), ["192.0.2.3:80"]);
    assert_eq!(api.run(&mut gateways, 60), 3 * 12, "only renewals");

    api.withdraw(&gateways[2]);
    api.run(&mut gateways[..2], 1);
    assert_eq!(api.endpoints(), ["192.0.2.1:80", "192.0.2.2:80"]);

    gateways[1] = start(&config(2));
    api.run(&mut gateways[..2], 2);
    assert_eq!(api.endpoints(), ["192.0.2.2:80"]);
}

/// A gateway without routes to Pods on the host `number`, under the name of the first node.
fn namesake(number: u8) -> Gateway {
    let identity = Identity { node_name: Some("node-1".into()), ..config(number).identity };
    let gateway = start(&Config { identity, ..config(number) });
    Gateway { instance: gateway.instance.with_pod_routes(false), ..gateway }
}

#[test]
fn second_server_with_a_nodes_name_neither_replaces_nor_removes_its_gateway() {
    let (mut api, [first]) = cluster([config(1)]);
    let mut gateways = [first, namesake(2)];

    assert_eq!(api.run(&mut gateways, 60), 0);
    assert_eq!(api.endpoints(), ["192.0.2.1:80"]);

    api.withdraw(&gateways[1]);
    assert_eq!(api.endpoints(), ["192.0.2.1:80"]);
}

#[test]
fn second_server_with_a_nodes_name_does_not_keep_its_dead_gateway_registered() {
    let (mut api, [_, other]) = cluster([config(1), config(3)]);
    api.run(&mut [other, namesake(2)], 40);
    assert_eq!(api.endpoints(), ["192.0.2.3:80"]);
}

#[test]
fn node_with_a_new_address_replaces_its_entry_once_it_has_routes() {
    let (mut api, _) = cluster([config(1)]);
    let mut moved = [namesake(2)];
    api.run(&mut moved, 10);

    moved[0].instance = moved[0].instance.clone().with_pod_routes(true);
    api.run(&mut moved, 1);
    assert_eq!(api.endpoints(), ["192.0.2.2:80"]);
}

#[test]
fn default_and_blocking_routes_are_no_pod_routes() {
    let pods = "10.42.0.0/16".parse().unwrap();
    for (destination, is_reachable, expected) in [
        ("10.42.1.0/24", true, true),
        ("10.42.0.0/24", false, true),
        ("10.42.0.0/16", true, true),
        ("10.42.0.0/16", false, false),
        ("0.0.0.0/0", true, false),
        ("10.43.0.0/24", true, false),
    ] {
        let found = is_pod_route(pods, destination.parse().unwrap(), is_reachable);
        assert_eq!(found, expected, "{destination}");
    }
}

#[test]
fn port_80_leads_to_each_host_port_and_all_are_reserved() {
    let (api, _) = cluster([Config { http_port: 8080, ..config(1) }, config(2)]);
    assert_eq!(api.endpoints(), ["192.0.2.1:8080", "192.0.2.2:80"]);

    let targets = items(&api.service, "/spec/ports").map(|port| port["targetPort"].to_string());
    assert_eq!(Vec::from_iter(targets), ["80", "8080"]);
}

#[test]
fn flag_precedes_pool_address_which_precedes_virtual_ip() {
    let with = |address_source, last: u8| {
        let identity = Identity { address_source, ..config(2).identity };
        Config { identity, addresses: vec![[192, 0, 2, last].into()], ..config(2) }
    };
    let (mut api, mut gateways) = cluster([config(1), with(AddressSource::VirtualIp, 100)]);
    assert_eq!(api.annotation(ADDRESSES), "192.0.2.100");

    let of_pool = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.240", "ipMode": "VIP"}]}});
    api.service["status"] = of_pool.clone();
    api.run(&mut gateways, 1);
    assert_eq!(api.annotation(ADDRESSES), "192.0.2.240");

    gateways[1] = start(&with(AddressSource::Flag, 7));
    api.run(&mut gateways, 1);
    assert_eq!(api.annotation(ADDRESSES), "192.0.2.7");
    assert_eq!(api.service["status"], of_pool);
}

#[test]
fn annotated_service_outlives_the_last_ingress_without_its_ports() {
    let (mut api, _) = cluster([config(1)]);
    api.service["metadata"]["annotations"]["metallb.io/loadBalancerIPs"] = "192.0.2.240".into();

    api.send(service_request(&api.service, &api.external, &Registry::new(), Writer::Registered));
    let ports = items(&api.service, "/spec/ports").map(|port| text(port, "/name"));
    assert_eq!(Vec::from_iter(ports), ["udp-9"]);
}

#[test]
fn another_balancer_is_asked_only_on_request_and_without_an_earlier_release() {
    let mut disabled = config(1);
    disabled.identity.is_balancer_disabled = true;
    let (mut api, mut gateways) = cluster([disabled]);
    assert!(api.external.is_null());

    api.service["metadata"]["annotations"]["metallb.io/address-pool"] = "lan".into();
    api.run(&mut gateways, 1);
    assert_eq!(api.external["spec"]["ports"], api.service["spec"]["ports"]);
    assert_eq!(api.slices.len(), 2);
    assert_eq!(api.run(&mut gateways, 60), 0);

    let own = decode(&api.lease).unwrap();
    let method = |live: &Value, other: Value| {
        let mut registry = own.clone();
        registry.insert("other".into(), serde_json::from_str(&other.to_string()).unwrap());
        external_request(live, &api.service, &registry).map(|request| request.method)
    };
    assert_eq!(method(&Value::Null, json!({"isBalancerDisabled": false})), Some(Method::Patch));
    assert_eq!(method(&Value::Null, json!({})), None);
    assert_eq!(method(&api.external, json!({})), Some(Method::Delete));
    assert_eq!(method(&json!({"metadata": {"name": "gateway-external"}}), json!({})), None);
    assert!(external_request(&api.external, &api.service, &Registry::new()).is_none());

    let built_in = decode(&cluster([config(1)]).0.lease).unwrap();
    assert!(external_request(&Value::Null, &api.service, &built_in).is_none());
}

#[test]
fn label_of_an_earlier_release_stays_and_does_not_hide_the_service() {
    let (mut api, mut gateways) = cluster([config(1)]);
    let labels = json!({"service.kubernetes.io/service-proxy-name": "gateway"});
    api.service["metadata"]["labels"] = labels.clone();
    api.service["metadata"]["annotations"] = json!({});

    api.run(&mut gateways, 1);
    assert_eq!(api.service["metadata"]["labels"], labels);

    let mut services = Services::default();
    services.apply(Services::SERVICES, &Change::Put(api.service.to_string().into(), 1)).unwrap();
    assert!(!services.iter().next().unwrap().1.unproxied);
}

/// Applies an object, and returns the statuses to write.
fn statuses(model: &mut Model<String>, kind: Kind, object: &Value) -> Vec<String> {
    model.apply(kind, &Change::Put(object.to_string().into(), 1)).unwrap();
    model.router();

    let requests = model.statuses().into_iter().filter_map(|it| it.request(&json!({}), "now"));
    requests.map(|request| request.body.unwrap().to_string()).collect()
}

fn model_with_ingress() -> Model<String> {
    let mut model = Model::new(config(1), key_pair, has_certificate);
    let class = json!({"metadata": {"name": "knarr"},
        "spec": {"controller": "knarr.io/gateway", "controllerName": "knarr.io/gateway"}});
    let ingress = json!({"metadata": {"name": "web", "namespace": "a"},
        "spec": {"ingressClassName": "knarr",
            "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}});

    statuses(&mut model, Kind::IngressClass, &class);
    statuses(&mut model, Kind::GatewayClass, &class);
    statuses(&mut model, Kind::Ingress, &ingress);
    model
}

#[test]
fn statuses_follow_the_service_and_ignore_writes_of_an_earlier_release() {
    let mut model = model_with_ingress();
    let mut gateway = json!({"metadata": {"name": "web", "namespace": "a"},
        "spec": {"gatewayClassName": "knarr",
            "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}]}});
    statuses(&mut model, Kind::Gateway, &gateway);

    let (mut api, _) = cluster([1, 2].map(config));
    let written = statuses(&mut model, Kind::Service, &api.service);
    assert_eq!(written.iter().filter(|it| it.contains("192.0.2.2")).count(), 2, "{written:?}");

    gateway["status"] = json!({"addresses": [{"type": "IPAddress", "value": "192.0.2.3"}]});
    api.service["metadata"]["annotations"] = json!({});
    assert!(statuses(&mut model, Kind::Gateway, &gateway).is_empty());
    assert!(statuses(&mut model, Kind::Service, &api.service).is_empty());
}

#[test]
fn pool_service_leaves_port_443_to_the_gateway_which_retries_it() {
    let mut model = model_with_ingress();
    let https = model.router().optional_port().unwrap();

    for (address, is_wanted) in [("192.0.2.1", false), ("192.0.2.240", true)] {
        let service = json!({"metadata": {"name": "other", "namespace": "b"},
            "spec": {"type": "LoadBalancer", "ports": [{"port": 443}]},
            "status": {"loadBalancer": {"ingress": [{"ip": address}]}}});
        statuses(&mut model, Kind::Service, &service);
        assert_eq!(model.router().ports().contains(&https), is_wanted, "{address}");
    }
    assert_eq!(model.router().optional_port(), None);
}

#[test]
fn internal_traffic_policy_outlives_the_last_ingress() {
    let (mut api, _) = cluster([config(1)]);
    api.service["spec"]["internalTrafficPolicy"] = "Local".into();

    let request =
        service_request(&api.service, &api.external, &Registry::new(), Writer::Registered).unwrap();
    assert_eq!(request.method, Method::Patch);
    assert!(request.body.unwrap()["spec"]["internalTrafficPolicy"].is_null());
}
