//! Traefik's annotations and Middlewares. Statuses and URLs are those of Traefik 3.7 with k3s's
//! entry points, except that a router that Traefik drops answers 503 here, and not 404.

use serde_json::Value;

use crate::ingress_annotations::{SERVED, ingress, with_tls, world_of};
use crate::world::Fixture;

/// `me:{SHA}VBPuJHI7uixaa6LQGWx4s+5GKNE=`, in base64.
const USERS: &str = "bWU6e1NIQX1WQlB1SkhJN3VpeGFhNkxRR1d4NHMrNUdLTkU9";

fn routed(path: &str, name: &str, value: &str) -> Value {
    let mut ingress = ingress("h", &[path], &[]);
    ingress["annotations"][format!("traefik.ingress.kubernetes.io/router.{name}")] = value.into();
    ingress["rules"][0]["http"]["paths"][0]["pathType"] = "Prefix".into();
    ingress["ingressClassName"] = "traefik".into();
    ingress
}

fn world(ingresses: &[(&str, Value)]) -> Fixture {
    let mut world = world_of(ingresses);
    world.line("class traefik knarr.io/gateway");
    world
}

fn with_middleware(id: &str) -> Fixture {
    world(&[("a", routed("/", "middlewares", &format!("{id}@kubernetescrd")))])
}

#[test]
fn entry_points_select_the_ports() {
    for (name, value, expected) in [
        ("entrypoints", "websecure", ["404", SERVED]),
        ("entrypoints", "web", [SERVED, "404"]),
        ("entrypoints", "web, websecure", [SERVED, SERVED]),
        ("entrypoints", "web,vpn", [SERVED, "404"]),
        ("entrypoints", "vpn", ["503", "503"]),
        ("tls", "true", ["404", SERVED]),
        ("tls", "false", [SERVED, SERVED]),
        ("tls.certresolver", "acme", ["404", SERVED]),
    ] {
        let world = world(&[("a", routed("/", name, value))]);
        assert_eq!(
            ["http://h/", "https://h/"].map(|url| world.ask("GET", url)),
            expected,
            "{value}"
        );
    }
}

#[test]
fn redirects_have_traefiks_status_and_location() {
    let scheme = "{redirectScheme: {scheme: https, permanent: true}}";
    let port = "{redirectScheme: {scheme: https, port: '8443'}}";
    let regex = "{redirectRegex: {regex: '^https?://([^/]+)/old/(?P<rest>.*)', \
                 replacement: 'https://${1}/new/${rest}'}}";
    let unanchored = "{redirectRegex: {regex: '/a(b)', replacement: '/$1x/$1/$$'}}";
    for (spec, method, url, expected) in [
        (scheme, "GET", "http://h/a?b", "301 https://h/a?b"),
        (scheme, "POST", "http://h/a", "308 https://h/a"),
        (scheme, "GET", "https://h/", SERVED),
        (port, "GET", "https://h/", "302 https://h:8443/"),
        (port, "POST", "http://h/", "307 https://h:8443/"),
        (regex, "GET", "http://h/old/x?y", "302 https://h/new/x?y"),
        (regex, "GET", "http://h/x", SERVED),
        (unanchored, "GET", "http://h/ab/c", "302 http://h//b/$/c"),
    ] {
        let mut world = with_middleware("shared-ns-to-new");
        world.line(&format!("oldmiddleware shared-ns/to.new {spec}"));
        assert_eq!(world.ask(method, url), expected, "{spec}");
    }
}

#[test]
fn unusable_middleware_refuses_the_ingress() {
    for (spec, cause) in [
        ("{forwardAuth: {address: 'http://sso'}}", "does not implement forwardAuth"),
        ("{headers: {customRequestHeaders: {X-User: ''}}}", "does not implement headers"),
        ("{plugin: {crowdsec: {}}}", "does not implement plugin"),
        ("{compress: {}, retry: {}}", "exactly one type"),
        ("{ipAllowList: {sourceRange: []}}", "sourceRange"),
        ("{ipAllowList: {sourceRange: ['::1'], ipStrategy: {depth: 1}}}", "--trusted-proxies"),
        ("{basicAuth: {secret: none}}", "Secret a/none does not exist"),
        ("{redirectRegex: {regex: ')(', replacement: x}}", "unopened group"),
        ("{chain: {middlewares: [{name: m}]}}", "more than 16"),
        ("{chain: {middlewares: [{name: gone}]}}", "Middleware a/gone does not exist"),
        ("{chain: {middlewares: [{name: m, namespace: b}]}}", "no ReferenceGrant"),
        ("{chain: {middlewares: [{name: m@file}]}}", "without a provider"),
    ] {
        let mut world = with_middleware("a-m");
        assert_eq!(world.ask("GET", "http://h/"), "503");
        assert!(world.line("middleware a/m {compress: {}}").contains("Middleware a/m is ignored"));
        assert_eq!(world.ask("GET", "http://h/"), SERVED);
        let status = world.line(&format!("middleware a/m {spec}"));
        assert!(
            status.contains("Not served: router.middlewares") && status.contains(cause),
            "{status}"
        );
        assert_eq!(world.ask("GET", "https://h/"), "503", "{spec}");
    }
}

#[test]
fn chain_protects_every_path_that_traefik_would_match() {
    let admin = routed("/admin", "middlewares", "a-both@kubernetescrd");
    let mut world = world(&[("a", routed("/", "priority", "1")), ("a", admin)]);
    world.line("middleware a/both {chain: {middlewares: [{name: lan}, {name: login}]}}");
    world.line("middleware a/lan {ipWhiteList: {sourceRange: [10.0.0.0/8]}}");
    world.line("middleware a/login {basicAuth: {secret: users}}");
    world.line(&format!("credentials a/users {{any: {USERS}}}"));
    for path in ["/admin", "/admin.php", "//admin"] {
        assert_eq!(world.ask("GET", &format!("https://h{path}")), "403");
        let answer = world.ask("GET", &format!("https://h{path} client=10.0.0.1"));
        assert_eq!(answer, format!("Basic check, {SERVED}"));
    }
    world.line("delete middleware a/lan");
    assert_eq!(world.ask("GET", "https://h/admin client=10.0.0.1"), "503");
}

#[test]
fn protection_of_another_namespace_needs_a_grant_and_an_unambiguous_name() {
    let mut world = with_middleware("b-c-lan");
    world.line("middleware b/c-lan {ipAllowList: {sourceRange: [10.0.0.0/8]}}");
    assert_eq!(world.ask("GET", "http://h/"), "503");
    world.line(
        "grant b/g {from: [{group: networking.k8s.io, kind: Ingress, namespace: a}], \
         to: [{group: traefik.io, kind: Middleware}]}",
    );
    assert_eq!(world.ask("GET", "http://h/"), "403");
    world.line("middleware b-c/lan {compress: {}}");
    assert_eq!(world.ask("GET", "http://h/"), "503");

    let mut world = with_middleware("a-b-login");
    world.line("middleware a-b/login {compress: {}}");
    assert_eq!(world.ask("GET", "http://h/"), "503");
}

#[test]
fn only_an_unambiguous_tls_store_supplies_the_default_certificate() {
    let mut world = world(&[("a", with_tls(routed("/", "tls", "true")))]);
    world.line("secret b/wild d2lsZA==");
    let status = world.line("tlsstore b/default {defaultCertificate: {secretName: wild}}");
    assert!(status.contains("ingresses a/i0") && !status.contains("Self-signed"), "{status}");
    assert_eq!(world.line("certificate h"), "=> wild\n");
    let status = world.line("tlsstore c/default {defaultCertificate: {secretName: wild}}");
    assert!(status.contains("Self-signed certificate: h has no valid Secret"), "{status}");
}
