//! Services, their endpoints, Ingresses and the objects of address allocation.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::json::{elements, items, text};
use knarr_json_core::Value;

use crate::fields::{column, host_port, is_set, name, namespace, or, plain, string};
use crate::page::{CONDITIONS, NAME, NAMESPACE, Page, Table};
use crate::request::Collection;
use crate::{Outcome, Request};

/// How many endpoints of a port are listed.
const MAX_ENDPOINTS: usize = 3;

const ENDPOINT_PORTS: Table = Table {
    head: &["  Ports:", "    Name\tPort\tProtocol", "    ----\t----\t--------"],
    row: "    {name|<unset>}\t{port|0}\t{protocol}",
};

fn slices_of(namespace: &str, service: &str) -> Request {
    let selector = format!("kubernetes.io/service-name={service}");
    Collection::new("discovery.k8s.io/v1", "endpointslices", namespace).with_labels(&selector)
}

/// The first ready endpoints of a named port, and how many more there are.
fn endpoint_summary(slices: &Value, port_name: &str) -> String {
    if !is_set(slices) {
        return "<none>".to_owned();
    }

    let mut ready = Vec::new();
    let mut has_more = false;
    for slice in elements(slices) {
        let named = items(slice, "/ports").filter(|port| string(&port["name"]) == port_name);
        let mut ports: Vec<Option<String>> = named.map(|port| Some(plain(&port["port"]))).collect();
        if !is_set(&slice["ports"]) {
            ports.push(None);
        }

        for port in &ports {
            for endpoint in items(slice, "/endpoints") {
                // Upstream counts an unready endpoint here, and can print `+ 0 more...`.
                has_more |= ready.len() >= MAX_ENDPOINTS;
                let address = string(&endpoint["addresses"][0]);
                if endpoint["conditions"]["ready"] != false {
                    ready.push(match port {
                        Some(port) => host_port(address, port),
                        None => address.to_owned(),
                    });
                }
            }
        }
    }

    if !has_more {
        return ready.join(",");
    }
    format!("{} + {} more...", ready[..MAX_ENDPOINTS].join(","), ready.len() - MAX_ENDPOINTS)
}

pub(crate) fn service(page: &mut Page<'_>, service: &Value) -> Outcome {
    let spec = &service["spec"];
    let slices = page.list_or_empty(slices_of(namespace(service), name(service)));

    page.header(service, &[NAME, NAMESPACE]);
    page.lines(
        spec,
        &[
            "Selector:\t{selector:labels}",
            "Type:\t{type}",
            "?IP Family Policy:\t{ipFamilyPolicy}",
            "IP Families:\t{ipFamilies:comma|<none>}",
            "IP:\t{clusterIP}",
            "IPs:\t{clusterIPs:comma|<none>}",
            "?External IPs:\t{externalIPs:comma}",
            "?Desired LoadBalancer IP:\t{loadBalancerIP}",
            "?External Name:\t{externalName}",
        ],
    );

    write_load_balancer_ingress(page, service);

    for port in elements(&spec["ports"]) {
        page.lines(
            port,
            &[
                "Port:\t{name|<unset>}\t{port|0}/{protocol}",
                "TargetPort:\t{targetPort|0}/{protocol}",
                "?AppProtocol:\t{appProtocol}",
            ],
        );
        if is_set(&port["nodePort"]) {
            page.lines(port, &["NodePort:\t{name|<unset>}\t{nodePort}/{protocol}"]);
        }
        page.line(format!("Endpoints:\t{}", endpoint_summary(slices, string(&port["name"]))));
    }

    page.lines(
        spec,
        &[
            "Session Affinity:\t{sessionAffinity}",
            "?External Traffic Policy:\t{externalTrafficPolicy}",
            "?Internal Traffic Policy:\t{internalTrafficPolicy}",
            "?HealthCheck NodePort:\t{healthCheckNodePort}",
            "?LoadBalancer Source Ranges:\t{loadBalancerSourceRanges:comma}",
            "?Traffic Distribution:\t{trafficDistribution}",
        ],
    );
    Ok(())
}

fn write_load_balancer_ingress(page: &mut Page<'_>, service: &Value) {
    let points = items(service, "/status/loadBalancer/ingress").map(|point| {
        match (is_set(&point["ip"]), is_set(&point["ipMode"])) {
            (true, true) => page.fill(point, "{ip} ({ipMode})"),
            _ => ingress_point(point).to_owned(),
        }
    });
    let points: Vec<String> = points.collect();
    if !points.is_empty() {
        page.line(format!("LoadBalancer Ingress:\t{}", points.join(", ")));
    }
}

fn ingress_point(point: &Value) -> &str {
    or(text(point, "/ip"), text(point, "/hostname"))
}

pub(crate) fn endpoints(page: &mut Page<'_>, endpoints: &Value) -> Outcome {
    page.header(endpoints, &[NAME, NAMESPACE]);
    page.line("Subsets:");

    for subset in items(endpoints, "/subsets") {
        for (title, field) in
            [("Addresses", "addresses"), ("NotReadyAddresses", "notReadyAddresses")]
        {
            let addresses = column(&subset[field], "ip").join(",");
            page.line(format!("  {title}:\t{}", or(&addresses, "<none>")));
        }
        page.table(&subset["ports"], &ENDPOINT_PORTS);
        page.line("");
    }
    Ok(())
}

pub(crate) fn endpoint_slice(page: &mut Page<'_>, slice: &Value) -> Outcome {
    page.header(slice, &[NAME, NAMESPACE]);
    page.lines(slice, &["AddressType:\t{addressType}"]);

    let head = "Ports:\n  Name\tPort\tProtocol\n  ----\t----\t--------";
    page.line(if is_set(&slice["ports"]) { head } else { "Ports: <unset>" });
    for port in items(slice, "/ports") {
        let rest = page.fill(port, "{port|<unset>}\t{protocol}");
        page.line(format!("  {}\t{rest}", or(text(port, "/name"), "<unset>")));
    }

    page.line(if is_set(&slice["endpoints"]) { "Endpoints:" } else { "Endpoints: <none>" });
    page.each(
        &slice["endpoints"],
        &[
            "  - Addresses:\t{addresses:commas|<none>}",
            "    Conditions:",
            "      Ready:\t{conditions.ready|<unset>}",
            "    Hostname:\t{hostname|<unset>}",
            "?    TargetRef:\t{targetRef.kind}/{targetRef.name@}",
            "    NodeName:\t{nodeName@Node|<unset>}",
            "    Zone:\t{zone|<unset>}",
        ],
    );
    Ok(())
}

pub(crate) fn ingress(page: &mut Page<'_>, ingress: &Value) -> Outcome {
    let spec = &ingress["spec"];
    let metadata = &ingress["metadata"];
    page.lines(ingress, &[NAME]);
    page.labels("Labels", &metadata["labels"]);
    page.lines(ingress, &[NAMESPACE]);

    let addresses = items(ingress, "/status/loadBalancer/ingress").map(ingress_point);
    let addresses: BTreeSet<&str> = addresses.filter(|point| !point.is_empty()).collect();
    page.line(format!("Address:\t{}", Vec::from_iter(addresses).join(",")));
    page.lines(spec, &["Ingress Class:\t{ingressClassName@networking.k8s.io/IngressClass|<none>}"]);

    let default = match &spec["defaultBackend"] {
        Value::Null => "<default>".to_owned(),
        default => backend(page, namespace(ingress), default),
    };
    page.line(format!("Default backend:\t{default}"));

    if is_set(&spec["tls"]) {
        page.line("TLS:");
    }
    for tls in items(spec, "/tls") {
        let secret = "  {secretName@Secret} terminates {hosts:comma}";
        let sni = "  SNI routes {hosts:comma}";
        page.lines(tls, &[if is_set(&tls["secretName"]) { secret } else { sni }]);
    }

    write_ingress_rules(page, ingress, &default);

    page.annotations("Annotations", &metadata["annotations"]);
    Ok(())
}

fn write_ingress_rules(page: &mut Page<'_>, ingress: &Value, default: &str) {
    let spec = &ingress["spec"];
    page.line("Rules:\n  Host\tPath\tBackends\n  ----\t----\t--------");
    let rules: Vec<&Value> =
        items(spec, "/rules").filter(|rule| rule["http"].is_object()).collect();
    if rules.is_empty() {
        page.line(format!("  *\t*\t{default}"));
    }

    for rule in rules {
        page.lines(rule, &["  {host|*}\t"]);
        for path in items(rule, "/http/paths") {
            let target = backend(page, namespace(ingress), &path["backend"]);
            page.line(format!("    \t{} \t{target}", text(path, "/path")));
        }
    }
}

fn backend(page: &mut Page<'_>, namespace: &str, backend: &Value) -> String {
    if backend["service"].is_null() {
        let resource = &backend["resource"];
        let template = "APIGroup: {apiGroup|<none>}, Kind: {kind}, Name: {name@}";
        return if resource.is_null() { String::new() } else { page.fill(resource, template) };
    }

    let name = text(backend, "/service/name");
    let backend_port = &backend["service"]["port"];
    let (field, wanted) = match &backend_port["number"] {
        Value::Null => ("name", &backend_port["name"]),
        number => ("port", number),
    };

    let slices = page.list(slices_of(namespace, name));
    let service = page.get(Collection::new("v1", "services", namespace).named(name));
    let endpoints = match (slices, service) {
        (Err(error), _) | (_, Err(error)) => format!("<error: {error}>"),
        (Ok(slices), Ok(service)) => {
            let service_port =
                items(service, "/spec/ports").rfind(|service_port| service_port[field] == *wanted);
            endpoint_summary(slices, service_port.map_or("", |port| string(&port["name"])))
        }
    };

    page.mention("Service", name);
    format!("{name}:{} ({endpoints})", plain(wanted))
}

pub(crate) fn ingress_class(page: &mut Page<'_>, class: &Value) -> Outcome {
    page.header(class, &[NAME]);
    page.lines(class, &["Controller:\t{spec.controller}"]);
    page.reference("Parameters:", &class["spec"]["parameters"]);
    Ok(())
}

pub(crate) fn service_cidr(page: &mut Page<'_>, cidr: &Value) -> Outcome {
    let conditions = &cidr["status"]["conditions"];
    page.header(cidr, &[NAME]);
    page.lines(cidr, &["CIDRs:\t{spec.cidrs:commas}"]);
    if is_set(conditions) {
        page.line("Status:");
    }
    page.table(conditions, &CONDITIONS);
    Ok(())
}

pub(crate) fn ip_address(page: &mut Page<'_>, address: &Value) -> Outcome {
    page.header(address, &[NAME]);
    page.section(
        &address["spec"]["parentRef"],
        &[
            "Parent Reference:",
            "  Group:\t{group}",
            "  Resource:\t{resource}",
            "  Namespace:\t{namespace}",
            "  Name:\t{name}",
        ],
    );
    Ok(())
}
