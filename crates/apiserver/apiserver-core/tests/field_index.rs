//! Lists of Pods by phase and of Events by type: they equal a scan, and read only their matches.

use knarr_apiserver_core::Method;
use knarr_json_core::json;
use knarr_random_core::Random;

use crate::cluster::{Cluster, KEYS_READ, ScriptRequest};

const OBJECTS: usize = 60;

/// Checks the index of `values[0]` while objects change between the values, and are deleted.
fn check(resource: &str, field: &str, values: [&str; 3], paths: &[&str]) {
    let mut cluster = Cluster::new();
    let mut random = Random(1);
    let [wanted, second, third] = values;

    for step in 0..4 * OBJECTS {
        let index = if step < OBJECTS { step } else { random.index(OBJECTS) };
        let namespace = ["x", "x-y"][index % 2];
        let name = format!("o{index}");
        let value = random.pick(&[wanted, second, second, second, second, third]);
        let (kind, rest) = match resource {
            "pods" => ("Pod", format!(r#""spec":{{}},"status":{{"phase":"{value}"}}"#)),
            _ => ("Event", format!(r#""type":"{value}""#)),
        };
        let metadata = json!({"name": name, "namespace": namespace});
        let object =
            format!(r#"{{"kind":"{kind}","apiVersion":"v1","metadata":{metadata},{rest}}}"#);
        cluster.put(&format!("/registry/{resource}/{namespace}/{name}"), object.into());

        if step % 10 != 9 || step < OBJECTS {
            continue;
        }
        let target = format!("/api/v1/namespaces/{namespace}/{resource}/{name}");
        assert_eq!(cluster.respond(&ScriptRequest::new(Method::Delete, &target)).code, 200);

        for path in paths {
            let scan = format!("{path}?fieldSelector={field}!={second},{field}!={third}");
            let expected = cluster.get(&scan);
            KEYS_READ.set(0);
            assert_eq!(cluster.get(&format!("{path}?fieldSelector={field}={wanted}")), expected);
            let matches = expected["items"].as_array().unwrap().len();
            assert!(KEYS_READ.get() <= matches + 2, "{path}: read {} keys", KEYS_READ.get());
        }
    }

    // An object that cannot be read fails the list, as it does without the index.
    cluster.encrypt(&format!("/registry/{resource}/x/o0"));
    let target = format!("{}?fieldSelector={field}={wanted}", paths[0]);
    assert_eq!(cluster.respond(&ScriptRequest::new(Method::Get, &target)).code, 500);
}

#[test]
fn list_of_pods_by_phase_reads_only_the_matches() {
    let paths = ["/api/v1/pods", "/api/v1/namespaces/x/pods"];
    check("pods", "status.phase", ["Pending", "Running", "Failed"], &paths);
}

#[test]
fn list_of_warning_events_reads_only_the_matches() {
    let paths = ["/api/v1/events", "/apis/events.k8s.io/v1/namespaces/x/events"];
    check("events", "type", ["Warning", "Normal", "Other"], &paths);
}
