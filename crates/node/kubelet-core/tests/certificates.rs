//! The `clusterTrustBundle` and `podCertificate` projected volume sources.

use knarr_api_core::KubernetesVersion::{V1_36, V1_37};
use knarr_api_core::{Feature, Features, pem};
use knarr_json_core::{Value, json};
use knarr_kubelet_core::env::{DownwardContext, Sources};
use knarr_kubelet_core::pod_certificates::{self, Outcome, PrivateKey, outcome};
use knarr_kubelet_core::trust_bundles::{self, TrustBundles};
use knarr_kubelet_core::volumes::{Content, File, Medium, Need, contents};

fn files(source: &Value, sources: &Sources) -> Result<Vec<File>, String> {
    let volume = json!({"name": "v", "projected": {"sources": [{}, source]}});
    let container = json!({"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let pod = json!({"spec": {"containers": [container], "volumes": [volume],
        "securityContext": {"runAsUser": 7}}});
    let pod = knarr_json_core::from_value(pod).unwrap();

    match contents(&pod, sources, &DownwardContext::default())
        .map_err(|error| error.message)?
        .remove(0)
        .1
    {
        Content::Files(Medium::Memory(_), files, _) => Ok(files),
        other => panic!("{other:?}"),
    }
}

/// A PEM block for each letter.
fn chain(letters: &str) -> String {
    letters.bytes().map(|letter| pem::encode(pem::CERTIFICATE, &[letter])).collect()
}

#[test]
fn cluster_trust_bundles_are_selected_and_merged() {
    let mut bundles = TrustBundles::default();
    for (name, signer, stage, anchors) in [
        ("one", "a.io/s", "live", "ba"),
        ("two", "a.io/s", "next", "bc"),
        ("x", "x.io/s", "live", "x"),
    ] {
        bundles.put(&json!({"metadata": {"name": name, "labels": {"stage": stage}},
            "spec": {"signerName": signer, "trustBundle": format!("note\n{}", chain(anchors))}}));
    }

    let sources = Sources { trust_bundles: Some(bundles), ..Sources::default() };
    let live = json!({"matchLabels": {"stage": "live"}});

    for (mut source, expected) in [
        (json!({"name": "two"}), Some("bc")),
        (json!({"name": "none"}), None),
        (json!({"name": "none", "optional": true}), Some("")),
        (json!({"signerName": "a.io/s", "labelSelector": {}}), Some("abc")),
        (json!({"signerName": "a.io/s", "labelSelector": live}), Some("ab")),
        (json!({"signerName": "a.io/s"}), None),
        (json!({"signerName": "a.io/s", "optional": true}), Some("")),
    ] {
        source["path"] = "p".into();
        let source = json!({"clusterTrustBundle": source});
        let found = files(&source, &sources).ok().map(|mut files| files.remove(0).bytes);
        assert_eq!(found, expected.map(|letters| chain(letters).into_bytes()), "{source}");
        // Optional or not, an unsynced cache is no reason to write an empty file.
        assert!(files(&source, &Sources::default()).is_err());
    }
}

#[test]
fn issued_pod_certificate_is_projected_with_its_key() {
    let key = PrivateKey::from_pkcs8(b"secret");
    assert_eq!(outcome(&json!({}), &key), None);

    let request = json!({"status": {"conditions": [{"type": "Issued"}],
        "certificateChain": format!("note\n{}", chain("li")),
        "beginRefreshAt": "2026-01-01T00:30:00Z", "notAfter": "2026-01-01T01:00:00Z"}});
    let Some(Outcome::Issued(credential)) = outcome(&request, &key) else { panic!("not issued") };
    assert_eq!(credential.refresh_at(599).to_string(), "2026-01-01T00:34:59Z");

    let certificates = [(Need::Certificate("v".into(), 1), credential)].into();
    let sources = Sources { certificates, ..Sources::default() };
    let key = pem::encode("PRIVATE KEY", b"secret");
    assert!(!format!("{sources:?}").contains(key.lines().nth(1).unwrap()));

    let source = json!({"podCertificate": {"signerName": "a.io/s", "keyType": "ED25519",
        "credentialBundlePath": "b", "keyPath": "k", "certificateChainPath": "c"}});
    let file = |(path, text): (&str, String)| File {
        path: path.into(),
        bytes: text.into(),
        mode: 0o600,
        owner: Some(7),
    };
    let expected = [("b", key.clone() + &chain("li")), ("k", key), ("c", chain("li"))].map(file);
    assert_eq!(files(&source, &sources).unwrap(), expected);
}

#[test]
fn stable_certificate_apis_are_used_where_the_version_has_them() {
    let gates = Features::default()
        .with(Feature::ClusterTrustBundle, true)
        .with(Feature::PodCertificateRequest, true);

    for (features, expected) in [
        (gates.at(V1_36), "certificates.k8s.io/v1beta1"),
        (gates.at(V1_37), "certificates.k8s.io/v1"),
        (Features::of(V1_37), "certificates.k8s.io/v1"),
    ] {
        assert_eq!(trust_bundles::resource(features).api_version, expected);
        assert_eq!(pod_certificates::resource(features).api_version, expected);

        let pod = knarr_typed_core::Pod::default();
        let source = Default::default();
        let objects = (&Value::Null, &Value::Null);
        let request = pod_certificates::request(&pod, &source, objects, b"stub", features);
        assert_eq!(request["apiVersion"], expected);
        assert_eq!(request["spec"]["stubPKCS10Request"], "c3R1Yg==");
    }
}
