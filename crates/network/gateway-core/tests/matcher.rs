//! Compares the router with a naive matcher that follows the Gateway API's wording rule by rule.

use proptest::prelude::*;

use crate::world::Fixture;

/// A match, in which each part is optional.
#[derive(Clone, Debug)]
struct Rule {
    host: &'static str,
    path: (&'static str, &'static str),
    method: Option<&'static str>,
    header: Option<&'static str>,
}

const HOSTS: [&str; 4] = ["", "a.b", "*.b", "*.a.b"];
const PATHS: [&str; 6] = ["/", "/x", "/x/", "/x/y", "/xy", "/x//y"];

fn rule() -> impl Strategy<Value = Rule> {
    let kind = prop::sample::select(vec!["Exact", "PathPrefix"]);
    let host = prop::sample::select(HOSTS.to_vec());
    let path = prop::sample::select(PATHS.to_vec());
    let method = prop::option::of(prop::sample::select(vec!["GET", "POST"]));
    let header = prop::option::of(prop::sample::select(vec!["1", "2"]));
    (host, kind, path, method, header).prop_map(|(host, kind, path, method, header)| Rule {
        host,
        path: (kind, path),
        method,
        header,
    })
}

/// The rank of a hostname match: exact first, and then the longest wildcard.
fn host_rank(rule: &str, host: &str) -> Option<usize> {
    match rule.strip_prefix('*') {
        _ if rule.is_empty() => Some(0),
        Some(end) => (host.ends_with(end) && host.len() > end.len()).then_some(end.len()),
        None => (rule == host).then_some(usize::MAX),
    }
}

/// The rank of a path match: exact first, and then the longest prefix of whole segments.
fn path_rank((kind, rule): (&str, &str), path: &str) -> Option<usize> {
    if kind == "Exact" {
        return (rule == path).then_some(usize::MAX);
    }
    let rule = rule.trim_end_matches('/');
    let rest = path.strip_prefix(rule)?;
    (rest.is_empty() || rest.starts_with('/')).then_some(rule.len())
}

/// The reference matcher. Only the rules of the best hostname count, regardless of their paths.
fn naive(rules: &[Rule], host: &str, path: &str, method: &str, header: &str) -> Option<usize> {
    let best = rules.iter().filter_map(|rule| host_rank(rule.host, host)).max()?;
    let fits = rules.iter().enumerate().filter_map(|(at, rule)| {
        let rank = path_rank(rule.path, path)?;
        let matches = host_rank(rule.host, host) == Some(best)
            && rule.method.is_none_or(|wanted| wanted == method)
            && rule.header.is_none_or(|wanted| wanted == header);
        let order = (rank, rule.method.is_some(), rule.header.is_some(), std::cmp::Reverse(at));
        matches.then_some((order, at))
    });
    fits.max().map(|(_, at)| at)
}

proptest! {
    #[test]
    fn indexed_route_matching_agrees_with_a_linear_search(
        rules in prop::collection::vec(rule(), 1..12),
        host in prop::sample::select(vec!["a.b", "c.b", "d.a.b", "b", "e"]),
        path in prop::sample::select([&PATHS[..], &["/x/y/z", "/z"]].concat()),
        method in prop::sample::select(vec!["GET", "POST"]),
        header in prop::sample::select(vec!["1", "2", "3"]),
    ) {
        let mut world = Fixture::new();
        world.line("gatewayclass knarr knarr.io/gateway");
        let listener = "{name: http, port: 80, protocol: HTTP}";
        world.line(&format!("gateway a/g {{gatewayClassName: knarr, listeners: [{listener}]}}"));
        let ports: Vec<_> = (0..rules.len())
            .map(|at| format!("{{name: p{at}, port: {}, protocol: TCP}}", at + 1))
            .collect();
        world.line(&format!("service a/s [{}]", ports.join(", ")));
        // Each rule is its own route, and older ones take precedence.
        for (at, rule) in rules.iter().enumerate() {
            let host = Some(rule.host).filter(|host| !host.is_empty());
            let host = host.map_or(String::new(), |host| format!("\"{host}\""));
            let method = rule.method.map_or(String::new(), |method| format!(", method: {method}"));
            let header = rule.header.map_or(String::new(), |value| {
                format!(", headers: [{{name: h, value: \"{value}\"}}]")
            });
            let (kind, value) = rule.path;
            let matches = format!("{{path: {{type: {kind}, value: {value}}}{method}{header}}}");
            world.line(&format!(
                "http a/r{at} {{parentRefs: [{{name: g}}], hostnames: [{host}], rules: \
                 [{{matches: [{matches}], backendRefs: [{{name: s, port: {}}}]}}]}}",
                at + 1
            ));
        }
        let found = world.ask(method, &format!("http://{host}{path} h={header}"));
        let expected = naive(&rules, host, path, method, header);
        let expected = expected.map_or("404".to_owned(), |at| format!("a/s:{} []", at + 1));
        prop_assert_eq!(found, expected);
    }
}
