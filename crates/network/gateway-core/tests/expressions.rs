//! Tests the limits on regular expressions in routes.

use crate::world::Fixture;

const REFUSED: &str = "Accepted=False(UnsupportedValue)";

fn world() -> Fixture {
    let mut world = Fixture::new();
    world.line("gatewayclass knarr knarr.io/gateway");
    for namespace in ["a", "b"] {
        let listener = "{name: http, port: 80, protocol: HTTP}";
        let spec = format!("{{gatewayClassName: knarr, listeners: [{listener}]}}");
        world.line(&format!("gateway {namespace}/g {spec}"));
    }
    world
}

/// A route with one regular expression match per path.
fn route(name: &str, paths: impl Iterator<Item = String>) -> String {
    let path = |value| format!("{{path: {{type: RegularExpression, value: '{value}'}}}}");
    let matches: Vec<String> = paths.map(path).collect();
    format!(
        "http {name} {{parentRefs: [{{name: g}}], rules: [{{matches: [{}]}}]}}",
        matches.join(", ")
    )
}

#[test]
fn route_with_128_typical_regexes_is_accepted() {
    let paths = (0..128).map(|n| format!(r"/api/v[0-9]+/users/\w+/things{n}/\d+(/[^/]+)*"));
    let output = world().line(&route("a/r", paths));
    assert!(output.contains("a/r {\"name\":\"g\"} Accepted=True"), "{output}");
}

#[test]
fn route_whose_regexes_exceed_the_memory_budget_is_refused() {
    let mut world = world();
    let output = world.line(&route("a/r", (0..4224).map(|n| format!("a{{{}}}", 20_000 + n))));
    assert!(output.contains(REFUSED), "{output}");
    assert_eq!(world.line(&format!("GET http://h/{}", "a".repeat(20_000))), "=> 404\n");

    // Repeats of an expression count once.
    let output = world.line(&route("a/r", (0..4224).map(|_| "a{1000}".to_owned())));
    assert!(!output.contains(REFUSED), "{output}");
}

#[test]
fn regex_budget_is_per_namespace_and_favours_older_routes() {
    let mut world = world();
    let large = |name: &str, n: usize| route(name, [format!("a{{{}}}", 30_000 + n)].into_iter());
    let fits = |output: &str| !output.contains(REFUSED);

    let accepted = (0..20).take_while(|n| fits(&world.line(&large(&format!("a/r{n}"), *n))));
    let accepted = accepted.count();
    assert!((2..20).contains(&accepted), "{accepted}");
    assert!(fits(&world.line(&large("b/r", 0))), "another namespace has its own");

    let output = world.line("delete http a/r0");
    assert!(
        output.contains(&format!("a/r{accepted} {{\"name\":\"g\"}} Accepted=True")),
        "{output}"
    );
}

#[test]
fn long_path_gets_414_if_a_regex_would_exceed_the_step_budget() {
    let mut world = world();
    world.line(&route("a/r", ["/(?:a?){30000}".to_owned()].into_iter()));
    assert_eq!(world.line("GET http://h/aa"), "=> 500\n");
    assert_eq!(world.line(&format!("GET http://h/{}", "a".repeat(60_000))), "=> 414\n");
    let usual = (0..128).map(|at| format!(r"/api/v[0-9]+/users/\w+/things{at}/\d+(/[^/]+)*"));
    world.line(&route("a/r", usual));
    assert_eq!(world.line("GET http://h/api/v1/users/somebody/things127/12/a/b"), "=> 500\n");
}
