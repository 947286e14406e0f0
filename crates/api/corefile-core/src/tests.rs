//! Reports and limits. `knarr-dns` compares the answers with CoreDNS's.

extern crate std;

use alloc::string::ToString;

use knarr_json_core::json;
use proptest::prelude::*;

use super::*;

fn custom(key: &str, text: &str) -> Custom {
    Custom::new(&json!({"data": {key: text}}))
}

fn action(custom: &Custom, name: &str) -> Option<Action> {
    let question = Question { name, kind: record::A, client: [10, 42, 0, 5].into() };
    custom.decide(question, &|name| name.ends_with(".cluster.local")).map(|it| it.action)
}

#[test]
fn unsupported_parts_are_reported_with_key_and_line() {
    for (key, text, expected) in [
        ("a.override", "errors\nlog", "a.override, line 2: `log` is ignored: the plugin is not"),
        ("a.override", "rewrite type AAAA A", "only `name` rules are supported"),
        ("a.override", "rewrite name regex ( a", "invalid expression (: error: unclosed group"),
        ("a.override", "forward . dns.example", "\"dns.example\" is not an IP address"),
        ("a.override", "lan:53 {\nerrors\n}", "a server block needs a key that ends in .server"),
        ("a.server", "hosts {\n192.0.2.1 a.lan\n}", "a plugin needs a key that ends in .override"),
        ("a.override", "hosts {\n192.0.2.1 *.lan\n}", "has no wildcards"),
        ("a.override", "file /etc/db example.com", "/etc/db is not /etc/coredns/custom/KEY"),
        ("a.override", "template IN A {\nanswer \"{{ .Remote }}\"\n}", "`{{ .Remote }}` is not"),
        ("a.override", "template IN A {\nanswer \"{{ .Name }} IN A b\"\n}", "unsupported A record"),
        ("a.override", "hosts {\n1.2.3.4 a", "a.override is ignored: the block in line 1 has no"),
        ("a.override", "hosts {\n1.2.3 a\n1.2.3.4 b\n}", "line 2: \"1.2.3\" is not an IP address"),
        ("a.server", "a.b:5353 {\nlog\n}", "only DNS on port 53 is served"),
        ("a.server", ".:53 {\nlog\n}", "use a key that ends in .override"),
        ("a.server", "a.b {\nview x {\nexpr 1\n}\n}", "`view` is not supported"),
        ("a.server", "forward . 1.1.1.1", "use a key that ends in .override"),
        ("Corefile", "", "Corefile is ignored: it ends in neither"),
    ] {
        let problems = custom(key, text).problems;
        assert!(problems.len() == 1 && problems[0].contains(expected), "{text}: {problems:?}");
    }
}

#[test]
fn unreadable_acl_refuses_its_zones_only() {
    let custom = custom("a.override", "acl corp.example {\nallow net 10.0.0.0/33\nblock\n}");
    assert!(custom.problems[0].contains("`acl` refuses all queries"));
    assert_eq!(action(&custom, "db.corp.example"), Some(Action::empty(Rcode::Refused)));
    assert_eq!(action(&custom, "example.com"), None);
}

#[test]
fn zone_with_an_unsupported_plugin_is_not_forwarded_to_the_default_resolvers() {
    let custom = custom("a.server", "corp.example {\netcd\n}");
    assert_eq!(action(&custom, "db.corp.example"), Some(Action::empty(Rcode::ServFail)));
}

/// As in CoreDNS's source. Version 1.8 sends no response.
#[test]
fn template_without_a_match_or_fallthrough_fails() {
    let custom = custom("a.override", "template IN A example.com {\nmatch ^www\n}");
    assert_eq!(action(&custom, "db.example.com"), Some(Action::empty(Rcode::ServFail)));
}

#[test]
fn override_leaves_other_names_and_the_cluster_zone_alone() {
    let custom = custom("a.override", "hosts {\n192.0.2.1 nas\n}\nforward lan 192.0.2.53");
    assert_eq!(action(&custom, "example.com"), None);
    let forward_all =
        self::custom("a.override", "forward . tls://9.9.9.9 {\ntls_servername dns.example\n}");
    assert_eq!(action(&forward_all, "web.a.svc.cluster.local"), None);
    let server = Upstream { address: ([9; 4], 853).into(), tls_name: Some("dns.example".into()) };
    assert_eq!(action(&forward_all, "example.com"), Some(Action::Forward([server].into())));
}

#[test]
fn rewrites_cannot_grow_a_name_beyond_its_limit() {
    let custom = custom("a.override", &"rewrite continue name regex (.*) {1}{1}\n".repeat(300));
    assert_eq!(custom.problems.len(), MAX_PROBLEMS);
    assert_eq!(action(&custom, "example.com"), Some(Action::empty(Rcode::ServFail)));
}

const WORDS: &str = "a.b { } { } \n \n \n \" # ( ) ; * @ . é 53 IN A TXT SOA CNAME 192.0.2.1 hosts \
    rewrite name regex template answer {{ }} .Name forward acl block type net file \
    /etc/coredns/custom/db $ORIGIN $TTL fallthrough";

proptest! {
    #[test]
    fn arbitrary_configurations_do_not_panic(
        words in prop::collection::vec(
            prop::sample::select(Vec::from_iter(WORDS.split(' '))),
            0..40,
        ),
    ) {
        let text = words.join(" ");
        let server = "a.b {\nfile /etc/coredns/custom/db\n".to_string() + &text + "\n}";
        let data = json!({"a.override": text, "b.server": text, "c.server": server, "db": text});
        let custom = Custom::new(&json!({"data": data}));
        for name in ["", "a.b", "x.a.b"] {
            action(&custom, name);
        }
    }
}

/// RFC 4592, section 2.2.2. CoreDNS 1.8 applies the wildcard.
#[test]
fn wildcard_does_not_cover_an_empty_non_terminal() {
    let zone = "@ IN SOA ns hostmaster 1 1 1 1 1\n* IN A 192.0.2.1\na.b IN A 192.0.2.2";
    let data = json!({"a.server": "lan {\nfile /etc/coredns/custom/db\n}", "db": zone});
    let custom = Custom::new(&json!({"data": data}));
    assert_eq!(action(&custom, "b.lan"), Some(Action::empty(Rcode::NoError)));
    assert_eq!(action(&custom, "x.b.lan"), Some(Action::empty(Rcode::NxDomain)));
}
