//! Translates the settings of Traefik and ingress-nginx to flags of the gateway, and reports those
//! that protect Ingresses and have no equivalent.

use alloc::borrow::ToOwned;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_api_core::json::{items, text};
use knarr_json_core::Value;

use crate::objects::{Objects, Report, annotation, describe, group};

const TRAEFIK_VALUES: &str = "/registry/helm.cattle.io/helmchartconfigs/kube-system/traefik";
const TRAEFIK_SERVICE: &str = "/registry/services/specs/kube-system/traefik";
const CERTIFICATE: &str = "default-ssl-certificate";
const TRUSTED_PROXIES: &str = "trusted-proxies";
const PROXY_PROTOCOL: &str = "gateway-proxy-protocol";
const ROUTER: &str = "traefik.ingress.kubernetes.io/router";

/// An Ingress controller, with those of its classes that the gateway takes over.
struct Replaced<'a> {
    objects: &'a Objects,
    /// The value of its label `app.kubernetes.io/name`.
    name: &'static str,
    /// The names of its Service's ports for HTTP and HTTPS.
    ports: [&'static str; 2],
    classes: Vec<&'a str>,
}

/// Reads the controllers' objects. `classes` are those that the gateway takes over.
pub(crate) fn translate(objects: &Objects, classes: &[String], report: &mut Report) {
    let replaced = |name: &'static str, default_class: &str, ports| {
        let is_served = |class: &&str| {
            let object = objects.get(&format!("/registry/ingressclasses/{class}"));
            *class == default_class
                || object.is_some_and(|it| text(it, "/spec/controller").contains(name))
        };
        let classes = classes.iter().map(String::as_str).filter(is_served).collect();
        Replaced { objects, name, ports, classes }
    };

    let replaced_traefik = replaced("traefik", "traefik", ["web", "websecure"]);
    if !replaced_traefik.classes.is_empty() {
        translate_traefik(&replaced_traefik, report);
        replaced_traefik.report_services(report);
    }

    let replaced_nginx = replaced("ingress-nginx", "nginx", ["http", "https"]);
    if !replaced_nginx.classes.is_empty() {
        replaced_nginx.report_services(report);
    }

    for controller in controllers(objects, "ingress-nginx") {
        let name = describe(controller);
        let settings = nginx_flags(objects, controller);

        let note = if replaced_nginx.classes.is_empty() {
            let flags: String =
                settings.iter().map(|(flag, value)| format!(" --{flag}={value}")).collect();
            format!(
                "{name}: ingress-nginx keeps serving its class; to replace it, import with \
                         `--ingress-classes nginx`, which sets --ingress-classes=nginx{flags}"
            )
        } else {
            for (flag, value) in &settings {
                add_flag_values(report, flag, value);
            }
            format!("{name}: uninstall ingress-nginx, which competes for ports 80 and 443")
        };
        report.notes.insert(note);
    }
}

/// Adds a value of a flag. Bare addresses become CIDRs.
fn add_flag_values(report: &mut Report, flag: &'static str, value: &str) {
    let values = report.settings.entry(flag).or_default();
    for value in value.split(',').map(str::trim).filter(|value| !value.is_empty()) {
        let value = if value.contains('/') {
            value.to_owned()
        } else {
            let prefix_length = if value.contains(':') { 128 } else { 32 };
            format!("{value}/{prefix_length}")
        };

        if flag == CERTIFICATE
            && let Some(first) = values.first()
            && *first != value
        {
            report.unsupported.insert(format!(
                "the default certificate {value}: the gateway has only one, which is {first}"
            ));
        } else if !values.contains(&value) {
            values.push(value);
        }
    }
}

fn controllers<'a>(objects: &'a Objects, name: &'a str) -> impl Iterator<Item = &'a Value> {
    objects.values().filter(move |it| {
        ["Deployment", "DaemonSet"].contains(&text(it, "/kind"))
            && it["metadata"]["labels"]["app.kubernetes.io/name"] == name
            && it["metadata"]["labels"]["app.kubernetes.io/component"] != "default-backend"
    })
}

fn arguments(workload: &Value) -> impl Iterator<Item = &str> {
    let containers = items(workload, "/spec/template/spec/containers");
    containers.flat_map(|it| items(it, "/args")).filter_map(Value::as_str)
}

/// The gateway's flags for an ingress-nginx.
fn nginx_flags(objects: &Objects, controller: &Value) -> Vec<(&'static str, String)> {
    let argument = |name: &str| {
        let value = arguments(controller).find_map(|argument| argument.strip_prefix(name))?;
        Some(value.replace("$(POD_NAMESPACE)", text(controller, "/metadata/namespace")))
    };
    let map = argument("--configmap=").map(|name| format!("/registry/configmaps/{name}"));
    let data = map.and_then(|key| objects.get(&key)).map_or(&Value::Null, |map| &map["data"]);

    let mut flags = Vec::new();
    if let Some(name) = argument("--default-ssl-certificate=") {
        flags.push((CERTIFICATE, name));
    }

    // Without this key it trusts every client, which the gateway is not made to do.
    let Some(proxies) = data["proxy-real-ip-cidr"].as_str() else { return flags };
    if data["use-forwarded-headers"] == "true" {
        flags.push((TRUSTED_PROXIES, proxies.to_owned()));
    }
    if data["use-proxy-protocol"] == "true" {
        flags.push((PROXY_PROTOCOL, proxies.to_owned()));
    }
    flags
}

/// Traefik's static configuration as arguments: those of its Pods, and those that the values of its
/// HelmChartConfig stand for.
fn traefik_arguments(objects: &Objects, values: &Value) -> BTreeSet<String> {
    let from_values = items(values, "/additionalArguments")
        .chain(items(values, "/globalArguments"))
        .filter_map(Value::as_str);
    let from_pods = controllers(objects, "traefik").flat_map(arguments);

    let mut merged = from_values.chain(from_pods).map(str::to_owned).collect();
    flatten("--entrypoints".to_owned(), &values["ports"], &mut merged);
    merged
}

/// Converts nested chart values to arguments of the form `key.field=text`.
fn flatten(key: String, value: &Value, out: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                flatten(format!("{key}.{name}"), field, out);
            }
        }
        Value::Array(list) => list.iter().for_each(|item| flatten(key.clone(), item, out)),
        Value::String(text) => drop(out.insert(format!("{key}={text}"))),
        Value::Bool(true) => drop(out.insert(key)),
        _ => {}
    }
}

fn translate_traefik(traefik: &Replaced<'_>, report: &mut Report) {
    let objects = traefik.objects;
    let values = objects.get(TRAEFIK_VALUES).map_or("", |it| text(it, "/spec/valuesContent"));
    let values = knarr_yaml_core::to_json(values.as_bytes()).unwrap_or_default();

    let is_default_store = |it: &&Value| {
        it["kind"] == "TLSStore"
            && group(it).starts_with("traefik.")
            && it["metadata"]["name"] == "default"
    };
    let stores = objects.values().filter(is_default_store);
    let stores = stores.map(|it| (text(it, "/metadata/namespace"), &it["spec"]));
    for (namespace, store) in stores.chain([("kube-system", &values["tlsStore"]["default"])]) {
        if let Some(secret) = store["defaultCertificate"]["secretName"].as_str() {
            add_flag_values(report, CERTIFICATE, &format!("{namespace}/{secret}"));
        }
    }

    for argument in traefik_arguments(objects, &values) {
        let (key, value) = argument.split_once('=').unwrap_or((&argument, "true"));
        // The chart's values lack the level `http`.
        let key = key.trim_start_matches('-').to_lowercase().replace(".http.", ".");
        translate_traefik_option(traefik, &key.split('.').collect::<Vec<_>>(), value, report);
    }

    if report.had_traefik
        && let Some(service) = objects.get(TRAEFIK_SERVICE)
    {
        report_traefik_service(objects, service, report);
    }
}

fn translate_traefik_option(
    traefik: &Replaced<'_>,
    key: &[&str],
    value: &str,
    report: &mut Report,
) {
    let mut report_lost = |entry_point, what: &str| traefik.unprotect(entry_point, what, report);

    match key {
        ["entrypoints", name, "middlewares"] => value.split(',').for_each(|middleware| {
            let what = format!("the middleware {middleware} of the entry point {name}");
            report_lost(Some(name), &format!("{what}; add it to {ROUTER}.middlewares"));
        }),
        ["entrypoints", name, "tls", "options"] => {
            report_lost(Some(name), &format!("the TLS options {value} of the entry point {name}"));
        }
        ["entrypoints", _, "redirections", "entrypoint", "to"]
        | ["entrypoints", _, "redirectto", ..] => {
            let remedy = "annotate it with nginx.ingress.kubernetes.io/force-ssl-redirect";
            report_lost(None, &format!("the redirect from HTTP to HTTPS; {remedy}"));
        }
        [
            "entrypoints",
            "web" | "websecure",
            header @ ("forwardedheaders" | "proxyprotocol"),
            option,
        ] => {
            let flag = if *header == "proxyprotocol" { PROXY_PROTOCOL } else { TRUSTED_PROXIES };
            translate_proxy_option(flag, option, value, report);
        }
        ["certificatesresolvers", name, ..] => report.unsupported.extend([format!(
            "Traefik's certificate resolver {name}, and its certificates: use `acme-email` or \
             cert-manager"
        )]),
        _ => {}
    }
}

/// An option below an entry point's `forwardedHeaders` or `proxyProtocol`.
fn translate_proxy_option(flag: &'static str, option: &str, value: &str, report: &mut Report) {
    match (option, value) {
        ("trustedips", _) if flag == PROXY_PROTOCOL => report.unsupported.extend([format!(
            "the optional PROXY protocol header from {value}: the gateway requires it on all \
             ports, so list only your load balancers in `{flag}`"
        )]),
        ("trustedips", _) => add_flag_values(report, flag, value),
        ("insecure", "true") => report.unsupported.extend([format!(
            "Traefik takes every client for a proxy: list your proxies in `{flag}`"
        )]),
        _ => {}
    }
}

impl Replaced<'_> {
    /// Reports that its Ingresses lose a protection: all, or those on one entry point.
    fn unprotect(&self, entry_point: Option<&&str>, what: &str, report: &mut Report) {
        let is_affected = |it: &&Value| {
            let classes =
                [annotation(it, "kubernetes.io/ingress.class"), text(it, "/spec/ingressClassName")];
            let listed = annotation(it, &format!("{ROUTER}.entrypoints"));
            let is_listed =
                |name: &&str| listed.split(',').any(|it| it.trim().eq_ignore_ascii_case(name));
            it["kind"] == "Ingress"
                && classes.iter().all(|class| class.is_empty() || self.classes.contains(class))
                && (listed.is_empty() || entry_point.is_none_or(is_listed))
        };
        let affected = self.objects.values().filter(is_affected);
        report.unprotected.extend(affected.map(|it| format!("{}: {what}", describe(it))));
    }

    /// Whether its Pods listen on their node, and so need no Service to be reached.
    fn is_on_host(&self) -> bool {
        controllers(self.objects, self.name).map(|it| &it["spec"]["template"]["spec"]).any(|pod| {
            let mut ports = items(pod, "/containers").flat_map(|it| items(it, "/ports"));
            pod["hostNetwork"] == true || ports.any(|port| port["hostPort"].is_number())
        })
    }

    /// Reports where its Services expose less than the gateway, which answers every client on
    /// ports 80 and 443.
    fn report_services(&self, report: &mut Report) {
        let port_named = |service: &Value, name: &str| {
            items(service, "/spec/ports").find(|port_named| port_named["name"] == name)?["port"]
                .as_u64()
        };
        let is_controller_service = |it: &&Value| {
            it["kind"] == "Service"
                && it["metadata"]["labels"]["app.kubernetes.io/name"] == self.name
                && self.ports.iter().any(|name| port_named(it, name).is_some())
        };

        for service in self.objects.values().filter(is_controller_service) {
            let mut report_lost = |what: &str, remedy: &str| {
                let remedy = format!("annotate it with nginx.ingress.kubernetes.io/{remedy}");
                self.unprotect(None, &format!("{what} of {}; {remedy}", describe(service)), report);
            };

            let ranges = items(service, "/spec/loadBalancerSourceRanges").map(|it| text(it, ""));
            let ranges = Vec::from_iter(ranges).join(",");
            if !ranges.is_empty() {
                report_lost(&format!("the source ranges {ranges}"), "allowlist-source-range");
            }

            let is_internal = service["spec"]["type"] == "ClusterIP"
                && items(service, "/spec/externalIPs").next().is_none();
            if is_internal && !self.is_on_host() {
                report_lost(
                    "access only from the cluster, by the type ClusterIP",
                    "allowlist-source-range",
                );
            }

            let [http_port, https_port] = self.ports.map(|name| port_named(service, name));
            if http_port.is_none() {
                report_lost("access only by HTTPS, by the ports", "force-ssl-redirect");
            }

            for (port, flag) in
                [(http_port, "gateway-http-port"), (https_port, "gateway-https-port")]
            {
                if let Some(port) = port.filter(|port| ![80, 443].contains(port)) {
                    let message = format!("{}: port {port}; set `{flag}`", describe(service));
                    report.unsupported.insert(message);
                }
            }
        }
    }
}

/// Reports the name and addresses that are lost with the Service of k3s's Traefik.
fn report_traefik_service(objects: &Objects, service: &Value, report: &mut Report) {
    report.unsupported.extend([
        "the name traefik.kube-system.svc: point tunnels and proxies to gateway.kube-system.svc"
            .to_owned(),
    ]);

    let nodes = objects.values().filter(|it| it["kind"] == "Node");
    let node_addresses: Vec<_> = nodes.flat_map(|it| items(it, "/status/addresses")).collect();
    let published = items(service, "/status/loadBalancer/ingress").map(|it| &it["ip"]);
    for address in published.chain(items(service, "/spec/externalIPs")).filter_map(Value::as_str) {
        if !node_addresses.iter().any(|entry| entry["address"] == address) {
            report.unsupported.extend([format!(
                "the address {address} of Traefik's Service: Ingresses answer on the servers' \
                 addresses; route it to a server, or change your DNS records"
            )]);
        }
    }
}
