//! `/statusz` and `/flagz`. Field names and status codes are those of upstream's `v1beta1`.

use jiff::Timestamp;
use knarr_api_core::{Feature, Features, KubernetesVersion, kubernetes_version};
use knarr_json_core::{Value, json};
use knarr_metrics_core::zpages::{Component, Process, ZPage};

fn get(features: Features, path: &str, accept: &str) -> Option<ZPage> {
    let flags = [(Component::PROXY, [("v".to_owned(), "2".to_owned())].into())].into();
    let process = Process { started: Timestamp::UNIX_EPOCH, features, flags };
    process.page(Component::PROXY, path, accept, Timestamp::from_second(3725).unwrap())
}

fn object(kind: &str) -> Value {
    let accept = format!("application/json;v=v1beta1;g=config.k8s.io;as={kind}");
    let page = get(Features::default(), &format!("/{}", kind.to_lowercase()), &accept).unwrap();
    assert_eq!(page.content_type, "application/json");
    serde_json::from_str(&page.body).unwrap()
}

#[test]
fn structured_pages_have_upstream_fields() {
    let flagz = json!({"kind": "Flagz", "apiVersion": "config.k8s.io/v1beta1",
        "metadata": {"name": "kube-proxy"}, "flags": {"v": "2"}});
    assert_eq!(object("Flagz"), flagz);
    let statusz = object("Statusz");
    assert_eq!(statusz["startTime"], "1970-01-01T00:00:00Z");
    assert_eq!(statusz["uptimeSeconds"], 3725);
    assert_eq!(statusz["emulationVersion"], kubernetes_version!(short));
    assert_eq!(statusz["paths"], json!(["/flagz", "/metrics", "/proxyMode"]));
}

#[test]
fn statusz_shows_the_served_version() {
    let page = get(Features::of(KubernetesVersion::V1_37), "/statusz", "").unwrap();
    assert!(page.body.contains("Binary version: 1.37.0\nEmulation version: 1.37\n"), "{page:?}");
}

#[test]
fn page_is_text_unless_the_client_names_its_kind() {
    for accept in ["", "text/plain", "application/json, */*"] {
        let page = get(Features::default(), "/statusz", accept).unwrap();
        assert!(page.body.contains("Up: 1 hr 02 min 05 sec\n"), "{accept}: {page:?}");
    }
    for accept in ["application/json", "application/json;v=v1beta1;g=config.k8s.io;as=Flagz"] {
        assert_eq!(get(Features::default(), "/statusz", accept).unwrap().code, 406, "{accept}");
    }
}

#[test]
fn page_of_a_disabled_gate_is_not_served() {
    let features = Features::default().with(Feature::ComponentFlagz, false);
    assert_eq!(get(features, "/flagz", ""), None);
    assert!(!get(features, "/statusz", "").unwrap().body.contains("/flagz"));
    assert_eq!(get(Features::default(), "/other", ""), None);
}
