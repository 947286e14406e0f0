//! The watches that the shell may compress.

use knarr_api_core::Features;
use knarr_api_core::KubernetesVersion::{V1_36, V1_37};
use knarr_apiserver_core::{Body, Method};

use crate::cluster::{Cluster, ScriptRequest};

#[test]
fn only_a_watch_list_allows_compression_and_only_from_1_37() {
    let initial_events = "&sendInitialEvents=true&resourceVersionMatch=NotOlderThan";
    for (version, options, expected) in
        [(V1_36, initial_events, false), (V1_37, initial_events, true), (V1_37, "", false)]
    {
        let mut cluster = Cluster::with_features(Features::of(version));
        let target = format!("/api/v1/pods?watch=true&allowWatchBookmarks=true{options}");

        let response = cluster.respond(&ScriptRequest::new(Method::Get, &target));
        let Body::Watch(spec) = response.body else { panic!("{target} is refused") };
        assert_eq!(spec.allows_compression, expected, "{version} {target}");
    }
}
