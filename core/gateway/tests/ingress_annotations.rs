//! Annotations where they meet other Ingresses, wildcards and unusual paths.

use knarr_gateway_core::Protocol;
use serde_json::{Value, json};

use crate::world::World;

/// The first line of a PEM certificate, in base64.
const CA: &str = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0t";
const REGEX: (&str, &str) = ("use-regex", "true");

/// An Ingress of the class `nginx` whose paths lead to the Service `web`.
fn ingress(host: &str, paths: &[&str], annotations: &[(&str, &str)]) -> Value {
    let annotations: Value = annotations
        .iter()
        .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), *value))
        .collect();
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths: Value = paths
        .iter()
        .map(|path| json!({"path": path, "pathType": "ImplementationSpecific", "backend": backend}))
        .collect();
    json!({"annotations": annotations, "ingressClassName": "nginx",
        "rules": [{"host": host, "http": {"paths": paths}}]})
}

fn with_tls(mut ingress: Value) -> Value {
    ingress["tls"] = json!([{"secretName": "s"}]);
    ingress
}

/// A world with these Ingresses, each in its namespace.
fn world_of(ingresses: &[(&str, Value)]) -> World {
    let mut world = World::new();
    world.line("class nginx knarr.io/gateway");
    world.line(&format!("credentials a/ca {{ca.crt: {CA}}}"));
    for (at, (namespace, ingress)) in ingresses.iter().enumerate() {
        world.line(&format!("ingress {namespace}/i{at} {ingress}"));
    }
    world
}

const SERVED: &str = "a/web:80 (no such port)";

#[test]
fn plain_http_does_not_bypass_client_certificate_checks() {
    let challenge = "/.well-known/acme-challenge/t";
    let with_mode = |mode: &str| {
        let annotations = [("auth-tls-secret", "ca"), ("auth-tls-verify-client", mode)];
        let other = ingress("h", &["/other", challenge], &[]);
        world_of(&[("a", ingress("h", &["/"], &annotations)), ("a", other)])
    };
    let (required, optional) = (with_mode("on"), with_mode("optional"));
    assert_eq!(required.ask("GET", "http://h/other"), "308");
    assert_eq!(required.ask("GET", &format!("http://h{challenge}")), SERVED);
    // The check replaces the client's own `ssl-client-*` headers.
    assert_eq!(optional.ask("GET", "http://h/other"), format!("Certificate check, {SERVED}"));
}

#[test]
fn ca_secret_with_a_revocation_list_fails_closed() {
    let mut world = world_of(&[("a", ingress("h", &["/"], &[("auth-tls-secret", "ca")]))]);
    assert_eq!(world.ask("GET", "https://h/"), format!("Certificate check, {SERVED}"));
    let status = world.line(&format!("credentials a/ca {{ca.crt: {CA}, ca.crl: {CA}}}"));
    assert!(status.contains("Secret a/ca has ca.crl"), "{status}");
    assert_eq!(world.ask("GET", "https://h/"), "503");
}

#[test]
fn ssl_redirect_does_not_cross_hosts_or_namespaces() {
    let world = world_of(&[
        ("a", ingress("plain.example", &["/"], &[])),
        ("a", with_tls(ingress("*.example", &["/"], &[]))),
        ("a", ingress("", &["/"], &[])),
        ("b", with_tls(ingress("", &["/"], &[]))),
    ]);
    assert_eq!(world.ask("GET", "http://other.example/"), "308");
    assert_eq!(world.ask("GET", "http://plain.example/"), SERVED);
    assert_eq!(world.ask("GET", "http://unknown/"), SERVED);
}

#[test]
fn auth_url_is_self_referential_only_on_the_same_host_and_port() {
    let (http, https) = ((80, Protocol::Http), (443, Protocol::Tls));
    let open = || ("a", ingress("open.example", &["/"], &[]));
    for (url, expected) in [
        ("http://open.example/auth", true),
        ("http://$host/auth", true),
        ("http://open.example:9091/auth", false),
        ("http://sso.example/auth", false),
        ("https://open.example/auth", false),
    ] {
        let wildcard = ("a", with_tls(ingress("*.example", &["/"], &[])));
        let app = ("a", ingress("app.example", &["/"], &[("auth-url", url)]));
        let world = world_of(&[open(), wildcard, app]);
        assert_eq!(world.authenticates_itself(http, "app.example"), expected, "{url}");
    }
    // The client chooses the host of a wildcard.
    let wildcard = with_tls(ingress("*.example", &["/"], &[("auth-url", "http://$host/auth")]));
    let world = world_of(&[open(), ("a", wildcard)]);
    assert!(world.authenticates_itself(https, "app.example"));
    assert!(!world.authenticates_itself(https, "open.example"));
}

#[test]
fn encoded_newline_does_not_bypass_a_regex_path() {
    let restricted = ingress("h", &["/@admin"], &[REGEX, ("whitelist-source-range", "10.0.0.1")]);
    let world = world_of(&[("a", ingress("h", &["/"], &[])), ("a", restricted)]);
    assert_eq!(world.ask("GET", "http://h/%40admin/%0A"), "403");
}

#[test]
fn oversized_regex_does_not_disable_other_paths() {
    let world = world_of(&[("a", ingress("h", &["/(.{1000}){1000}", "/v[0-9]"], &[REGEX]))]);
    assert_eq!(world.ask("GET", "http://h/v1"), SERVED);
}

#[test]
fn long_path_is_matched_against_many_regexes() {
    let paths: Vec<String> = (100..200).map(|at| format!("/service{at}(/|$)(.*)")).collect();
    let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
    let world = world_of(&[("a", ingress("h", &paths, &[REGEX]))]);
    let url = format!("http://h/SERVICE199/{}", "a".repeat(2000));
    assert_eq!(world.ask("GET", &url), SERVED);
}
