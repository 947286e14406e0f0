//! Counts the work of the writes that start a Pod. `examples/pod_writes.rs` times them.

use std::sync::Arc;

use knarr_fuzz::count_allocations;

use crate::cluster::pod_life;

/// The most allocations of each write, about a tenth above the current number.
const MAX_ALLOCATIONS: [usize; 6] = [1800, 530, 910, 1060, 300, 370];

#[test]
fn writes_stay_within_their_allocation_budgets() {
    let mut cluster = pod_life::cluster();
    let mut count = |number| {
        pod_life::writes(number).map(|(name, sent)| {
            let (response, count) = count_allocations(|| cluster.call(sent.request(), &sent.body));
            assert!(response.code < 300, "{name}");
            count
        })
    };
    // The first Pod loads the schema.
    let [_, counts] = [0, 1].map(&mut count);
    assert!(counts.iter().zip(MAX_ALLOCATIONS).all(|(count, max)| *count <= max), "{counts:?}");
}

#[test]
fn writes_of_a_new_pod_do_not_decode_it_again() {
    let mut cluster = pod_life::cluster();
    let decoded = pod_life::writes(0).map(|(name, sent)| {
        let before = cluster.views.written.misses();
        cluster.call(sent.request(), &sent.body);
        (name, cluster.views.written.misses() - before)
    });
    assert!(
        decoded.iter().all(|(name, count)| *count == u64::from(*name == "Lease")),
        "{decoded:?}"
    );
}

#[test]
fn kept_tree_and_decoded_bytes_lead_to_the_same_object() {
    let mut keeping = pod_life::cluster();
    let mut decoding = pod_life::cluster();
    for (name, sent) in pod_life::writes(0) {
        Arc::make_mut(&mut decoding.views).written = Arc::default();
        let [kept, decoded] =
            [&mut keeping, &mut decoding].map(|it| it.call(sent.request(), &sent.body).bytes());
        assert_eq!(kept, decoded, "{name}");
    }
}
