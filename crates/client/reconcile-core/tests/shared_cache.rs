//! The shared informer's cache: lists, backlogs and convergence of its subscribers.

use std::collections::BTreeMap;
use std::iter::from_fn;

use bytes::Bytes;
use knarr_api_core::ObjectKey;
use knarr_json_core::{Value, json};
use knarr_reconcile_core::{Change, SharedCache, SubscriberId, Subset};
use knarr_test_runner::seeds;

/// An object at an odd revision has the label `odd`.
fn object(name: &str, revision: u64) -> Bytes {
    let labels = if revision % 2 == 1 { json!({"odd": ""}) } else { json!(null) };
    json!({"metadata": {"name": name, "labels": labels}, "at": revision}).to_string().into()
}

fn name(object: &[u8]) -> String {
    serde_json::from_slice::<Value>(object).unwrap()["metadata"]["name"].as_str().unwrap().into()
}

fn put(cache: &mut SharedCache, name: &str, revision: u64) {
    cache.handle(Change::Put(object(name, revision), revision)).unwrap();
}

fn relist(cache: &mut SharedCache, names: &[&str], revision: u64) {
    cache.handle(Change::Restarted(0)).unwrap();
    names.iter().for_each(|name| put(cache, name, revision));
    cache.handle(Change::Synced(revision)).unwrap();
}

fn drain(cache: &mut SharedCache, id: SubscriberId) -> String {
    let show = |change| match change {
        Change::Restarted(_) => "[".to_owned(),
        Change::Put(object, revision) => format!("{}@{revision}", name(&object)),
        Change::Deleted(object, revision) => format!("-{}@{revision}", name(&object)),
        Change::Synced(revision) => format!("]@{revision}"),
    };
    from_fn(|| cache.poll(id)).map(show).collect::<Vec<_>>().join(" ")
}

#[test]
fn late_subscriber_gets_the_cache_and_then_changes() {
    let mut cache = SharedCache::default();
    let early = cache.subscribe(Subset::All);
    assert_eq!(drain(&mut cache, early), "");
    relist(&mut cache, &["a", "b"], 1);
    assert_eq!(drain(&mut cache, early), "[ a@1 b@1 ]@1");
    put(&mut cache, "c", 2);
    cache.handle(Change::Deleted(object("a", 1), 3)).unwrap();
    let late = cache.subscribe(Subset::All);
    assert_eq!(drain(&mut cache, late), "[ b@1 c@2 ]@3");
    put(&mut cache, "b", 4);
    assert_eq!(drain(&mut cache, late), "b@4");
    assert_eq!(drain(&mut cache, early), "c@2 -a@3 b@4");
}

#[test]
fn slow_subscriber_gets_a_relist_instead_of_a_backlog() {
    let mut cache = SharedCache::default();
    relist(&mut cache, &["a", "b"], 1);
    let [slow, fast] = [(); 2].map(|()| cache.subscribe(Subset::All));
    assert!(matches!(cache.poll(slow), Some(Change::Restarted(_))));
    drain(&mut cache, fast);
    for revision in 2..=3000 {
        put(&mut cache, "a", revision);
        assert_eq!(drain(&mut cache, fast), format!("a@{revision}"));
    }
    assert_eq!(drain(&mut cache, slow), "a@1 b@1 ]@1 [ a@3000 b@1 ]@3000");
}

#[test]
fn only_a_complete_relist_replaces_the_cache() {
    let mut cache = SharedCache::default();
    relist(&mut cache, &["a", "b"], 1);
    let early = cache.subscribe(Subset::All);
    drain(&mut cache, early);
    cache.handle(Change::Restarted(0)).unwrap();
    put(&mut cache, "c", 2);
    let late = cache.subscribe(Subset::All);
    assert_eq!(drain(&mut cache, late), "[ a@1 b@1 ]@1");
    assert_eq!(drain(&mut cache, early), "");
    relist(&mut cache, &["b"], 3);
    assert_eq!([early, late].map(|id| drain(&mut cache, id)), ["[ b@3 ]@3"; 2]);
}

#[test]
fn object_that_leaves_a_subset_is_deleted_from_it() {
    let mut cache = SharedCache::default();
    relist(&mut cache, &["a"], 1);
    let odd = cache.subscribe(Subset::Labelled("odd"));
    let named = cache.subscribe(Subset::Named(ObjectKey::new("", "b")));
    assert_eq!([odd, named].map(|id| drain(&mut cache, id)), ["[ a@1 ]@1", "[ ]@1"]);
    [("a", 2), ("b", 4), ("b", 5)].into_iter().for_each(|(name, at)| put(&mut cache, name, at));
    assert_eq!([odd, named].map(|id| drain(&mut cache, id)), ["-a@2 b@5", "b@4 b@5"]);
}

#[test]
fn subscribers_share_the_bytes_of_an_object() {
    let mut cache = SharedCache::default();
    relist(&mut cache, &["a"], 1);
    let [first, second] = [(); 2].map(|()| {
        let id = cache.subscribe(Subset::All);
        let Some(Change::Put(object, _)) = from_fn(|| cache.poll(id)).nth(1) else { panic!() };
        object
    });
    assert_eq!(first.as_ptr(), second.as_ptr());
}

#[test]
fn object_without_a_name_is_rejected() {
    let mut cache = SharedCache::default();
    relist(&mut cache, &[], 1);
    assert!(cache.handle(Change::Put(Bytes::from_static(b"{}"), 2)).is_err());
}

/// Revisions by name.
type State = BTreeMap<String, u64>;

/// A subscriber that applies changes as the node components do.
struct Consumer {
    id: SubscriberId,
    is_odd_only: bool,
    /// The subscriber polls once in this many steps.
    slowness: u64,
    state: State,
    listing: Option<State>,
}

impl Consumer {
    fn poll(&mut self, cache: &mut SharedCache) -> Option<()> {
        let state = self.listing.as_mut().unwrap_or(&mut self.state);
        match cache.poll(self.id)? {
            Change::Put(object, revision) => {
                assert!(state.insert(name(&object), revision) < Some(revision));
            }
            Change::Deleted(object, _) => assert!(state.remove(&name(&object)).is_some()),
            Change::Restarted(_) => assert!(self.listing.replace(State::new()).is_none()),
            Change::Synced(_) => self.state = self.listing.take().unwrap(),
        }
        Some(())
    }
}

/// Lists `server` into the cache. Some lists are interrupted first.
fn list_all(cache: &mut SharedCache, server: &State, random: &mut impl FnMut(u64) -> u64) {
    for count in [random(8) as usize, server.len()] {
        cache.handle(Change::Restarted(0)).unwrap();
        server.iter().take(count).for_each(|(name, revision)| put(cache, name, *revision));
    }
    cache.handle(Change::Synced(0)).unwrap();
}

#[test]
fn every_subscriber_converges_to_the_server() {
    seeds::for_each(20, |seed| {
        let mut generator = knarr_random_core::Random(seed);
        let mut random = |end| generator.below(end);
        let mut cache = SharedCache::default();
        let mut server = State::new();
        let mut consumers: Vec<Consumer> = Vec::new();
        list_all(&mut cache, &server, &mut random);

        for revision in 1..4000 {
            let name = random(30).to_string();
            let change = match random(3) {
                0 => server.remove(&name).map(|old| Change::Deleted(object(&name, old), revision)),
                _ => {
                    server.insert(name.clone(), revision);
                    Some(Change::Put(object(&name, revision), revision))
                }
            };
            match (random(2000), change) {
                // The watch expired and missed this change.
                (0, _) => list_all(&mut cache, &server, &mut random),
                (_, Some(change)) => assert!(cache.handle(change).unwrap()),
                (_, None) => {}
            }

            if random(300) == 0 {
                let is_odd_only = random(2) == 0;
                let slowness = [1, 2, 50][random(3) as usize];
                let subset = if is_odd_only { Subset::Labelled("odd") } else { Subset::All };
                let id = cache.subscribe(subset);
                let state = State::new();
                consumers.push(Consumer { id, is_odd_only, slowness, state, listing: None });
            }
            for consumer in consumers.iter_mut().filter(|it| random(it.slowness) == 0) {
                consumer.poll(&mut cache);
            }
        }

        for mut consumer in consumers {
            while consumer.poll(&mut cache).is_some() {}
            let mut expected = server.clone();
            expected.retain(|_, revision| !consumer.is_odd_only || *revision % 2 == 1);
            assert_eq!((consumer.state, consumer.listing), (expected, None));
        }
    });
}
