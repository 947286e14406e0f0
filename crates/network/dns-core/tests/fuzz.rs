//! Fuzzes the readers of queries and of upstream responses.

use knarr_dns_core::{Code, Query, Reply, Zone, addresses_in, kind, least_ttl, set_ttls};
use knarr_fuzz::with_memory_limit;

use crate::golden::headless;

const QUESTIONS: [(&str, u16); 7] = [
    ("s.n.svc.cluster.local", kind::A),
    ("_http._tcp.S.n.svc.cluster.local", kind::SRV),
    ("1.1.42.10.in-addr.arpa", kind::PTR),
    ("1.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.3.4.d.f.ip6.arpa", kind::PTR),
    ("fd43--1.n.pod.cluster.local", kind::AAAA),
    ("cluster.local", kind::ANY),
    ("My Printer.example", kind::TXT),
];

fn queries() -> [Query; 7] {
    QUESTIONS.map(|(name, kind)| Query::new(7, name, kind))
}

/// The name, type and class.
fn question(query: &Query) -> Vec<u8> {
    let mut question = query.bytes()[12..].to_vec();
    // The name ends before the type and class (4 bytes) and the OPT record (11).
    let name = question.len() - 4 - 11;
    question[..name].make_ascii_lowercase();
    question
}

fn check_query(zone: &Zone, known: &[Query], input: &[u8]) -> bool {
    let query = match with_memory_limit(4096, || Query::parse(input)) {
        Ok(query) => query,
        Err(malformed) => {
            assert!(
                Reply::refusal(input, malformed).is_none_or(|reply| reply.len() <= input.len())
            );
            return false;
        }
    };

    let reply = zone.reply(&query, &zone.find(&query.name), query.udp_limit, 0);
    assert!(reply.len() <= query.udp_limit && query.is_answered_by(&reply));

    let forwarded = Query::parse(&query.bytes()).unwrap();
    assert_eq!((forwarded.id, forwarded.key()), (query.id, query.key()));
    for other in known.iter().filter(|other| other.key() == query.key()) {
        assert_eq!(question(other), question(&query), "two questions share a cache entry");
    }
    true
}

fn fuzz_queries(seeds: u64) {
    let zone = headless(3);
    let corpus = queries().map(|query| query.bytes());
    let known = corpus.each_ref().map(|message| Query::parse(message).unwrap());
    knarr_fuzz::run(seeds, &corpus, None, |input| check_query(&zone, &known, input));
}

fn check_response(known: &[Query], input: &[u8]) -> bool {
    let mut aged = input.to_vec();
    let (addresses, ttl) = with_memory_limit(256 + 16 * input.len(), || {
        set_ttls(&mut aged, 10);
        (addresses_in(input), least_ttl(input))
    });
    assert_eq!(addresses_in(&aged), addresses);
    assert!(least_ttl(&aged) <= ttl.map(|ttl| ttl.saturating_sub(10)));
    let Some(query) = known.iter().find(|query| query.is_answered_by(input)) else { return false };
    assert!(query.is_answered_by(&query.adopt(input)));
    true
}

fn fuzz_responses(seeds: u64) {
    let zone = headless(3);
    let known = queries();
    let replies = known.iter().map(|query| zone.reply(query, &zone.find(&query.name), 1232, 0));
    let mut corpus = Vec::from_iter(replies);
    corpus.push(zone.alias(&known[4], "a.example", &["fd00::1".parse().unwrap()], 1232));
    corpus.push(Reply::new(&known[6], Code::ServFail, 512).finish());
    knarr_fuzz::run(seeds, &corpus, None, |input| check_response(&known, input));
}

#[test]
fn mutated_queries_are_refused_or_answered() {
    fuzz_queries(100);
}

#[test]
fn mutated_responses_keep_their_addresses_when_aged() {
    fuzz_responses(100);
}

#[test]
fn different_questions_have_different_cache_keys() {
    let names = ["a b", "a\0b", "é", "ü", "a\\032b", "a\\ b"];
    let mut messages = Vec::from(names.map(|name| Query::new(7, name, kind::A).bytes()));
    let mut any_class = messages[0].clone();
    any_class[20] = 255;
    messages.push(any_class);
    let queries = Vec::from_iter(messages.iter().map(|message| Query::parse(message).unwrap()));
    let keys = std::collections::BTreeSet::from_iter(queries.iter().map(Query::key));
    assert_eq!(keys.len(), queries.len());
}

mod long {
    #[test]
    fn mutated_queries_are_refused_or_answered() {
        super::fuzz_queries(5000);
    }

    #[test]
    fn mutated_responses_keep_their_addresses_when_aged() {
        super::fuzz_responses(5000);
    }
}
