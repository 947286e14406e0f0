//! A build's calls to its host, and the load restrictor.

use knarr_kustomize_core::{HelmOptions, LoadRestrictor, Repository};

use crate::host::{CONFIG_MAP, Memory};

const REMOTE_BASE: (&str, &str) =
    ("kustomization.yaml", "resources: ['https://git.test/sea/boat//base?ref=v1']");

#[test]
fn git_urls_are_split_into_repository_path_and_options() {
    for (text, url, path) in [
        ("github.com/sea/boat/a/b", "https://github.com/sea/boat", "a/b"),
        ("ssh://git@github.com/sea/boat.git/a", "git@github.com:sea/boat.git", "a"),
        ("git@git.test:sea/deep/boat//a", "git@git.test:sea/deep/boat", "a"),
        ("git::https://git.test/sea/_git/boat/a", "https://git.test/sea/_git/boat", "a"),
        ("file:///sea/boat", "file:///sea/boat", ""),
    ] {
        let repository = Repository::parse(text).unwrap();
        assert_eq!((&*repository.url, &*repository.path), (url, path));
    }

    for text in ["base", "/sea/boat", "../a/b", "https://git.test/a", "github.com/a/b//../c"] {
        assert_eq!(Repository::parse(text), None, "{text}");
    }

    let repository = Repository::parse("github.com/a/b?ref=x%2Fy&timeout=1m&submodules=0").unwrap();
    assert_eq!((&*repository.reference, repository.timeout.as_secs()), ("x/y", 60));
    assert!(!repository.submodules);
}

#[test]
fn remote_base_is_cloned_and_recorded_as_the_origin() {
    let root = format!("{}\nbuildMetadata: [originAnnotations]", REMOTE_BASE.1);
    let host = Memory::new(&[
        (REMOTE_BASE.0, root.as_str()),
        ("/clone/base/kustomization.yaml", "resources: [r.yaml]"),
        ("/clone/base/r.yaml", CONFIG_MAP),
    ]);

    let output = host.build(".").unwrap();
    assert_eq!(host.calls.take(), ["clone https://git.test/sea/boat v1"]);
    assert_eq!(
        output.objects[0].value["metadata"]["annotations"]["config.kubernetes.io/origin"],
        "path: base/r.yaml\nrepo: https://git.test/sea/boat\nref: v1\n"
    );
    assert_eq!(output.objects[0].file_name, "v1_configmap_a.yaml");
}

#[test]
fn remote_base_cannot_load_files_outside_its_repository() {
    for (kustomization, expected) in [
        ("resources: [../../k/sub]", "must be within the repo"),
        ("resources: [/k/sub/r.yaml]", "is not in or below '/clone/base'"),
        (REMOTE_BASE.1, "cycle detected: URI"),
    ] {
        let base = ("/clone/base/kustomization.yaml", kustomization);
        let mut host = Memory::new(&[REMOTE_BASE, base, ("sub/r.yaml", CONFIG_MAP)]);
        host.options.load_restrictor = LoadRestrictor::None;
        host.assert_fails(expected);
    }
}

#[test]
fn symlink_cannot_escape_the_kustomization_root() {
    let files = [("kustomization.yaml", "resources: [link]"), ("/kin/r.yaml", CONFIG_MAP)];
    let mut host = Memory::new(&files);
    host.links.insert("/k/link".into(), "/kin/r.yaml".into());
    host.assert_fails("security; file '/k/link' is not in or below '/k'");
}

#[test]
fn remote_file_is_fetched_over_http() {
    let mut host = Memory::new(&[("kustomization.yaml", "resources: ['https://files.test/a']")]);
    host.assert_fails("HTTP Error: status code 404 (Not Found)");
    host.add("https://files.test/a", CONFIG_MAP.as_bytes());
    assert_eq!(host.build(".").unwrap().objects.len(), 1);
}

#[test]
fn helm_chart_is_pulled_and_rendered_with_merged_values() {
    let kustomization = "namespace: port\nhelmCharts:\n- {name: boat, version: '1.0', \
        repo: 'oci://charts.test/', valuesFile: v.yaml, valuesInline: {b: 3}, includeCRDs: true}";
    let mut host = Memory::new(&[("kustomization.yaml", kustomization), ("v.yaml", "a: 1\nb: 2")]);
    host.options.helm = Some(HelmOptions::default());

    let output = host.build(".").unwrap();
    assert_eq!(output.to_yaml(), "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\n");

    let calls = [
        "version --short",
        "pull --untar --untardir /k/charts/boat-1.0 oci://charts.test/boat --version 1.0",
        "a: 1\nb: 3\n",
        "template --generate-name /k/charts/boat-1.0/boat --namespace port \
         -f /tmp/boat-kustomize-values.yaml --include-crds",
    ];
    assert_eq!(host.calls.take(), calls);
}

#[test]
fn helm_release_name_cannot_inject_a_flag() {
    let kustomization = "helmCharts: [{name: boat, releaseName: --debug}]";
    let mut host = Memory::new(&[("kustomization.yaml", kustomization)]);
    host.options.helm = Some(HelmOptions::default());
    host.assert_fails("cannot start with '-'");
    assert!(host.calls.take().is_empty());
}

#[test]
fn helm_gets_a_copy_of_an_additional_values_file() {
    let kustomization = "helmCharts: [{name: boat, repo: 'oci://charts.test', valuesFile: v.yaml, \
        additionalValuesFiles: ['a,/etc/b']}]";
    let files = [("kustomization.yaml", kustomization), ("v.yaml", ""), ("a,/etc/b", "c: 1")];
    let mut host = Memory::new(&files);
    host.options.helm = Some(HelmOptions::default());
    host.build(".").unwrap();
    let calls = host.calls.take();
    assert_eq!(calls[0], "c: 1");
    assert!(calls.last().unwrap().ends_with("-f /tmp/values.yaml"), "{calls:?}");
}
