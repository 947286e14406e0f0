//! kind's `kubeadmConfigPatches`. A component's arguments become k3s's keys for them, such as
//! `kubelet-arg`. A field that is not known is an error, as it may protect something.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_json_core::Value;

use crate::Translation;
use crate::field::Field;
use crate::nodes::{Mount, on_host};

const REMOVED_VERSIONS: [&str; 2] = ["kubeadm.k8s.io/v1beta1", "kubeadm.k8s.io/v1beta2"];
/// The fields of `nodeRegistration` that only concern kubeadm's own run.
const KUBEADM_ONLY: &str = "name criSocket ignorePreflightErrors imagePullPolicy imagePullSerial";
const COMPONENTS: [(&str, &str); 3] = [
    ("apiServer", "kube-apiserver-arg"),
    ("controllerManager", "kube-controller-manager-arg"),
    ("scheduler", "kube-scheduler-arg"),
];

/// The nodes that a patch applies to.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub(crate) numbers: &'a [usize],
    /// The number of nodes in the cluster.
    pub(crate) count: usize,
    pub(crate) mounts: &'a [Mount],
}

impl Translation {
    /// The patches of a cluster or of a node.
    pub(crate) fn kubeadm_patches(&mut self, owner: &Field<'_>, scope: Scope<'_>) {
        let mut documents = Vec::new();
        for field in self.items(&owner.get("kubeadmConfigPatches")) {
            documents.extend(self.embedded_stream(&field));
        }
        let patches = documents.iter().map(|(path, patch)| Field::root(patch, path)).collect();
        for patch in self.without_superseded(patches, "apiVersion", "kubeadm.k8s.io/") {
            self.merge_patch(&patch, scope);
        }

        let patches = self.items(&owner.get("kubeadmConfigPatchesJSON6902"));
        for field in self.without_superseded(patches, "version", "") {
            let operations = self.embedded(&field.get("patch")).unwrap_or_default();
            for operation in self.items(&Field::root(&operations, &field.get("patch").path)) {
                self.json_patch(&operation);
            }
        }
    }

    /// Drops each v1beta3 patch that has a v1beta4 twin, which is one for the same `kind`. A patch
    /// names its version in the field `key`, after `prefix`.
    ///
    /// kind skips all v1beta3 patches for this Kubernetes version. Here one without a twin applies,
    /// because files written for knarr rely on that.
    fn without_superseded<'a>(
        &mut self,
        patches: Vec<Field<'a>>,
        key: &str,
        prefix: &str,
    ) -> Vec<Field<'a>> {
        let kind_at = |patch: &Field<'a>, version: &str| {
            let value: &'a Value = patch.value;
            let found = value[key].as_str()?.strip_prefix(prefix)?;
            value["kind"].as_str().filter(|_| found == version)
        };
        let current: Vec<&str> = patches.iter().filter_map(|it| kind_at(it, "v1beta4")).collect();

        let (superseded, kept): (Vec<_>, Vec<_>) = patches
            .into_iter()
            .partition(|patch| kind_at(patch, "v1beta3").is_some_and(|it| current.contains(&it)));
        for patch in superseded {
            self.warn_if_set(&patch, "the v1beta4 patch for the same kind applies instead");
        }
        kept
    }

    fn json_patch(&mut self, operation: &Field<'_>) {
        if operation.value["op"] != "add" || operation.value["path"] != "/apiServer/certSANs/-" {
            return self.unsupported(operation, "write it as one of the kubeadmConfigPatches");
        }
        self.required(&operation.get("value")).into_iter().for_each(|it| self.set("tls-san", it));
    }

    fn merge_patch(&mut self, patch: &Field<'_>, scope: Scope<'_>) {
        // Files keep such patches for old node images, with flags that no longer exist.
        let version = patch.value["apiVersion"].as_str().unwrap_or_default();
        if self.kind_name.is_some() && REMOVED_VERSIONS.contains(&version) {
            return self.warn_if_set(patch, "kubeadm has removed its apiVersion, so kind skips it");
        }

        match patch.value["kind"].as_str().unwrap_or_default() {
            // The first node runs `kubeadm init`, and the others `kubeadm join`.
            kind @ ("InitConfiguration" | "JoinConfiguration") => {
                let is_init = kind == "InitConfiguration";
                let applies = |number: &usize| if is_init { *number == 1 } else { *number != 1 };
                let numbers: Vec<usize> = scope.numbers.iter().copied().filter(applies).collect();
                if numbers.is_empty() {
                    self.warn_if_set(patch, "it applies to none of its nodes, as in kind");
                } else {
                    self.translate_registration(patch, Scope { numbers: &numbers, ..scope });
                }
            }
            "ClusterConfiguration" => self.translate_cluster_configuration(patch, scope.mounts),
            "KubeletConfiguration" => {
                self.warn_if_partial(patch, scope);
                let mut configuration = patch.value.clone();
                configuration["apiVersion"] = "kubelet.config.k8s.io/v1beta1".into();
                self.kubelet_configurations.push(configuration.to_string());
            }
            "KubeProxyConfiguration" => {
                self.warn_if_set(patch, "kube-proxy has no configuration file")
            }
            _ => self.unsupported(patch, "expected the `kind` of a kubeadm configuration"),
        }
    }

    pub(crate) fn warn_if_partial(&mut self, field: &Field<'_>, scope: Scope<'_>) {
        if scope.numbers.len() < scope.count {
            self.warn(field, "applies to all nodes: only labels, taints and mounts can differ");
        }
    }

    fn translate_registration(&mut self, patch: &Field<'_>, scope: Scope<'_>) {
        let known_keys = "apiVersion kind metadata nodeRegistration skipPhases timeouts";
        self.check_known_keys(patch, known_keys);
        self.warn_if_set(&patch.get("timeouts"), "use --wait");
        for phase in self.items(&patch.get("skipPhases")) {
            match phase.value.as_str() {
                Some("addon/kube-proxy") => self.set("disable", "kube-proxy"),
                Some("addon/coredns") => self.set("disable", "dns"),
                _ => self.warn_if_set(&phase, "knarr does not run kubeadm"),
            }
        }

        let field = patch.get("nodeRegistration");
        self.check_known_keys(&field, &format!("kubeletExtraArgs taints {KUBEADM_ONLY}"));
        for key in KUBEADM_ONLY.split(' ') {
            self.warn_if_set(&field.get(key), "knarr does not run kubeadm");
        }

        if !field.value["taints"].is_null() {
            self.nodes_with_taints.extend(scope.numbers);
        }
        for taint in self.items(&field.get("taints")) {
            let key = self.text(&taint.get("key")).unwrap_or_default();
            let value = self.text(&taint.get("value")).unwrap_or_default();
            let effect = self.text(&taint.get("effect")).unwrap_or_default();
            let spec = format!("{key}={value}:{effect}");
            self.kubelet_arg(&taint, "register-with-taints", &spec, scope);
        }

        for (name, value, field) in self.extra_args(&field.get("kubeletExtraArgs")) {
            self.kubelet_arg(&field, &name, &value, scope);
        }
    }

    pub(crate) fn kubelet_arg(&mut self, at: &Field<'_>, name: &str, value: &str, on: Scope<'_>) {
        if !matches!(name, "node-labels" | "register-with-taints") {
            self.warn_if_partial(at, on);
            let value = self.host_value(at, value, on.mounts);
            return self.set("kubelet-arg", format!("{name}={value}"));
        }

        if name == "register-with-taints" {
            self.nodes_with_taints.extend(on.numbers);
        }
        for word in value.split(',').map(str::trim).filter(|word| !word.is_empty()) {
            on.numbers.iter().for_each(|number| self.per_node(*number, name, word));
        }
    }

    /// A mapping up to kubeadm's v1beta3, and a list of names and values since v1beta4.
    fn extra_args<'a>(&mut self, field: &Field<'a>) -> Vec<(String, String, Field<'a>)> {
        let mut args = Vec::new();
        if let Value::Array(_) = field.value {
            for item in self.items(field) {
                let name = self.required(&item.get("name")).unwrap_or_default();
                args.push((name, self.text(&item.get("value")).unwrap_or_default(), item));
            }
        } else {
            for (name, item) in self.entries(field) {
                args.push((name.into(), self.text(&item).unwrap_or_default(), item));
            }
        }
        args
    }

    fn translate_cluster_configuration(&mut self, patch: &Field<'_>, mounts: &[Mount]) {
        let known_keys = "apiVersion kind metadata apiServer controllerManager scheduler \
                          networking etcd dns imageRepository";
        self.check_known_keys(patch, known_keys);
        for key in ["dns", "imageRepository"] {
            self.warn_if_set(&patch.get(key), "knarr's components have no images");
        }
        self.check_known_keys(&patch.get("etcd"), "local");
        self.warn_if_set(&patch.get("etcd").get("local"), "knarr has its own store");

        let networking = patch.get("networking");
        self.check_known_keys(&networking, "dnsDomain podSubnet serviceSubnet");
        for (key, flag) in [
            ("dnsDomain", "cluster-domain"),
            ("podSubnet", "cluster-cidr"),
            ("serviceSubnet", "service-cluster-ip-range"),
        ] {
            if let Some(value) = self.text(&networking.get(key)) {
                self.settings.retain(|(other, _)| other != flag);
                self.set(flag, value);
            }
        }

        for (component, key) in COMPONENTS {
            self.translate_component(&patch.get(component), key, mounts);
        }
    }

    fn translate_component(&mut self, field: &Field<'_>, key: &str, mounts: &[Mount]) {
        self.check_known_keys(field, "extraArgs extraVolumes certSANs timeoutForControlPlane");
        self.warn_if_set(&field.get("timeoutForControlPlane"), "use --wait");
        for name in self.items(&field.get("certSANs")) {
            self.text(&name).into_iter().for_each(|name| self.set("tls-san", name));
        }

        // These lead from the component's container to the node, and `mounts` on to the host.
        let mut volumes = Vec::new();
        for volume in self.items(&field.get("extraVolumes")) {
            let host = volume.get("hostPath");
            let node = volume.get("mountPath");
            let paths = self.required(&host).zip(self.required(&node));
            volumes.extend(paths.map(|(host, node)| Mount { host, node, is_read_only: false }));
        }

        for (name, value, arg) in self.extra_args(&field.get("extraArgs")) {
            let value = on_host(&value, &volumes).unwrap_or(value);
            let value = self.host_value(&arg, &value, mounts);
            self.set(key, format!("{name}={value}"));
        }
    }
}
