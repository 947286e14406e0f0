//! Finds the objects and defaults of Traefik and ingress-nginx that the gateway does not honour.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_ingress_annotations_core::{CONFIG_MAP_NAMESPACES, Review, class, unhonoured_settings};
use knarr_json_core::Value;

use super::{Effect, PredictionSettings, Problem, group, is, items, text};
use crate::facts::GROUP;
use crate::host::hostname;
use crate::model::Model;

const SCHEME: &str = "traefik.ingress.kubernetes.io/service.serversscheme";

/// The problems of the objects that only the replaced controllers read.
pub(super) fn problems<C>(objects: &[&Value], settings: &PredictionSettings<C>) -> Vec<Problem> {
    let replaces = |controller: &str, default_class: &str| {
        let classes = objects.iter().filter(|it| is(it, "networking.k8s.io", "IngressClass"));
        let matching = classes.filter(|it| text(it, "/spec/controller").contains(controller));
        matching
            .map(|it| text(it, "/metadata/name"))
            .chain([default_class])
            .any(|it| settings.serves(it))
    };
    let replaced = (replaces("traefik", "traefik"), replaces("ingress-nginx", "nginx"));
    objects.iter().flat_map(|object| of_object(object, settings, replaced)).collect()
}

fn of_object<C>(
    object: &Value,
    settings: &PredictionSettings<C>,
    (replaces_traefik, replaces_nginx): (bool, bool),
) -> Vec<Problem> {
    let mut problems = Vec::new();
    if replaces_traefik && let Some((effect, message)) = traefik(object) {
        problems.push(Problem::new(object, effect, message));
    }
    if !is(object, "", "ConfigMap") {
        return problems;
    }

    let is_read = CONFIG_MAP_NAMESPACES.contains(&text(object, "/metadata/namespace"));
    let has_proxies = !settings.config.trusted_proxies.is_empty();
    for setting in unhonoured_settings(object) {
        let is_remedied = has_proxies && setting.needs_trusted_proxies();
        if is_remedied {
            continue;
        }

        let message = setting.message();
        let (effect, message) = if !replaces_nginx {
            (Effect::Warning, format!("with --ingress-classes nginx, {message}"))
        } else if setting.limits_hsts() {
            (Effect::Warning, message)
        } else if is_read && let Some(cause) = setting.refusal(|_| None) {
            (Effect::NotServed, format!("an Ingress of its class is refused if {cause}"))
        } else {
            (Effect::LosesProtection, message)
        };
        problems.push(Problem::new(object, effect, message));
    }
    problems
}

fn traefik(object: &Value) -> Option<(Effect, String)> {
    let group = group(text(object, "/apiVersion"));
    let spec = &object["spec"];
    let (effect, message) = match (group, text(object, "/kind")) {
        (GROUP, "Gateway") if spec["gatewayClassName"] == "traefik" => {
            (Effect::NotServed, "its class is Traefik's; set spec.gatewayClassName to knarr")
        }
        _ if !["traefik.io", "traefik.containo.us"].contains(&group) => return None,
        (_, "IngressRoute") => {
            (Effect::NotServed, "only Traefik serves it; rewrite it as an Ingress or an HTTPRoute")
        }
        (_, "IngressRouteTCP" | "IngressRouteUDP") => (
            Effect::NotServed,
            "only Traefik serves it; rewrite it as a TLSRoute, a TCPRoute or a UDPRoute",
        ),
        (_, "TLSOption")
            if object["metadata"]["name"] == "default" && spec["clientAuth"].is_object() =>
        {
            let remedy = "client certificates will not be required; add the annotation \
                          nginx.ingress.kubernetes.io/auth-tls-secret to each Ingress";
            (Effect::LosesProtection, remedy)
        }
        _ => return None,
    };
    Some((effect, message.into()))
}

/// The problems of an Ingress that relies on Traefik's choice of certificates or backend schemes.
pub(super) fn traefik_defaults<C: Clone + PartialEq>(
    ingress: &Value,
    objects: &[&Value],
    model: &Model<C>,
) -> Vec<Problem> {
    if class(ingress) != "traefik" {
        return Vec::new();
    }

    let mut problems = Vec::new();
    let has_protocol = Review::of(ingress).settings.backend_protocol.is_some();
    for rule in items(ingress, "/spec/rules") {
        let host = text(rule, "/host");
        if let Some(secret) = model.unused_certificate(&hostname(host)) {
            let message = format!(
                "Secret {secret} has a certificate for {host}, but the gateway does not share \
                 certificates as Traefik does; list one in spec.tls, or set \
                 --default-ssl-certificate"
            );
            problems.push(Problem::new(ingress, Effect::SelfSignedCertificate, message));
        }

        if has_protocol {
            continue;
        }
        for path in items(rule, "/http/paths") {
            problems.extend(backend_scheme_problem(ingress, &path["backend"]["service"], objects));
        }
    }
    problems
}

/// Reports a backend that Traefik would not reach with plain HTTP.
fn backend_scheme_problem(ingress: &Value, backend: &Value, objects: &[&Value]) -> Option<Problem> {
    let service = objects.iter().find(|object| {
        object["metadata"]["name"] == backend["name"]
            && object["metadata"]["namespace"] == ingress["metadata"]["namespace"]
            && is(object, "", "Service")
    })?;
    let scheme = scheme(service, &backend["port"]);
    if scheme == "http" {
        return None;
    }

    let message = format!(
        "Traefik connects to Service {} with {scheme}; add the annotation \
         nginx.ingress.kubernetes.io/backend-protocol",
        text(backend, "/name")
    );
    Some(Problem::new(ingress, Effect::PartlyServed, message))
}

/// The scheme that Traefik uses for a port of a Service.
fn scheme<'a>(service: &'a Value, wanted: &Value) -> &'a str {
    let is_tls = items(service, "/spec/ports").any(|port| {
        let is_wanted = port["port"] == wanted["number"]
            || wanted["name"].is_string() && port["name"] == wanted["name"];
        is_wanted && (port["port"] == 443 || text(port, "/name").starts_with("https"))
    });
    let usual = if is_tls { "https" } else { "http" };
    service["metadata"]["annotations"][SCHEME].as_str().unwrap_or(usual)
}
