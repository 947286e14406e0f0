//! Tests that a mirror equals its source, even if events are delivered repeatedly.

use bytes::Bytes;
use knarr_mvcc_core::*;

use crate::script;

const ALL: &str = "txn [ ] [ put a 1 ; put b 1 ]
put a 2
del a
txn [ ] [ put b 2 ; txn [ ] [ put c 1 ] ]
put a 3
del *";

#[test]
fn mirror_ignores_replayed_events() {
    let mut original = Keyspace::new();
    let mut mirror = Keyspace::new();
    let every_key = KeyRange::prefix(Bytes::new());
    let start = Revision(1);

    for (index, line) in (1..).zip(ALL.lines()) {
        let txn = script::txn(&mut script::words(line));
        original.apply(index, &Command::Txn(txn)).unwrap();
        // Replays from the start each time: known events must not be applied twice.
        let changes =
            original.events(&every_key, start, original.revision(), usize::MAX).unwrap().events;
        for step in changes.chunk_by(|a, b| a.revision == b.revision) {
            let changes = step.iter().map(|event| (event.key.clone(), event.new.clone()));
            mirror.mirror(step[0].revision, changes.collect());
        }

        let shown = |keyspace: &Keyspace| {
            let events =
                keyspace.events(&every_key, start, keyspace.revision(), usize::MAX).unwrap();
            let at = |at| keyspace.range(&every_key, Revision(at), 0).unwrap();
            let states: Vec<_> = (1..=keyspace.revision().0).map(at).collect();
            (events, states, keyspace.live_bytes())
        };
        assert_eq!(shown(&mirror), shown(&original), "after {line}");
    }
}
