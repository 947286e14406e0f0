//! Tests how annotations interact with other Ingresses, wildcards and unusual paths.

use knarr_gateway_core::Protocol;
use knarr_json_core::{Value, json};

use crate::world::Fixture;

/// The first line of a PEM certificate, in base64.
const CA: &str = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0t";
const REGEX: (&str, &str) = ("use-regex", "true");

/// An Ingress of the class `nginx` whose paths lead to the Service `web`.
pub fn ingress(host: &str, paths: &[&str], annotations: &[(&str, &str)]) -> Value {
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

/// The Ingress with its first path leading to another Service.
pub fn to(service: &str, mut ingress: Value) -> Value {
    ingress["rules"][0]["http"]["paths"][0]["backend"]["service"]["name"] = service.into();
    ingress
}

pub fn with_tls(mut ingress: Value) -> Value {
    ingress["tls"] = json!([{"secretName": "s"}]);
    ingress
}

/// A world with these Ingresses, each in its namespace.
pub fn world_of(ingresses: &[(&str, Value)]) -> Fixture {
    let mut world = Fixture::new();
    world.line("class nginx knarr.io/gateway");
    world.line(&format!("credentials a/ca {{ca.crt: {CA}}}"));
    for (at, (namespace, ingress)) in ingresses.iter().enumerate() {
        world.line(&format!("ingress {namespace}/i{at} {ingress}"));
    }
    world
}

pub const SERVED: &str = "a/web:80 (no such port)";

#[test]
fn ingress_that_relies_on_a_restriction_in_the_config_map_of_nginx_is_refused() {
    let own_list = [("allowlist-source-range", "0.0.0.0/0")];
    let mut world =
        world_of(&[("a", ingress("open", &["/"], &[])), ("a", ingress("own", &["/"], &own_list))]);
    let served = format!("=> {SERVED}\n");
    let restricted = "ingress-nginx-controller {whitelist-source-range: 192.0.2.0/24}";

    // Neither a tenant's ConfigMap nor a setting for something else stops a site.
    world.line(&format!("configmap b/{restricted}"));
    world.line("configmap ingress-nginx/ingress-nginx-controller {proxy-body-size: 1m}");
    assert_eq!(world.line("GET http://open/"), served);

    let statuses = world.line(&format!("configmap ingress-nginx/{restricted}"));
    assert!(statuses.contains("Not served: it relies on whitelist-source-range"), "{statuses}");
    assert!(world.line("GET http://open/").contains("503"));
    assert_eq!(world.line("GET http://own/"), served);
    world.line("restart");
    assert!(world.line("GET http://open/").contains("503"));

    world.line("delete configmap ingress-nginx/ingress-nginx-controller");
    assert_eq!(world.line("GET http://open/"), served);
}

#[test]
fn ingress_whose_service_has_a_restriction_of_haproxy_is_refused() {
    let mut ignoring = ingress("ignoring", &["/"], &[]);
    ignoring["annotations"] = json!({"network.knarr.io/ignore-annotations": "*"});
    let mut world = world_of(&[("a", ingress("open", &["/"], &[])), ("a", ignoring)]);
    let served = format!("=> {SERVED}\n");
    let service = |domain: &str| {
        let metadata = format!("{{annotations: {{{domain}/allow-list: 192.0.2.0/24}}}}");
        format!("service a/web {{metadata: {metadata}, spec: {{ports: []}}}}")
    };

    world.line(&service("nginx.org"));
    assert_eq!(world.line("GET http://open/"), served);

    let statuses = world.line(&service("haproxy.org"));
    assert!(statuses.contains("does not enforce haproxy.org/allow-list"), "{statuses}");
    assert!(world.line("GET http://open/").contains("503"));
    assert_eq!(world.line("GET http://ignoring/"), served);

    world.line(&service("nginx.org"));
    assert_eq!(world.line("GET http://open/"), served);
}

#[test]
fn credentials_are_not_asked_for_over_http_where_the_host_has_tls() {
    let basic = [("auth-type", "basic"), ("auth-secret", "users")];
    let external = [("auth-url", "http://sso/auth")];
    let opted_out = [basic[0], basic[1], ("ssl-redirect", "false")];

    for (annotations, has_tls, is_redirected) in [
        (&basic[..], true, true),
        (&external, true, true),
        (&basic, false, false),
        (&opted_out, true, false),
        (&[], true, false),
    ] {
        let mut world = Fixture::new();
        world.line("class knarr knarr.io/gateway");
        world.line("service a/sso [{port: 80}]");
        // u:{SHA} with the hash of "p".
        world.line("credentials a/users {auth: dTp7U0hBfVVXdVhnL3lsRit5OUhRWk5vdEZsTVFzWmRWaz0=}");
        let mut spec = ingress("h", &["/"], annotations);
        spec["ingressClassName"] = "knarr".into();
        let status =
            world.line(&format!("ingress a/i {}", if has_tls { with_tls(spec) } else { spec }));
        assert!(!status.contains("Not served"), "{status}");

        let answer = world.line("GET http://h/");
        assert_eq!(answer.contains("308"), is_redirected, "{annotations:?}: {answer}");
    }
}

#[test]
fn plain_http_does_not_bypass_client_certificate_checks() {
    let challenge = "/.well-known/acme-challenge/t";
    let with_mode = |mode: &str| {
        let annotations = [("auth-tls-secret", "ca"), ("auth-tls-verify-client", mode)];
        let other = ingress("h", &["/other", challenge], &[]);
        world_of(&[("a", ingress("h", &["/"], &annotations)), ("a", other)])
    };
    let required = with_mode("on");
    let optional = with_mode("optional");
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
    let http = (80, Protocol::Http);
    let https = (443, Protocol::Tls);
    let open = || ("a", to("sso", ingress("open.example", &["/"], &[])));

    for (url, expected) in [
        ("http://open.example/auth", true),
        ("http://$host/auth", true),
        ("http://open.example:9091/auth", false),
        ("http://sso.example/auth", false),
        ("https://open.example/auth", true),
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
    assert_eq!(world.ask("GET", "https://open.example/"), "a/sso:80 (no such port)");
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

const PROTECTED: &str = "External check, a/admin:80 (no such port)";

fn protected(host: &str, path: &str, url: &str) -> Value {
    to("admin", ingress(host, &[path], &[("auth-url", url)]))
}

fn oauth2(host: &str, path: &str) -> Value {
    to("oauth2", ingress(host, &[path], &[]))
}

#[test]
fn auth_url_is_refused_until_its_path_has_a_rule_in_the_namespace() {
    let mut default = ingress("h", &[], &[]);
    default["defaultBackend"] = json!({"service": {"name": "web", "port": {"number": 80}}});
    let sites = [
        ingress("h", &["/"], &[]),
        ingress("h", &["/(.*)"], &[REGEX]),
        ingress("h", &["/app"], &[]),
        ingress("h", &["/app(/|$)(.*)"], &[REGEX]),
        default,
    ];
    // A host without a dot would name a Service.
    let dotted = |ingress: &Value| ingress.to_string().replace("\"h\"", "\"h.example\"");
    for site in &sites {
        for url in ["http://$host/app/oauth2/auth", "http://h.example/app/oauth2/auth"] {
            let mut world = world_of(&[]);
            let proxy = dotted(&oauth2("h", "/app/oauth2/auth"));
            let ask = |world: &Fixture| world.ask("GET", "http://h.example/app/admin/users/all");
            let admin = dotted(&protected("h", "/app/admin/users", url));
            world.line(&format!("ingress a/site {}", dotted(site)));
            let status = world.line(&format!("ingress a/admin {admin}"));
            assert!(status.contains("Not served: auth-url: its path"), "{site} {url} {status}");
            assert!(status.contains(r#"a/admin {"loadBalancer":{"ingress":null}}"#), "{status}");
            assert_eq!(ask(&world), "503", "{site} {url}");
            world.line(&format!("ingress b/oauth2 {proxy}"));
            assert_eq!(ask(&world), "503", "{site} {url}");

            let status = world.line(&format!("ingress a/oauth2 {proxy}"));
            assert!(status.contains(r#"a/admin {"loadBalancer":{"ingress":[{"#), "{status}");
            assert!(!status.contains("auth-url"), "{status}");
            assert_eq!(ask(&world), PROTECTED, "{site} {url}");
            let status = world.line("delete ingress a/oauth2");
            assert!(status.contains("Not served: auth-url: its path"), "{site} {url} {status}");
        }
    }
}

#[test]
fn auth_url_is_refused_on_wildcards_and_on_every_host_of_its_ingress() {
    let world = world_of(&[
        ("a", ingress("*.example", &["/"], &[])),
        ("a", protected("*.example", "/admin", "http://$host/auth")),
    ]);
    assert_eq!(world.ask("GET", "http://x.example/admin"), "503");
    assert_eq!(world.ask("GET", "http://x.example/"), SERVED);

    let mut admin = protected("h.example", "/admin", "http://h.example/auth");
    let mut www = admin["rules"][0].clone();
    www["host"] = "www.example".into();
    admin["rules"].as_array_mut().unwrap().push(www);
    let world = world_of(&[("a", ingress("h.example", &["/"], &[])), ("a", admin)]);
    assert_eq!(world.ask("GET", "http://www.example/admin"), "503");
}

#[test]
fn auth_url_is_refused_if_it_names_the_protected_backend() {
    let ports = "[{name: http, port: 80, targetPort: 8080}, \
                 {name: alt, port: 81, targetPort: 8080}, {name: sidecar, port: 4180}]";
    for (url, is_refused) in [
        ("http://admin/auth", true),
        ("http://admin.a.svc.cluster.local/auth", true),
        ("http://admin:81/auth", true),
        ("http://$host/own", true),
        ("http://admin:4180/auth", false),
        ("http://web/auth", false),
    ] {
        let mut world = world_of(&[("a", to("admin", ingress("h", &["/own"], &[])))]);
        world.line(&format!("service a/admin {ports}"));
        let status = world.line(&format!("ingress a/admin {}", protected("h", "/admin", url)));

        assert_eq!(status.contains("the protected backend"), is_refused, "{url} {status}");
        assert_eq!(world.ask("GET", "http://h/admin") == "503", is_refused, "{url}");
    }
}

#[test]
fn auth_url_is_refused_if_a_canary_joins_it_to_the_protected_backend() {
    let canary = [("canary", "true"), ("canary-weight", "10")];
    for (path, service) in [("/oauth2", "admin"), ("/admin", "oauth2")] {
        let admin = protected("h", "/admin", "http://$host/oauth2/auth");
        let mut world = world_of(&[("a", oauth2("h", "/oauth2")), ("a", admin)]);
        assert_eq!(world.ask("GET", "http://h/admin"), PROTECTED);
        let canary = to(service, ingress("h", &[path], &canary));
        let status = world.line(&format!("ingress a/canary {canary}"));
        assert!(status.contains("the protected backend"), "{status}");
        assert_eq!(world.ask("GET", "http://h/admin"), "503");
    }
}

#[test]
fn foreign_path_refuses_an_auth_url_only_if_a_catch_all_would_answer() {
    for (path, expected) in [("/", "503"), ("/oauth2", PROTECTED)] {
        let admin = protected("h", "/", "http://sso.example/oauth2/auth");
        let mut world = world_of(&[("a", oauth2("sso.example", path)), ("a", admin)]);
        world.line(&format!("ingress b/all {}", oauth2("sso.example", "/")));
        assert_eq!(world.ask("GET", "http://h/"), PROTECTED);

        let status = world.line(&format!("ingress b/o {}", oauth2("sso.example", "/oauth2/auth")));
        assert!(status.contains("auth-url: its path is in an Ingress of another"), "{status}");
        assert_eq!(world.ask("GET", "http://h/"), expected);
    }
}

/// CVE-2023-5043 (snippets), CVE-2023-5044 (`permanent-redirect`), and the injections of
/// CVE-2025-1974: CVE-2025-24514 (`auth-url`), CVE-2025-1097 and CVE-2025-1098.
#[test]
fn nginx_configuration_in_an_annotation_refuses_the_ingress() {
    let text = "http://sso.example/#;}}\nssl_engine /tmp/x;\r\nx-added: 1";
    for name in [
        "configuration-snippet",
        "server-snippet",
        "permanent-redirect",
        "auth-url",
        "auth-tls-match-cn",
    ] {
        let world = world_of(&[("a", ingress("h", &["/"], &[(name, text)]))]);
        assert_eq!(world.ask("GET", "http://h/"), "503", "{name}");
    }

    for name in ["mirror-target", "upstream-vhost", "x-forwarded-prefix", "rewrite-target"] {
        let key = format!("nginx.ingress.kubernetes.io/{name}");
        let value = text;
        let review = knarr_ingress_annotations_core::Review::new([(&*key, value)]);
        assert!(review.refusal().or(review.warning()).is_some(), "{name}");
    }
}

#[test]
fn ingress_with_too_many_rules_and_tls_hosts_is_refused() {
    let mut many = ingress("h", &["/"], &[]);
    many["rules"].as_array_mut().unwrap().extend(vec![json!({}); 4096]);
    many["tls"] = json!([{"secretName": "s", "hosts": vec!["other"; 4096]}]);
    let mut world = world_of(&[]);
    let status = world.line(&format!("ingress a/many {many}"));
    assert!(status.contains("Not served: its rules times its TLS hosts"), "{status}");
    assert_eq!(world.ask("GET", "http://h/"), "503");
}

#[test]
fn cert_manager_solver_is_neither_redirected_nor_authenticated() {
    let challenge = "/.well-known/acme-challenge/token";
    let traefik = |name: &str, value: &str| {
        (format!("traefik.ingress.kubernetes.io/{name}"), value.to_owned())
    };
    let nginx = [("force-ssl-redirect", "true"), ("auth-url", "http://sso/auth"), REGEX];

    for (class, (key, value)) in [
        ("nginx", ("nginx.ingress.kubernetes.io/auth-tls-secret".to_owned(), "ca".to_owned())),
        ("traefik", traefik("router.entrypoints", "websecure")),
        ("traefik", traefik("router.middlewares", "a-https@kubernetescrd,a-lan@kubernetescrd")),
    ] {
        for path_type in ["ImplementationSpecific", "Exact"] {
            let mut site = with_tls(ingress(
                "h",
                &["/(.*)", "/"],
                if class == "nginx" { &nginx } else { &[] },
            ));
            let open = [("whitelist-source-range", "0.0.0.0/0,::/0")];
            let mut solver = to("solver", ingress("h", &[challenge], &open));
            solver["rules"][0]["http"]["paths"][0]["pathType"] = path_type.into();
            site["annotations"][&key] = value.as_str().into();
            [site["ingressClassName"], solver["ingressClassName"]] = [class.into(), class.into()];

            let mut world = world_of(&[("a", site), ("a", solver)]);
            world.line("middleware a/https {redirectScheme: {scheme: https}}");
            world.line("middleware a/lan {ipAllowList: {sourceRange: [10.0.0.0/8]}}");
            world.line("class traefik knarr.io/gateway");

            let answer = world.ask("GET", &format!("http://h{challenge}"));
            assert_eq!(answer, "a/solver:80 (no such port)", "{key} {path_type}");
            assert!(["308", "403", "404"].contains(&&*world.ask("GET", "http://h/")), "{key}");
        }
    }
}

#[test]
fn alias_has_the_restrictions_of_every_ingress_of_its_host() {
    let world = world_of(&[
        ("b", to("theirs", ingress("taken", &["/"], &[]))),
        ("a", ingress("h", &["/"], &[("server-alias", "other, *.example taken own")])),
        ("a", ingress("h", &["/admin"], &[("whitelist-source-range", "10.0.0.1")])),
        ("a", to("own", ingress("own", &["/"], &[]))),
    ]);
    for origin in ["http://other", "https://other", "http://x.example"] {
        assert_eq!(world.ask("GET", &format!("{origin}/")), SERVED);
        assert_eq!(world.ask("GET", &format!("{origin}/admin")), "403");
    }
    assert_eq!(world.ask("GET", "http://taken/"), "b/theirs:80 (no such port)");
    assert_eq!(world.ask("GET", "http://own/"), "a/own:80 (no such port)");
}

#[test]
fn host_without_tls_answers_https_unless_a_gateway_listener_covers_it() {
    let mut world = world_of(&[
        ("a", to("wild", with_tls(ingress("*.x.example", &["/"], &[])))),
        ("a", ingress("h.x.example", &["/"], &[])),
        ("a", ingress("h.y.example", &["/"], &[])),
    ]);
    world.line("secret a/s d2lsZA==");

    assert_eq!(world.ask("GET", "https://h.x.example/"), SERVED);
    assert_eq!(world.line("certificate h.x.example"), "=> wild\n");
    assert_eq!(world.ask("GET", "https://h.y.example/"), SERVED);

    world.line("gatewayclass knarr knarr.io/gateway");
    world.line(
        "gateway a/g {gatewayClassName: knarr, listeners: [{name: l, port: 443, protocol: HTTPS, \
         hostname: '*.y.example', tls: {certificateRefs: [{name: s}]}}]}",
    );
    world.line("http a/r {parentRefs: [{name: g}], rules: [{backendRefs: [{name: r, port: 80}]}]}");
    assert_ne!(world.ask("GET", "https://h.y.example/"), SERVED);
    assert_eq!(world.ask("GET", "http://h.y.example/"), SERVED);
}

#[test]
fn host_without_tls_leaves_port_443_to_a_tcp_listener() {
    let mut world = world_of(&[("a", ingress("h", &["/"], &[]))]);
    assert!(world.listens((443, Protocol::Tls)));
    world.line("gatewayclass knarr knarr.io/gateway");
    world.line(
        "gateway a/g {gatewayClassName: knarr, listeners: [{name: l, port: 443, protocol: TCP}]}",
    );
    assert!(world.listens((443, Protocol::Tcp)) && !world.listens((443, Protocol::Tls)));
}

#[test]
fn auth_url_outside_the_cluster_is_reported_without_external_ranges() {
    let admin = protected("h", "/", "https://sso.example/auth");
    let status = world_of(&[]).line(&format!("ingress a/admin {admin}"));
    assert!(status.contains("Not served: auth-url: this namespace does not"), "{status}");
}

#[test]
fn host_without_tls_leaves_port_443_to_a_load_balancer_service() {
    let mut world = world_of(&[("a", ingress("h", &["/"], &[]))]);
    let https = (443, Protocol::Tls);
    let balancer = "service b/s {type: LoadBalancer, ports: [{port: 443, protocol: TCP}]}";
    world.line("service b/internal [{port: 443, protocol: TCP}]");
    assert!(world.listens(https));
    world.line(balancer);
    assert!(!world.listens(https));
    world.line("delete service b/s");
    assert!(world.listens(https));
    world.line(balancer);
    world.line(&format!("ingress a/tls {}", with_tls(ingress("other", &["/"], &[]))));
    assert!(world.listens(https));
}

#[test]
fn other_spellings_do_not_widen_the_exemption_of_a_look_ahead() {
    let private = [REGEX, ("allowlist-source-range", "10.0.0.1")];
    let world = world_of(&[
        ("a", ingress("h", &["/(?!public/)"], &private)),
        ("a", ingress("h", &["/"], &[])),
    ]);
    assert_eq!(world.ask("GET", "http://h/public/x"), SERVED);
    for path in ["/x", "/public;a/x", "/;/public/x", "/public%5Cx"] {
        assert_eq!(world.ask("GET", &format!("http://h{path}")), "403", "{path}");
    }
}

#[test]
fn source_list_with_satisfy_any_covers_an_acme_path() {
    let path = "/.well-known/acme-challenge/x";
    let any = [("satisfy", "any"), ("allowlist-source-range", "::1"), ("auth-url", "http://s/a")];
    let world = world_of(&[("a", ingress("h", &[path], &any))]);
    assert_eq!(world.ask("GET", &format!("http://h{path}")), "403");
    assert_eq!(world.ask("GET", &format!("http://h{path} client=::1")), SERVED);
}
