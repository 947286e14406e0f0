//! kind's `Cluster`. Fields and defaults are those of `pkg/apis/config/v1alpha4` in kind.

use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::Translation;
use crate::field::Field;
use crate::kubeadm::Scope;
use crate::nodes::{self, MAX_NODES, Mount, absolute};

const CLUSTER: &str = "kind apiVersion name nodes networking featureGates runtimeConfig \
    kubeadmConfigPatches kubeadmConfigPatchesJSON6902 containerdConfigPatches \
    containerdConfigPatchesJSON6902";
const NODE: &str = "role image labels extraMounts extraPortMappings kubeadmConfigPatches \
    kubeadmConfigPatchesJSON6902";
const NETWORKING: &str = "ipFamily apiServerPort apiServerAddress podSubnet serviceSubnet \
    disableDefaultCNI kubeProxyMode dnsSearch";
/// The default Pod and Service ranges of each IP family.
const RANGES: [(&str, &str, &str); 3] = [
    ("ipv4", "10.244.0.0/16", "10.96.0.0/16"),
    ("ipv6", "fd00:10:244::/56", "fd00:10:96::/112"),
    ("dual", "10.244.0.0/16,fd00:10:244::/56", "10.96.0.0/16,fd00:10:96::/112"),
];

impl Translation {
    pub(crate) fn translate_kind(&mut self, root: &Field<'_>, dir: &str) {
        self.check_known_keys(root, CLUSTER);
        self.name = self.text(&root.get("name"));
        let nodes = self.kind_nodes(&root.get("nodes"));
        self.translate_networking(&root.get("networking"));
        for (key, flag) in [("featureGates", "feature-gates"), ("runtimeConfig", "runtime-config")]
        {
            self.pairs(&root.get(key)).iter().for_each(|pair| self.set(flag, pair));
        }

        let mut mounts = Vec::new();
        for (number, node) in (1..).zip(&nodes) {
            mounts.extend(self.kind_node(node, number, dir));
        }

        let count = nodes.len().max(1);
        let numbers = nodes::all(count);
        self.kubeadm_patches(root, Scope { numbers: &numbers, count, mounts: &mounts });
        for (number, node) in (1..).zip(&nodes) {
            self.kubeadm_patches(node, Scope { numbers: &[number], count, mounts: &mounts });
        }

        self.translate_containerd_patches(&root.get("containerdConfigPatches"), &mounts);
        let remedy = "use containerdConfigPatches for registries";
        self.unsupported(&root.get("containerdConfigPatchesJSON6902"), remedy);

        let workers = nodes.iter().filter(|node| node.value["role"] == "worker").count();
        self.add_kind_defaults(count - workers, count);
    }

    /// The nodes, with the control planes first.
    fn kind_nodes<'a>(&mut self, field: &Field<'a>) -> Vec<Field<'a>> {
        let mut control_planes = Vec::new();
        let mut workers = Vec::new();
        for node in self.items(field) {
            match self.text(&node.get("role")).as_deref() {
                None | Some("control-plane") => control_planes.push(node),
                Some("worker") => workers.push(node),
                _ => self.refuse(&node.get("role"), "expected control-plane or worker"),
            }
        }

        if field.is_set() {
            self.set_counts(field, control_planes.len(), control_planes.len() + workers.len());
        }
        control_planes.into_iter().chain(workers).take(MAX_NODES).collect()
    }

    /// Returns the node's mounts.
    fn kind_node(&mut self, node: &Field<'_>, number: usize, dir: &str) -> Vec<Mount> {
        self.check_known_keys(node, NODE);
        self.image(&node.get("image"));
        for label in self.pairs(&node.get("labels")) {
            self.per_node(number, "node-labels", &label);
        }
        for mapping in self.items(&node.get("extraPortMappings")) {
            self.port_mapping(&mapping, number);
        }
        let mounts = self.items(&node.get("extraMounts"));
        mounts.iter().filter_map(|mount| self.extra_mount(mount, number, dir)).collect()
    }

    fn port_mapping(&mut self, field: &Field<'_>, number: usize) -> Option<()> {
        self.check_known_keys(field, "containerPort hostPort listenAddress protocol");
        let address = self.parsed(&field.get("listenAddress"), "expected an IP address");
        let protocol = self.text(&field.get("protocol")).unwrap_or("TCP".into());
        let host = self.port(&field.get("hostPort"));
        self.required(&field.get("containerPort"))?;
        let port = self.parsed(&field.get("containerPort"), "expected a port")?;
        self.can_publish(field, &protocol, host)
            .then(|| self.publish(address, (host, port), number))
    }

    /// 0 for a random port, which kind also writes as -1.
    fn port(&mut self, field: &Field<'_>) -> u16 {
        if field.value == -1 { 0 } else { self.parsed(field, "expected a port").unwrap_or(0) }
    }

    fn extra_mount(&mut self, field: &Field<'_>, number: usize, dir: &str) -> Option<Mount> {
        self.check_known_keys(field, "containerPath hostPath readOnly selinuxRelabel propagation");
        self.warn_if_set(&field.get("selinuxRelabel"), "knarr relabels no host path");
        if field.value["propagation"] != "None" {
            self.warn_if_set(&field.get("propagation"), "set mountPropagation in the Pod");
        }
        let is_read_only = self.boolean(&field.get("readOnly")) == Some(true);
        let host = field.get("hostPath");
        let node = field.get("containerPath");
        let (host, node) = self.required(&host).zip(self.required(&node))?;
        let mount = Mount { host: absolute(&host, dir), node, is_read_only };
        self.mount(field, &mount, &[number]);
        Some(mount)
    }

    fn translate_networking(&mut self, field: &Field<'_>) {
        self.check_known_keys(field, NETWORKING);

        let family = self.text(&field.get("ipFamily")).unwrap_or("ipv4".into());
        let has_own_cni = self.boolean(&field.get("disableDefaultCNI")) == Some(true);
        if has_own_cni {
            self.set("disable", "pod-network");
        }
        // The manifests of CNI providers assume kind's ranges. Other IPv4 clusters get free ones.
        self.translate_ranges(field, &family, has_own_cni || family != "ipv4");

        let loopback: IpAddr = match &*family {
            "ipv6" => Ipv6Addr::LOCALHOST.into(),
            _ => Ipv4Addr::LOCALHOST.into(),
        };
        let address = self.parsed(&field.get("apiServerAddress"), "expected an IP address");
        self.api_address(address.unwrap_or(loopback));
        if family != "ipv4" {
            self.host_only_network();
        }
        match self.port(&field.get("apiServerPort")) {
            0 => {}
            port => self.set("secure-port", port),
        }

        let mode = field.get("kubeProxyMode");
        match self.text(&mode).as_deref() {
            None | Some("nftables") => {}
            Some("none") => self.set("disable", "kube-proxy"),
            Some("iptables" | "ipvs") => self.warn_if_set(&mode, "kube-proxy uses nftables"),
            _ => self.refuse(&mode, "expected iptables, ipvs, nftables or none"),
        }

        if !field.value["dnsSearch"].is_null() {
            self.warn(&field.get("dnsSearch"), "Pods get the search domains of --resolv-conf");
        }
    }

    fn translate_ranges(&mut self, field: &Field<'_>, family: &str, has_defaults: bool) {
        let Some((_, pods, services)) = RANGES.iter().find(|(name, ..)| *name == family) else {
            return self.refuse(&field.get("ipFamily"), "expected ipv4, ipv6 or dual");
        };

        for (key, flag, default) in [
            ("podSubnet", "cluster-cidr", pods),
            ("serviceSubnet", "service-cluster-ip-range", services),
        ] {
            let default = has_defaults.then(|| (*default).into());
            if let Some(range) = self.text(&field.get(key)).or(default) {
                self.set(flag, range);
            }
        }
    }
}
