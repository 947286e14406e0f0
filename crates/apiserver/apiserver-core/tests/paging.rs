//! Paged lists: the same pages from memory and from the past, at about the cost of each page.

use base64::Engine as _;
use knarr_apiserver_core::Method;
use knarr_json_core::{Value, json};

use crate::cluster::{Cluster, ScriptRequest};

const PATH: &str = "/api/v1/namespaces/default/configmaps";
const OBJECTS: usize = 300;

fn create(cluster: &mut Cluster, name: &str, label: usize) {
    let metadata =
        json!({"name": name, "namespace": "default", "labels": {"l": label.to_string()}});
    cluster.create(&json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}));
}

/// Follows the continue tokens from `first`, and returns the remaining pages.
fn rest(cluster: &mut Cluster, query: &str, first: &Value) -> Vec<Value> {
    let mut pages: Vec<Value> = Vec::new();
    while let Some(token) = pages.last().unwrap_or(first)["metadata"]["continue"].as_str() {
        let page = cluster.get(&format!("{PATH}?{query}&continue={token}"));
        pages.push(page);
    }
    pages
}

/// Moves all history out of memory, as the store's archive does.
fn archive(cluster: &mut Cluster) {
    let whole = cluster.keyspace().clone();
    cluster.archive = Some(whole);
    cluster.keyspace().trim(0);
}

#[test]
fn pages_from_history_match_memory_and_read_a_bounded_key_count() {
    // The query, the number of later pages, and the most keys that they may read from the past.
    let cases = [("limit=10", 29, 29 * 11), ("limit=2&labelSelector=l%3D0", 7, 8 * OBJECTS)];
    for (query, pages, keys) in cases {
        let mut cluster = Cluster::new();
        (0..OBJECTS).for_each(|index| create(&mut cluster, &format!("c{index:03}"), index % 20));
        let first = cluster.get(&format!("{PATH}?{query}"));
        (0..20).for_each(|index| create(&mut cluster, &format!("c{:03}-later", index * 13), 0));

        let expected = rest(&mut cluster, query, &first);
        assert_eq!(expected.len(), pages);
        archive(&mut cluster);
        assert_eq!(rest(&mut cluster, query, &first), expected);
        assert!((1..=keys).contains(&cluster.past_keys), "{query}: {}", cluster.past_keys);
    }
}

#[test]
fn remaining_item_count_is_computed_only_on_the_first_page() {
    let mut cluster = Cluster::new();
    (0..OBJECTS).for_each(|at| create(&mut cluster, &format!("c{at:03}"), 0));
    let first = cluster.get(&format!("{PATH}?limit=10"));
    let before = cluster.counted_keys();
    let pages = rest(&mut cluster, "limit=10", &first);
    let remaining = pages.iter().filter_map(|page| page["metadata"]["remainingItemCount"].as_u64());
    assert!(remaining.eq((1..=28).rev().map(|pages| pages * 10)));
    // The seat estimate counts up to one page.
    assert!(cluster.counted_keys() - before <= OBJECTS, "{}", cluster.counted_keys() - before);
}

#[test]
fn continue_token_without_a_count_yields_remaining_item_count() {
    let mut cluster = Cluster::new();
    (0..30).for_each(|at| create(&mut cluster, &format!("c{at:03}"), 0));
    let token = json!({"v": "meta.k8s.io/v1", "rv": cluster.snapshot().revision().0,
        "start": "/registry/configmaps/default/c004"});
    let token = base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(token.to_string());
    create(&mut cluster, "later", 0);
    for _ in ["memory", "past"] {
        let page = cluster.get(&format!("{PATH}?limit=5&continue={token}"));
        assert_eq!(page["metadata"]["remainingItemCount"], 20);
        archive(&mut cluster);
    }
}

#[test]
fn page_with_a_sparse_selector_reads_history_at_most_three_times() {
    let mut cluster = Cluster::new();
    let query = "limit=1&labelSelector=l%3D0";
    (0..OBJECTS).for_each(|at| create(&mut cluster, &format!("c{at:03}"), usize::from(at > 1)));
    let first = cluster.get(&format!("{PATH}?{query}"));
    create(&mut cluster, "later", 1);
    archive(&mut cluster);
    assert_eq!(rest(&mut cluster, query, &first).len(), 1);
    // 2 keys, 16 keys, and the rest. One more step would add 128.
    assert!((OBJECTS..OBJECTS + 50).contains(&cluster.past_keys), "{}", cluster.past_keys);
}

#[test]
fn continue_token_with_a_resource_version_is_rejected() {
    let mut cluster = Cluster::new();
    ["a", "b"].iter().for_each(|name| create(&mut cluster, name, 0));
    let first = cluster.get(&format!("{PATH}?limit=1"));
    let token = first["metadata"]["continue"].as_str().unwrap();
    for (version, code) in [("0", 200), ("5", 400)] {
        let target = format!("{PATH}?continue={token}&resourceVersion={version}");
        assert_eq!(cluster.respond(&ScriptRequest::new(Method::Get, &target)).code, code);
    }
}
