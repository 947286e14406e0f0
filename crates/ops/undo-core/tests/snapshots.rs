//! Bringing back the snapshots of a deleted namespace.

use knarr_api_core::{ApiRequest, Method};
use knarr_history_core::uid;
use knarr_json_core::{Value, json};
use knarr_undo_core::execute;

use crate::server::{Server, assert_has, finish};

const API_VERSION: &str = "snapshot.storage.k8s.io/v1";
const NAMESPACE: &str = "namespaces//shop";
const SNAPSHOT: &str = "/apis/snapshot.storage.k8s.io/v1/namespaces/shop/volumesnapshots/s";
const CONTENT: &str = "/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents/snapcontent-1";

/// Does the snapshot controller's part.
fn report_bound(server: &Server) {
    let mut snapshot = server.get(SNAPSHOT);
    snapshot["status"] = json!({"boundVolumeSnapshotContentName": "snapcontent-1"});
    let request = ApiRequest::new(Method::Put, format!("{SNAPSHOT}/status"), Some(snapshot));
    server.request(request).unwrap();
}

/// A cluster whose namespace was deleted with a snapshot. `holder` is the UID in its content.
fn with_deleted_namespace(holder: impl FnOnce(&Value) -> String) -> Server {
    let server = Server::new();
    let snapshot = json!({"apiVersion": API_VERSION, "kind": "VolumeSnapshot",
        "spec": {"source": {"persistentVolumeClaimName": "data"}}});
    let holder = holder(&server.apply(SNAPSHOT, snapshot));

    let content = json!({"apiVersion": API_VERSION, "kind": "VolumeSnapshotContent",
        "spec": {"driver": "knarr.io/local-path", "deletionPolicy": "Delete",
            "source": {"volumeHandle": "node/pvc-1"},
            "volumeSnapshotRef": {"namespace": "shop", "name": "s", "uid": holder}}});
    server.apply(CONTENT, content);
    report_bound(&server);

    server.remove_shop(&[SNAPSHOT]);
    server
}

#[test]
fn kept_snapshot_comes_back_with_its_namespace_each_time() {
    let server = with_deleted_namespace(|snapshot| uid(snapshot).into());

    for _ in 0..2 {
        let outcome = finish(execute(&mut server.clone(), &server.plan_last(NAMESPACE)));
        assert!(outcome.problems.is_empty() && outcome.differences.is_empty(), "{outcome:?}");

        let snapshot = server.get(SNAPSHOT);
        let source = json!({"volumeSnapshotContentName": "snapcontent-1"});
        assert_eq!(snapshot["spec"]["source"], source);
        assert_eq!(server.get(CONTENT)["spec"]["volumeSnapshotRef"]["uid"], uid(&snapshot));

        report_bound(&server);
        server.remove_shop(&[SNAPSHOT]);
    }
}

#[test]
fn purged_or_foreign_snapshot_is_reported_and_not_recreated() {
    let purged = with_deleted_namespace(|snapshot| uid(snapshot).into());
    purged.remove(&[CONTENT]);
    let foreign = with_deleted_namespace(|_| "earlier-tenant".into());

    for server in [purged, foreign] {
        assert_has(server.undo(NAMESPACE), "a deleted snapshot cannot come back");
        assert!(server.get(SNAPSHOT).is_null());
    }
}
