//! Tests the built-in network's file alongside those of service meshes, providers and container
//! engines.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use knarr_cni::{Cni, CniError, Config, PATIENCE, hand_over, unpublish};
use knarr_json_core::{Value, json};

const FILE: &str = "80-knarr.conflist";

struct Node(tempfile::TempDir);

impl Node {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn config(&self) -> Config {
        Config {
            conf_dir: self.0.path().join("etc/cni/net.d"),
            wait_for_config: false,
            bin_dirs: Vec::new(),
            state_dir: self.0.path().join("cni"),
            patience: PATIENCE,
        }
    }

    fn path(&self, file: &str) -> PathBuf {
        self.config().conf_dir.join(file)
    }

    /// Starts the node; returns the plugins that it executes for a Pod.
    fn start(&self) -> Vec<String> {
        let cni = Cni::open(self.config()).unwrap();
        cni.publish().unwrap();
        let plugins = cni.network().unwrap().into_iter().flat_map(|list| list.plugins);
        plugins.map(|plugin| plugin.kind).collect()
    }

    fn write(&self, file: &str, name: &str, plugins: &[&str]) {
        let plugins: Value = plugins.iter().map(|kind| json!({"type": kind})).collect();
        let list = json!({"cniVersion": "1.0.0", "name": name, "plugins": plugins});
        fs::create_dir_all(self.config().conf_dir).unwrap();
        fs::write(self.path(file), list.to_string()).unwrap();
    }

    fn files(&self) -> Vec<String> {
        let entries = fs::read_dir(self.config().conf_dir).unwrap().flatten();
        let mut names: Vec<_> = entries.map(|it| it.file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    fn reset(&self) {
        unpublish(&self.config().state_dir).unwrap();
    }
}

#[test]
fn appended_plugin_survives_a_restart_and_an_empty_file_is_replaced() {
    let node = Node::new();
    node.write("87-podman-bridge.conflist", "podman", &["bridge"]);
    assert!(node.start().is_empty());
    let published = fs::read(node.path(FILE)).unwrap();
    node.write(FILE, "knarr", &["knarr", "linkerd-cni"]);
    assert_eq!(node.start(), ["linkerd-cni"]);
    fs::write(node.path(FILE), "").unwrap();
    assert!(node.start().is_empty());
    assert_eq!(fs::read(node.path(FILE)).unwrap(), published);
}

#[test]
fn istio_owned_copy_is_used_and_the_original_stays() {
    let node = Node::new();
    node.start();
    node.write("02-istio-cni.conflist", "knarr", &["knarr", "istio-cni"]);
    assert_eq!(node.start(), ["istio-cni"]);
    assert_eq!(node.files(), ["02-istio-cni.conflist", FILE]);
}

#[test]
fn provider_of_any_name_disables_the_file_until_it_is_removed() {
    let node = Node::new();
    node.write(FILE, "knarr", &["knarr", "istio-cni"]);
    node.write("pods.conflist", "pods", &["bridge"]);
    assert_eq!(node.start(), ["bridge"]);
    assert_eq!(node.files(), ["80-knarr.conflist.disabled", "pods.conflist"]);
    fs::remove_file(node.path("pods.conflist")).unwrap();
    assert_eq!(node.start(), ["istio-cni"]);
    assert_eq!(node.files(), [FILE]);
}

#[test]
fn disabled_built_in_network_waits_despite_its_files() {
    let node = Node::new();
    node.start();
    node.write("02-istio-cni.conflist", "knarr", &["knarr", "istio-cni"]);
    let cni = Cni::open(Config { wait_for_config: true, ..node.config() }).unwrap();
    assert!(matches!(cni.network(), Err(CniError::NotInitialized(_))));
    cni.publish().unwrap();
    assert_eq!(node.files(), ["02-istio-cni.conflist", "80-knarr.conflist.disabled"]);
    node.reset();
    assert_eq!(node.files(), ["02-istio-cni.conflist"]);
}

#[test]
fn created_directory_stays_for_an_external_runtime() {
    let node = Node::new();
    let conf_dir = node.path("created");
    let cni = Cni::open(Config { conf_dir: conf_dir.clone(), ..node.config() }).unwrap();
    cni.publish().unwrap();
    assert!(conf_dir.join(FILE).exists());

    hand_over(&node.config().state_dir).unwrap();
    node.reset();

    assert_eq!(fs::read_dir(conf_dir).unwrap().count(), 0);
}

#[test]
fn multus_around_the_built_in_network_is_skipped() {
    let node = Node::new();
    node.start();
    let multus = json!({"cniVersion": "0.3.1", "name": "multus", "type": "multus-shim",
        "clusterNetwork": node.path(FILE)});
    fs::write(node.path("00-multus.conf"), multus.to_string()).unwrap();
    assert!(node.start().is_empty());
}

#[test]
fn unreadable_or_replaced_file_is_never_changed() {
    let node = Node::new();
    node.start();
    node.write(FILE, "pods", &["bridge"]);
    assert_eq!(node.start(), ["bridge"]);
    fs::write(node.path(FILE), "{").unwrap();
    let cni = Cni::open(node.config()).unwrap();
    cni.publish().unwrap();
    assert!(matches!(cni.network(), Err(CniError::Config(..))));
    node.reset();
    assert_eq!(fs::read(node.path(FILE)).unwrap(), b"{");
}

/// Reruns a test of this file in new PID and mount namespaces, and returns false. Returns true
/// there. Directories are removed only if every process can be inspected, which on the host even
/// root may be denied.
fn is_isolated(test: &str) -> bool {
    const INSIDE: &str = "KNARR_TEST_ISOLATED";
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }

    let mut command = Command::new("unshare");
    command.args(["--pid", "--fork", "--kill-child", "--mount-proc"]).env(INSIDE, "1");
    command.arg(std::env::current_exe().unwrap()).arg("--exact").arg(format!("published::{test}"));

    let output = command.output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
    false
}

#[test]
fn reset_removes_only_the_directories_that_were_created() {
    if !is_isolated("reset_removes_only_the_directories_that_were_created") {
        return;
    }

    let node = Node::new();
    let etc = node.0.path().join("etc");
    fs::create_dir(&etc).unwrap();
    node.start();
    node.start();
    node.reset();
    assert_eq!(fs::read_dir(etc).unwrap().count(), 0);
}

#[test]
fn file_follows_a_change_of_the_directory() {
    if !is_isolated("file_follows_a_change_of_the_directory") {
        return;
    }

    let node = Node::new();
    node.start();
    let conf_dir = node.0.path().join("other");
    Cni::open(Config { conf_dir: conf_dir.clone(), ..node.config() }).unwrap().publish().unwrap();
    assert!(conf_dir.join(FILE).exists() && !node.path(FILE).exists());
    node.reset();
    assert!(!conf_dir.exists());
}

#[test]
fn directory_stays_if_a_process_or_all_of_proc_cannot_be_read() {
    if !is_isolated("directory_stays_if_a_process_or_all_of_proc_cannot_be_read") {
        return;
    }

    let mut process = Command::new("sleep").arg("infinity").spawn().unwrap();
    for hidden in [format!("/proc/{}", process.id()), "/proc".to_owned()] {
        let node = Node::new();
        node.start();

        let mount = Command::new("mount").args(["-t", "tmpfs", "empty"]).arg(&hidden).status();
        assert!(mount.unwrap().success());
        node.reset();

        assert!(node.files().is_empty(), "{hidden}");
    }

    process.kill().unwrap();
    process.wait().unwrap();
}
