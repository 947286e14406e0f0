//! Golden scripts: objects and requests in, routing decisions and statuses out.
//!
//! `KIND NAMESPACE/NAME REST` creates or replaces an object. REST is its `spec` as one line of
//! YAML, a Service's ports, or a slice's addresses. `annotations` in a spec moves to the metadata.
//! `delete KIND NAMESPACE/NAME` deletes it. Earlier objects are older.
//!
//! Queries go to the address of the last `at ADDRESS`: `GET http://HOST/PATH`, `certificate NAME`,
//! `clients NAME`, `connect tls 443 NAME`. `own ADDRESS…` restarts with addresses for single
//! Gateways, `record` writes the record of hostnames, `hours N` advances the clock, and `restart`
//! restarts with the same objects. Results follow `=> `; `KNARR_BLESS=1` rewrites them.

use knarr_test_runner::{golden, test_path};

use crate::world::Fixture;

fn run(script: &str) -> String {
    let mut world = Fixture::new();
    let mut out = String::new();
    for line in script.lines().filter(|line| !line.starts_with("=> ")) {
        out.push_str(line);
        out.push('\n');
        if !line.is_empty() && !line.starts_with('#') {
            out.push_str(&world.line(line));
        }
    }
    out
}

#[test]
fn routing_matches_golden_scripts() {
    golden::check_scripts(&test_path!("scripts"), run);
}

#[test]
fn ingress_has_no_address_while_its_port_is_taken() {
    let mut world = Fixture::new();
    world.line("class knarr knarr.io/gateway");
    let served = world.line(
        "ingress a/web {ingressClassName: knarr, defaultBackend: {service: {name: web, port: \
         {number: 80}}}}",
    );
    assert!(served.contains("192.0.2.1"), "{served}");
    let taken = world.line("taken 80");
    assert!(taken.contains("Not served: the gateway failed to bind port 80"), "{taken}");
    assert!(!taken.contains("192.0.2.1"), "{taken}");
    let freed = world.line("taken 81");
    assert!(freed.contains("192.0.2.1"), "{freed}");
}

/// Tenants can create any number of ListenerSets.
#[test]
fn gateway_accepts_only_the_oldest_100_listener_sets() {
    let mut world = Fixture::new();
    world.line("gatewayclass knarr knarr.io/gateway");
    world.line(
        "gateway a/g {gatewayClassName: knarr, allowedListeners: {namespaces: {from: All}}, \
         listeners: [{name: http, port: 80, protocol: HTTP}]}",
    );

    let mut set = |n: usize| {
        world.line(&format!(
            "set a/s{n} {{parentRef: {{name: g}}, listeners: [{{name: l, port: 80, protocol: \
             HTTP, hostname: h{n}}}]}}"
        ))
    };
    let is_accepted = |output: &str, n: usize| {
        let output = output.lines().find(|line| line.contains(&format!("listenersets a/s{n} ")));
        output.unwrap_or_else(|| panic!("nothing of {n}")).contains("Accepted=True")
    };

    for n in 0..100 {
        assert!(is_accepted(&set(n), n), "{n}");
    }
    // Their names sort differently from their ages.
    for n in [100, 101] {
        let output = set(n);
        assert!(output.contains("Accepted=False(TooManyListenerSets)"), "{output}");
    }

    let output = world.line("delete set a/s50");
    assert!(is_accepted(&output, 100) && !is_accepted(&output, 101), "{output}");

    // Another namespace's first set ranks before this namespace's hundredth.
    let output = world.line(
        "set b/s {parentRef: {name: g, namespace: a}, listeners: [{name: l, port: 80, protocol: \
         HTTP, hostname: b}]}",
    );
    assert!(
        output.contains("listenersets b/s Accepted=True") && !is_accepted(&output, 100),
        "{output}"
    );
}

#[test]
fn proxy_has_a_secret_only_while_a_permitted_reference_names_it() {
    let mut world = Fixture::new();
    world.line("gatewayclass knarr knarr.io/gateway");
    world.line("secret b/unused YQ==");
    world.line("secret b/tls YQ==");

    let gateway = "gateway a/g {gatewayClassName: knarr, listeners: [{name: l, port: 443, \
        protocol: HTTPS, tls: {certificateRefs: [{namespace: b, name: tls}]}}]}";
    let grant = "grant b/g {from: [{group: gateway.networking.k8s.io, kind: Gateway, \
        namespace: a}], to: [{group: '', kind: Secret}]}";
    for (line, secrets) in [
        (gateway, "{}"),
        (grant, r#"{"tls"}"#),
        ("restart", r#"{"tls"}"#),
        ("unreadable b/tls", r#"{"tls"}"#),
        ("delete gateway a/g", "{}"),
        ("secret b/tls Yg==", "{}"),
    ] {
        world.line(line);
        assert_eq!(world.line("secrets"), format!("=> {secrets}\n"), "{line}");
    }
}
