//! Validation of Ingresses and IngressClasses.

use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use knarr_json_core::Value;

use crate::part::Part;
use crate::{formats, networking};

const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";
/// Substrings and suffixes that Exact and Prefix paths may not have.
const SEQUENCES: [&str; 5] = ["//", "/./", "/../", "%2f", "%2F"];
const SUFFIXES: [&str; 2] = ["/..", "/."];
const MAX_CONTROLLER: usize = 250;
const WILDCARD: &str = "a wildcard DNS-1123 subdomain must start with '*.', followed by a valid \
DNS subdomain, which must consist of lower case alphanumeric characters, '-' or '.' and end with \
an alphanumeric character (e.g. '*.example.com', regex used for validation is \
'\\*\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";

pub(crate) fn validate_ingress(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    let spec = root.get("spec");
    let default = spec.get("defaultBackend");
    let rules = spec.get("rules");
    if !default.is_set() && rules.is_empty() {
        let detail = "either `defaultBackend` or `rules` must be specified";
        spec.invalid_as(rules.value, detail, out);
    }
    if default.is_set() {
        validate_backend(&default, out);
    }

    for rule in rules.items() {
        let name = rule.get("host");
        networking::validate_no_address(&name, out);
        name.validate_unless_empty(host, out);
        let http = rule.get("http");
        if http.is_set() {
            http.get("paths").require(out);
        }
        http.get("paths").items().for_each(|entry| validate_path(&entry, out));
    }

    for tls in spec.get("tls").items() {
        tls.get("hosts").items().for_each(|name| name.validate_with(host, out));
        tls.get("secretName").validate_unless_empty(names::dns1123_subdomain, out);
    }

    let class = spec.get("ingressClassName");
    if class.is_set() {
        class.validate_with(names::dns1123_subdomain, out);
    }
    let annotation = root.get("metadata").get("annotations").get(CLASS_ANNOTATION);
    if live.is_none() && annotation.is_set() && class.is_set() && annotation.text() != class.text()
    {
        let annotation = annotation.shown_at(format!("annotations.{CLASS_ANNOTATION}"));
        annotation.invalid("must match `ingressClassName` when both are specified", out);
    }
}

/// Validates a host name, which may start with a wildcard label.
fn host(name: &str) -> names::Verdict {
    match name.strip_prefix("*.") {
        _ if !name.contains('*') => names::dns1123_subdomain(name),
        Some(rest) if names::dns1123_subdomain(rest).is_ok() => Ok(()),
        _ => Err(WILDCARD.into()),
    }
}

fn validate_path(part: &Part<'_>, out: &mut Vec<Cause>) {
    let kind = part.get("pathType");
    let path = part.get("path");
    let text = path.text();
    let shown = &Value::from(text);
    let is_exact_or_prefix = ["Exact", "Prefix"].contains(&kind.text());

    if !kind.is_set() {
        return kind.required("pathType must be specified", out);
    }
    if !is_exact_or_prefix && kind.text() != "ImplementationSpecific" {
        kind.not_supported(&["Exact", "ImplementationSpecific", "Prefix"], out);
    } else if !text.starts_with('/') && (is_exact_or_prefix || !text.is_empty()) {
        path.invalid_as(shown, "must be an absolute path", out);
    }

    if is_exact_or_prefix {
        for sequence in SEQUENCES.iter().filter(|it| text.contains(**it)) {
            path.invalid_as(shown, &format!("must not contain '{sequence}'"), out);
        }
        for suffix in SUFFIXES.iter().filter(|it| text.ends_with(**it)) {
            path.invalid_as(shown, &format!("cannot end with '{suffix}'"), out);
        }
    }

    validate_backend(&part.get("backend"), out);
}

fn validate_backend(backend: &Part<'_>, out: &mut Vec<Cause>) {
    let empty = &Value::from("");
    let service = backend.get("service");
    let resource = backend.get("resource");

    match (service.is_set(), resource.is_set()) {
        (true, true) => {
            backend.invalid_as(empty, "cannot set both resource and service backends", out);
        }
        (false, false) => {
            backend.invalid_as(empty, "resource or service backend is required", out);
        }
        (false, true) => validate_reference(&resource, out),
        (true, false) => {
            service.get("name").require_valid(names::dns1123_label, out);
            let name = service.get("port").get("name");
            let number = service.get("port").get("number");
            let has_number = number.int().is_some_and(|number| number != 0);
            let has_name = !name.is_empty();

            if has_name && has_number {
                backend.invalid_as(empty, "cannot set both port name & port number", out);
            } else if has_name {
                formats::validate_port(&name, out);
            } else if has_number {
                number.within(1, 65_535, out);
            } else {
                backend.required("port name or number is required", out);
            }
        }
    }
}

/// Validates a TypedLocalObjectReference.
fn validate_reference(part: &Part<'_>, out: &mut Vec<Cause>) {
    if part.get("apiGroup").is_set() {
        part.get("apiGroup").validate_with(names::dns1123_subdomain, out);
    }
    part.get("kind").require_valid(names::path_segment, out);
    part.get("name").require_valid(names::path_segment, out);
}

pub(crate) fn validate_class(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let spec = Part::root(tree).get("spec");
    let controller = spec.get("controller");
    if let Some(live) = live {
        controller.immutable(&live["spec"]["controller"], out);
    }
    if controller.text().len() > MAX_CONTROLLER {
        controller.too_long(MAX_CONTROLLER, out);
    }
    formats::validate_domain_prefixed_path(&controller, out);

    let parameters = spec.get("parameters");
    if !parameters.is_set() {
        return;
    }
    validate_reference(&parameters, out);

    let scope = parameters.get("scope");
    let namespace = parameters.get("namespace");
    match (scope.text(), namespace.is_set()) {
        ("Namespace", false) => {
            namespace.required("`parameters.scope` is set to 'Namespace'", out);
        }
        ("Namespace", true) => namespace.validate_with(names::dns1123_label, out),
        ("Cluster", true) => namespace.forbidden("`parameters.scope` is set to 'Cluster'", out),
        ("Cluster", false) => {}
        ("", _) => scope.required("", out),
        _ => scope.not_supported(&["Cluster", "Namespace"], out),
    }
}
