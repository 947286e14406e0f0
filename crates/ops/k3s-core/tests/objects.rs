//! Which objects an import drops, and how it edits the others.

use knarr_json_core::{Value, json};
use knarr_k3s_core::objects::{self, Objects, Options, Report, keep_default_class};

fn adapt(objects: &mut Objects) -> Report {
    objects::adapt(objects, &Options { data_dir: "/k3s", ingress_classes: &[] })
}

/// Objects by key from YAML. `PACKAGED NAME` and `OF_TRAEFIK` stand for the annotations of k3s's
/// manifests and of its Traefik's release.
fn parse(text: &str) -> Objects {
    let packaged = "objectset.rio.cattle.io/owner-gvk: 'k3s.cattle.io/v1, Kind=Addon', \
                    objectset.rio.cattle.io/owner-name:";
    let release = "meta.helm.sh/release-name: traefik, meta.helm.sh/release-namespace: kube-system";
    let text = text.replace("PACKAGED", packaged).replace("OF_TRAEFIK", release);
    knarr_json_core::from_value(knarr_yaml_core::to_json(text.as_bytes()).unwrap()).unwrap()
}

#[track_caller]
fn assert_lines<'a>(lines: impl IntoIterator<Item = &'a String>, starts: &[&str]) {
    let lines = Vec::from_iter(lines);
    let fits = lines.iter().zip(starts).all(|(line, start)| line.starts_with(start));
    assert!(fits && lines.len() == starts.len(), "{lines:#?}");
}

const TRAEFIK: &str = "
/registry/helm.cattle.io/helmcharts/kube-system/traefik:
  apiVersion: helm.cattle.io/v1
  kind: HelmChart
  metadata: {name: traefik, namespace: kube-system, annotations: {PACKAGED traefik}}";

fn object(kind: &str, name: &str, addon: &str, owner: &str) -> (String, Value) {
    let mut metadata = json!({"name": name, "namespace": "kube-system", "uid": name});
    if !addon.is_empty() {
        metadata["annotations"] = json!({"objectset.rio.cattle.io/owner-name": addon,
            "objectset.rio.cattle.io/owner-gvk": "k3s.cattle.io/v1, Kind=Addon"});
    }
    if !owner.is_empty() {
        metadata["ownerReferences"] = json!([{"uid": owner}]);
    }
    (name.to_owned(), json!({"apiVersion": "v1", "kind": kind, "metadata": metadata}))
}

#[test]
fn k3s_add_ons_and_their_pods_are_removed_but_data_is_kept() {
    let mut objects = Objects::from([
        object("Deployment", "coredns", "coredns", ""),
        object("ReplicaSet", "b-set", "", "coredns"),
        object("Pod", "a-pod", "", "b-set"),
        object("Namespace", "space", "coredns", "coredns"),
        object("PersistentVolume", "volume", "local-storage", "a-pod"),
        object("PersistentVolumeClaim", "claim", "", "a-pod"),
        object("Deployment", "shop", "shop", "coredns"),
        object("Pod", "shop-pod", "", "shop"),
        ("/registry/secrets/kube-system/n.node-password.k3s".to_owned(), Value::Null),
        ("/registry/secrets/default/k3s-serving".to_owned(), Value::Null),
    ]);

    adapt(&mut objects);
    let kept: Vec<_> = objects.keys().collect();
    let secret = "/registry/secrets/default/k3s-serving";
    assert_eq!(kept, [secret, "claim", "shop", "shop-pod", "space", "volume"]);
    assert!(objects[secret].is_null());

    let owners = |name: &str| &objects[name]["metadata"]["ownerReferences"];
    assert!(["claim", "shop", "space", "volume"].iter().all(|name| *owners(name) == json!([])));
    assert_eq!(*owners("shop-pod"), json!([{"uid": "shop"}]));
}

#[test]
fn claim_outlives_an_unreadable_owner_and_encryption_is_reported() {
    let mut objects = Objects::from([
        object("PersistentVolumeClaim", "claim", "", "unreadable"),
        object("PersistentVolumeClaim", "scratch", "", "pod"),
        object("Pod", "pod", "", ""),
        ("/registry/persistentvolumes/a".to_owned(), Value::Null),
        ("/registry/secrets/default/a".to_owned(), Value::Null),
    ]);
    assert_lines(&adapt(&mut objects).unsupported, &["1 encrypted objects"]);
    assert_eq!(objects["claim"]["metadata"]["ownerReferences"], json!([]));
    assert_eq!(objects["scratch"]["metadata"]["ownerReferences"], json!([{"uid": "pod"}]));
}

#[test]
fn only_the_traefik_of_k3s_is_removed_and_objects_for_sites_are_kept() {
    let release = "
deployment: {kind: Deployment, metadata: {annotations: {OF_TRAEFIK}}}
dashboard: {kind: IngressRoute, metadata: {name: traefik-dashboard, annotations: {OF_TRAEFIK}}}
middleware: {kind: Middleware, metadata: {annotations: {OF_TRAEFIK}}}
/registry/secrets/kube-system/sh.helm.release.v1.traefik.v1:
/registry/secrets/kube-system/sh.helm.release.v1.traefik-crd.v12:
/registry/secrets/kube-system/sh.helm.release.v1.traefik-auth.v1:
config:
  {apiVersion: helm.cattle.io/v1, kind: HelmChartConfig,
   metadata: {name: traefik, namespace: kube-system}}";

    let mut objects = parse(release);
    assert_eq!((adapt(&mut objects), objects.len()), (Report::default(), 7));

    objects.extend(parse(TRAEFIK));
    assert_lines(&adapt(&mut objects).unsupported, &["HelmChartConfig kube-system/traefik: "]);
    assert_lines(
        objects.keys(),
        &["/registry/secrets/kube-system/sh.helm.release.v1.traefik-auth", "middleware"],
    );
}

#[test]
fn helm_charts_and_releases_are_kept_without_their_installers() {
    let mut objects = parse(
        "
/registry/helm.cattle.io/helmcharts/a/shop:
  apiVersion: helm.cattle.io/v1
  kind: HelmChart
  metadata: {name: shop, namespace: a, finalizers: [wrangler.cattle.io/on-helm-chart-remove, own]}
/registry/secrets/a/chart-values-shop:
/registry/secrets/a/chart-values-own:
/registry/secrets/a/sh.helm.release.v1.shop.v1:
crd: {kind: CustomResourceDefinition, spec: {group: helm.cattle.io}}
deleted: {kind: HelmChart, metadata: {name: old, deletionTimestamp: '2026-01-01T00:00:00Z'}}
job:
  kind: Job
  metadata:
    uid: job
    annotations: {objectset.rio.cattle.io/owner-gvk: 'helm.cattle.io/v1, Kind=HelmChart'}
pod: {kind: Pod, metadata: {ownerReferences: [{uid: job}]}}",
    );

    assert_lines(&adapt(&mut objects).unsupported, &["HelmChart old: it was being deleted"]);
    let chart = "/registry/helm.cattle.io/helmcharts/a/shop";
    let secrets = "/registry/secrets/a/";
    let kept = [chart, &format!("{secrets}chart-values-own"), &format!("{secrets}sh.helm"), "crd"];
    assert_lines(objects.keys(), &kept);
    assert_eq!(objects[chart]["metadata"]["finalizers"], json!(["own"]));
}

#[test]
fn local_path_classes_keep_their_default_mark_and_their_disk() {
    let classes = |paths: &str| {
        let mut objects = parse(&format!(
            r#"
/registry/configmaps/kube-system/local-path-config: {{data: {{config.json: '{{"nodePathMap": [
  {{"node": "DEFAULT_PATH_FOR_NON_LISTED_NODES", "paths": [{paths}]}}]}}'}}}}
a: {{kind: StorageClass, provisioner: rancher.io/local-path,
    metadata: {{annotations: {{PACKAGED local-storage}}}}}}
b: {{kind: StorageClass, provisioner: rancher.io/local-path, parameters: {{nodePath: /own}}}}"#
        ));

        let notes = adapt(&mut objects).unsupported.len();
        assert!(["a", "b"].iter().all(|it| objects[*it]["provisioner"] == "knarr.io/local-path"));
        assert!(!objects["a"].to_string().contains("is-default-class"));
        json!([
            objects["a"]["parameters"]["nodePath"],
            objects["b"]["parameters"]["nodePath"],
            notes
        ])
    };

    assert_eq!(classes(r#""/k3s/storage""#), json!([null, "/own", 0]));
    assert_eq!(classes(r#""/k3s-disk""#), json!(["/k3s-disk", "/own", 0]));
    assert_eq!(classes(r#""/ssd", "/hdd""#), json!(["/ssd", "/own", 1]));
}

#[test]
fn built_in_class_does_not_displace_a_default() {
    let class = |kind: &str, name: &str, is_default: bool| {
        let mark = json!({"ingressclass.kubernetes.io/is-default-class": is_default.to_string()});
        json!({"kind": kind, "metadata": {"name": name, "annotations": mark}})
    };

    let added = |other: Value, taken: &[String]| {
        let mut objects = Objects::from([("other".to_owned(), other)]);
        keep_default_class(&mut objects, "own".into(), class("IngressClass", "knarr", true), taken);
        objects.remove("own").map(|class| class["metadata"].clone())
    };

    assert_eq!(added(class("IngressClass", "nginx", true), &[]), Some(json!({"name": "knarr"})));
    assert_eq!(added(class("IngressClass", "nginx", true), &["nginx".into()]), None);
    assert_eq!(added(class("IngressClass", "nginx", false), &[]), None);
    assert_eq!(added(class("StorageClass", "fast", true), &[]), None);
}

#[test]
fn traefik_settings_become_flags_and_lost_protections_are_listed() {
    let mut objects = parse(&format!(
        "{TRAEFIK}{}",
        "
/registry/helm.cattle.io/helmchartconfigs/kube-system/traefik:
  spec:
    valuesContent: |
      additionalArguments:
      - --certificatesResolvers.le.acme.email=a
      - --certificatesResolvers.le.acme.storage=b
      ports:
        web:
          forwardedHeaders: {trustedIPs: [192.0.2.1, '2001:db8::/32'], insecure: false}
          redirections: {entryPoint: {to: websecure}}
        websecure: {middlewares: [sso@file]}
deployment:
  kind: Deployment
  metadata: {labels: {app.kubernetes.io/name: traefik}, annotations: {OF_TRAEFIK}}
  spec: {template: {spec: {containers: [{args: [
    '--entryPoints.websecure.forwardedHeaders.trustedIPs=192.0.2.1,10.0.0.0/8',
    --entryPoints.web.proxyProtocol.trustedIPs=::1,
    --entryPoints.websecure.http.middlewares=sso@file]}]}}}
store:
  apiVersion: traefik.io/v1alpha1
  kind: TLSStore
  metadata: {name: default, namespace: certs}
  spec: {defaultCertificate: {secretName: wildcard}}
/registry/services/specs/kube-system/traefik:
  kind: Service
  metadata: {labels: {app.kubernetes.io/name: traefik}}
  spec: {loadBalancerSourceRanges: [10.0.0.0/8], ports: [{name: web, port: 80}]}
  status: {loadBalancer: {ingress: [{ip: 10.0.0.1}, {ip: 10.0.0.240}]}}
node: {kind: Node, status: {addresses: [{address: 10.0.0.1}]}}
a: {kind: Ingress, metadata: {name: a}, spec: {ingressClassName: traefik}}
b: {kind: Ingress,
    metadata: {name: b, annotations: {traefik.ingress.kubernetes.io/router.entrypoints: web}}}
c: {kind: Ingress, metadata: {name: c}, spec: {ingressClassName: nginx}}"
    ));

    let report = adapt(&mut objects);
    let expected = json!({"default-ssl-certificate": ["certs/wildcard"],
        "ingress-classes": ["traefik"],
        "trusted-proxies": ["192.0.2.1/32", "10.0.0.0/8", "2001:db8::/32"]});
    assert_eq!(json!(report.settings), expected);

    let lost = [
        "Ingress a: the middleware sso@file",
        "Ingress a: the redirect",
        "Ingress a: the source ranges 10.0.0.0/8",
        "Ingress b: the redirect",
        "Ingress b: the source ranges",
    ];
    assert_lines(&report.unprotected, &lost);

    let others = [
        "Traefik's certificate resolver le",
        "the address 10.0.0.240",
        "the name traefik.",
        "the optional PROXY protocol header from ::1",
    ];
    assert_lines(&report.unsupported, &others);
}

#[test]
fn ingress_nginx_settings_become_flags_only_if_its_class_is_taken_over() {
    let objects = |data: &str| {
        let controller = "
controller:
  kind: DaemonSet
  metadata: {name: controller, namespace: edge, labels: {app.kubernetes.io/name: ingress-nginx}}
  spec: {template: {spec: {containers: [{args: [
    --configmap=$(POD_NAMESPACE)/own, --default-ssl-certificate=$(POD_NAMESPACE)/wildcard]}]}}}
/registry/configmaps/edge/own:";
        parse(&format!("{controller} {{data: {{use-forwarded-headers: 'true', {data}}}}}"))
    };

    let options = Options { ingress_classes: &["nginx".into()], ..Options::default() };
    let proxies = "proxy-real-ip-cidr: '10.0.0.0/8, 192.0.2.1'";
    let mut expected =
        json!({"default-ssl-certificate": ["edge/wildcard"], "ingress-classes": ["nginx"]});
    assert_eq!(json!(objects::adapt(&mut objects(""), &options).settings), expected);

    expected["trusted-proxies"] = json!(["10.0.0.0/8", "192.0.2.1/32"]);
    assert_eq!(json!(objects::adapt(&mut objects(proxies), &options).settings), expected);

    let Report { settings, notes, .. } = adapt(&mut objects(proxies));
    assert!(
        settings.is_empty() && notes.iter().any(|it| it.contains("=edge/wildcard")),
        "{notes:?}"
    );
}

#[test]
fn replaced_controller_that_exposed_less_than_the_gateway_is_reported() {
    let report = |pod: &str| {
        let mut objects = parse(&format!(
            "
/registry/ingressclasses/internal: {{spec: {{controller: k8s.io/ingress-nginx}}}}
controller:
  kind: Deployment
  metadata: {{labels: {{app.kubernetes.io/name: ingress-nginx}}}}
  spec: {{template: {{spec: {pod}}}}}
service:
  kind: Service
  metadata: {{name: edge, labels: {{app.kubernetes.io/name: ingress-nginx}}}}
  spec: {{type: ClusterIP, ports: [{{name: https, port: 8443}}]}}
a: {{kind: Ingress, metadata: {{name: a}}, spec: {{ingressClassName: internal}}}}
b: {{kind: Ingress, metadata: {{name: b}}, spec: {{ingressClassName: other}}}}"
        ));
        let options = Options { ingress_classes: &["internal".into()], ..Options::default() };
        objects::adapt(&mut objects, &options)
    };

    let lost = ["Ingress a: access only by HTTPS", "Ingress a: access only from the cluster"];
    assert_lines(&report("{}").unprotected, &lost);
    assert_lines(&report("{hostNetwork: true}").unprotected, &lost[..1]);
    assert_lines(&report("{}").unsupported, &["Service edge: port 8443; set `gateway-https-port`"]);
}

#[test]
fn local_path_parameters_that_do_not_carry_over_are_reported() {
    let mut objects = parse(
        "
a: {kind: StorageClass, provisioner: rancher.io/local-path,
    metadata: {name: a, annotations: {PACKAGED local-storage}},
    parameters: {nodePath: /k3s/storage, pathPattern: x}}",
    );
    let expected = ["StorageClass a: nodePath /k3s/storage", "StorageClass a: pathPattern"];
    assert_lines(&adapt(&mut objects).unsupported, &expected);
    assert_eq!(objects["a"]["parameters"], json!({}));
}

#[test]
fn metrics_reader_role_is_kept_for_its_bindings() {
    let mut objects = parse(
        "
'/registry/clusterroles/system:aggregated-metrics-reader':
  {kind: ClusterRole, metadata: {annotations: {PACKAGED aggregated-metrics-reader}}}",
    );
    adapt(&mut objects);
    assert_eq!(objects.len(), 1);
}
