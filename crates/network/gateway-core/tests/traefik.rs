//! Traefik's annotations and Middlewares. Statuses and URLs are those of Traefik 3.7 with k3s's
//! entry points, except that a router that Traefik drops answers 503 here, and not 404.

use knarr_json_core::Value;

use crate::ingress_annotations::{SERVED, ingress, to, with_tls, world_of};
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
        ("{headers: {allowedHosts: [h]}}", "does not implement allowedHosts"),
        ("{headers: {customRequestHeaders: {'a b': c}}}", "the header a b is invalid"),
        (&format!("{{headers: {{customResponseHeaders: {{a: {}}}}}}}", "b".repeat(8192)), "exceed"),
        ("{addPrefix: {prefix: ''}}", "needs valid paths"),
        (&format!("{{stripPrefix: {{prefixes: [{}]}}}}", "/a, ".repeat(65)), "at most 64"),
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
fn default_certificate_is_that_of_kube_system_or_of_the_only_tls_store() {
    let mut world = world(&[("a", with_tls(routed("/", "tls", "true")))]);
    world.line("secret b/wild d2lsZA==");
    let status = world.line("tlsstore b/default {defaultCertificate: {secretName: wild}}");
    assert!(status.contains("ingresses a/i0") && !status.contains("Self-signed"), "{status}");
    assert_eq!(world.line("certificate h"), "=> wild\n");
    let status = world.line("tlsstore c/default {defaultCertificate: {secretName: wild}}");
    assert!(status.contains("Self-signed certificate: h has no valid Secret"), "{status}");
    world.line("secret kube-system/own b3du");
    world.line("tlsstore kube-system/default {defaultCertificate: {secretName: own}}");
    assert_eq!(world.line("certificate h"), "=> own\n");
}

/// Traefik 3.7 removes the dot segment from `/app../x`; its later releases answer 400 too.
#[test]
fn paths_are_rewritten_as_in_traefik() {
    for (names, path, expected) in [
        ("strip", "/app", "/ x-forwarded-prefix=/app"),
        ("strip", "/apple", "/le x-forwarded-prefix=/app"),
        ("strip", "/app/v1/a%2Fb", "/v1/a%2Fb x-forwarded-prefix=/app"),
        ("strip", "/b/x", "/x x-forwarded-prefix=/b/"),
        ("strip", "/b", "/b"),
        ("strip", "/APP/x", "/APP/x"),
        ("strip", "/app../x", "400"),
        ("strip x", "/app/x/y", "/y x-forwarded-prefix=/app x-forwarded-prefix=/x"),
        ("add", "/", "/v1/"),
        ("relative", "/x", "/v%201//x"),
        ("strip add", "/app", "/v1 x-forwarded-prefix=/app"),
        ("replace", "/a%2Fb%20c", "/new x-replaced-path=/a%2Fb%20c"),
        ("strip replace", "/app/x", "/new x-forwarded-prefix=/app x-replaced-path=/x"),
    ] {
        let ids: Vec<_> = names.split(' ').map(|name| format!("b-{name}@kubernetescrd")).collect();
        let mut world = world(&[("a", routed("/", "middlewares", &ids.join(",")))]);
        world.line("middleware b/strip {stripPrefix: {prefixes: [/app, /app/v1, /b/]}}");
        world.line("middleware b/x {stripPrefix: {prefixes: [/x]}}");
        world.line("middleware b/add {addPrefix: {prefix: /v1}}");
        world.line("middleware b/relative {addPrefix: {prefix: 'v 1/'}}");
        world.line("middleware b/replace {replacePath: {path: /new}}");

        assert_eq!(world.ask("GET", &format!("http://h{path}")), expected, "{names} {path}");
    }
}

#[test]
fn request_headers_of_another_namespace_need_a_grant() {
    let mut world = with_middleware("b-m");
    let status = world.line(
        "middleware b/m {headers: {customResponseHeaders: {A: b}, frameDeny: true, sslRedirect: \
         false, customRequestHeaders: {X-Forwarded-Proto: https, Upgrade: WebSocket}}}",
    );
    assert!(status.contains("b/m: knarr ignores "), "{status}");
    assert!(status.contains("frameDeny") && status.contains("the header Upgrade"), "{status}");
    assert_eq!(world.ask("GET", "http://h/"), SERVED);
    world.line("middleware b/m {headers: {customRequestHeaders: {Authorization: token}}}");
    assert_eq!(world.ask("GET", "http://h/"), "503");
}

#[test]
fn restriction_also_covers_its_path_at_an_excluded_entry_point() {
    for (entry_point, other) in [("web", "https"), ("websecure", "http")] {
        let mut admin = to("admin", routed("/admin", "entrypoints", entry_point));
        admin["annotations"]["nginx.ingress.kubernetes.io/allowlist-source-range"] = "::1".into();
        let world = world(&[("a", routed("/", "priority", "1")), ("a", admin)]);
        assert_eq!(world.ask("GET", &format!("{other}://h/admin/x")), "403");
        assert_eq!(world.ask("GET", &format!("{other}://h/admin/x client=::1")), SERVED);
        assert_eq!(world.ask("GET", &format!("{other}://h/x")), SERVED);
    }
}

#[test]
fn cause_of_a_refusal_is_reported_after_many_warnings() {
    let mut world = with_middleware("a-all");
    let names = ["m1", "m2", "m3", "m4", "m5"];
    names.iter().for_each(|name| drop(world.line(&format!("middleware a/{name} {{retry: {{}}}}"))));
    let members = names.map(|name| format!("{{name: {name}}}, ")).concat();
    let chain = format!("{{chain: {{middlewares: [{members}{{name: gone}}]}}}}");
    assert!(world.line(&format!("middleware a/all {chain}")).contains("a/gone does not exist"));
}
