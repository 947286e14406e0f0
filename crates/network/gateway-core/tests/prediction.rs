//! The dry run's prediction for the objects in `prediction.yaml`.

use knarr_gateway_core::{Config, Key, PredictionSettings, predict};
use knarr_json_core::{Value, json};

use crate::ingress_annotations::ingress;
use crate::world::{has_certificate, key_pair};

fn problems(classes: &[&str], default_certificate: Option<Key>) -> Vec<String> {
    let mut objects: Vec<Value> = serde_saphyr::from_str(include_str!("prediction.yaml")).unwrap();
    for object in &mut objects {
        object["metadata"].as_object_mut().unwrap().entry("namespace").or_insert(json!("a"));
        if let Some(host) = object["host"].as_str() {
            object["spec"]["rules"] = ingress(host, &["/"], &[])["rules"].take();
            object["apiVersion"] = "networking.k8s.io/v1".into();
        }
    }

    let settings = PredictionSettings {
        config: Config { http_port: 80, https_port: 443, default_certificate, ..Config::default() },
        ingress_classes: classes.iter().map(ToString::to_string).collect(),
        read_key_pair: key_pair,
        has_certificate,
    };
    let problems = predict(&objects.iter().collect::<Vec<_>>(), &settings).into_iter();
    problems.map(|it| format!("{:?} {} {}: {}", it.effect, it.kind, it.name, it.message)).collect()
}

#[test]
fn prediction_lists_every_outage_and_lost_protection() {
    let expected = [
        "LosesProtection ConfigMap ingress-nginx-controller: knarr ignores global-auth-url",
        "LosesProtection TLSOption default: client certificates will not be required",
        "NotServed Ingress sso: router.middlewares: Middleware a/sso: knarr does not implement",
        "NotServed Ingress vpn: traefik.ingress.kubernetes.io/router.entrypoints names none",
        "NotServed Ingress second: The host fine is not served: another namespace owns it",
        "NotServed IngressRoute route: only Traefik serves it",
        "NotServed NetworkPolicy by-label: it admits the Pods of traefik",
        "NotServed NetworkPolicy by-namespace: it admits the Pods of ingress-nginx",
        "PartlyServed Ingress borrower: Traefik connects to Service web with https",
        "SelfSignedCertificate Ingress no-secret: no-secret has no valid Secret",
        "SelfSignedCertificate Ingress too-deep: a.b.w.example has no valid Secret",
        "SelfSignedCertificate Ingress borrower: Secret a/wild has a certificate for b.w.example",
        "Warning ConfigMap ingress-nginx-controller: knarr ignores hsts-include-subdomains",
        "Warning Ingress buffers: knarr does not implement and ignores",
        "Warning Ingress gzip: Middleware a/gzip is ignored",
    ];

    let actual = problems(&["nginx", "traefik"], None);
    let fits = actual.iter().zip(expected).all(|(actual, start)| actual.starts_with(start));
    assert!(fits && actual.len() == expected.len(), "{actual:#?}");
}

#[test]
fn prediction_follows_the_flags() {
    let found = problems(&["traefik"], Some(Key::new("a", "wild"))).join("\n");
    assert!(!found.contains("SelfSigned") && !found.contains("by-namespace"), "{found}");
    assert!(
        found.contains("NotServed Ingress buffers: IngressClass \"nginx\" does not"),
        "{found}"
    );
    assert!(found.contains("Warning ConfigMap ingress-nginx-controller"), "{found}");
}
