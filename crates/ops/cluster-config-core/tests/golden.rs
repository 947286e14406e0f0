//! Golden files: cluster files in, settings and messages out.
//!
//! The files in a script are separated by `---`, and modelled on the examples in kind's and k3d's
//! documentation. Results follow `=> `; `KNARR_BLESS=1` rewrites them.

use knarr_cluster_config_core::{Context, MAX_BYTES, Translation, is_cluster_file, translate};
use knarr_test_runner::{golden, test_path};

fn read(bytes: &[u8]) -> Translation {
    let variable = |name: &str| (name == "HOME").then(|| "/home/ada".to_owned());
    translate(bytes, Context { dir: "/project", variable: &variable })
}

fn files(script: &str) -> Vec<String> {
    let lines = script.lines().filter(|line| !line.starts_with("=> "));
    let text: String = lines.map(|line| format!("{line}\n")).collect();
    // An indented separator is part of a file.
    text.split("\n---\n").map(|file| format!("{}\n", file.trim_end())).collect()
}

fn run(file: &str) -> String {
    assert!(is_cluster_file(file.as_bytes()), "{file}");
    let translation = read(file.as_bytes());

    let mut lines: Vec<String> =
        translation.name.iter().map(|name| format!("name {name}")).collect();
    lines.extend(translation.settings.iter().map(|(key, value)| match value {
        Some(value) => format!("--{key}={value}"),
        None => format!("--{key}"),
    }));
    lines.extend(translation.kubelet_configurations.iter().map(|text| format!("kubelet {text}")));
    lines.extend(
        translation.registries.iter().map(|it| format!("registries {}", it.replace('\n', "|"))),
    );
    lines.extend(translation.leaves_kubeconfig.then(|| "leaves the kubeconfig".to_owned()));
    lines.extend(translation.warnings.iter().map(|text| format!("warning: {text}")));
    lines.extend(translation.errors.iter().map(|text| format!("error: {text}")));

    assert!(
        ![translation.warnings, translation.errors].concat().concat().contains("hunter2"),
        "{file}"
    );
    lines.iter().fold(file.to_owned(), |out, line| format!("{out}=> {line}\n"))
}

#[test]
fn translations_match_golden_files() {
    golden::check_scripts(&test_path!("files"), |script| {
        files(script).iter().map(|file| run(file)).collect::<Vec<_>>().join("---\n")
    });
}

#[test]
fn other_and_oversized_files_are_refused() {
    assert!(!is_cluster_file(b"nodes: 2") && !is_cluster_file(b"apiVersion: v1\nkind: Cluster"));
    assert_eq!(read(&[b' '; MAX_BYTES + 1]).errors, ["the file is larger than 100 KiB"]);
}

#[test]
fn mutated_files_are_translated_or_refused() {
    let scripts = [include_str!("files/kind.txt"), include_str!("files/k3d.txt")];
    let samples = scripts.into_iter().flat_map(files).map(String::into_bytes);
    let corpus: Vec<_> = samples.filter(|file| read(file).errors.is_empty()).collect();
    knarr_fuzz::run(20, &corpus, None, |bytes| read(bytes).errors.is_empty());
}
