//! k3d's `Simple`. Fields and node filters are those of `pkg/config/v1alpha5` and `pkg/util` in
//! k3d; v1alpha4 has a subset of the fields.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;
use core::ops::RangeInclusive;

use crate::field::Field;
use crate::kubeadm::Scope;
use crate::nodes::{self, MAX_NODES, Mount, absolute, below};
use crate::{MAX_BYTES, Translation};

const SIMPLE: &str = "apiVersion kind metadata servers agents kubeAPI image network subnet token \
    volumes ports options env registries hostAliases files";
const MANIFESTS: &str = "/var/lib/rancher/k3s/server/manifests";
const REGISTRIES: &str = "/etc/rancher/k3s/registries.yaml";
/// Abbreviations for the start of a path in a node.
const SHORTCUTS: [(&str, &str); 4] = [
    ("k3s-storage", "/var/lib/rancher/k3s/storage"),
    ("k3s-manifests", MANIFESTS),
    ("k3s-manifests-custom", MANIFESTS),
    ("k3s-registry-config", REGISTRIES),
];
/// The most ports in one range. Each is a listening socket.
const MAX_PORTS: usize = 256;

/// Replaces `$NAME` and `${NAME}`, as Go's `os.ExpandEnv` does: an unset variable is empty.
pub(crate) fn expand(
    text: &str,
    lookup: &dyn Fn(&str) -> Option<String>,
) -> Result<String, String> {
    let mut out = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        let ends_name = |letter: char| !letter.is_ascii_alphanumeric() && letter != '_';
        let braced = after.strip_prefix('{').and_then(|inner| inner.split_once('}'));
        let bare = after.split_at(after.find(ends_name).unwrap_or(after.len()));
        let (name, after_name) = braced.unwrap_or(bare);

        out += before;
        if name.is_empty() {
            out.push('$');
        } else {
            out += &lookup(name).unwrap_or_default();
        }
        rest = after_name;
        if out.len() > MAX_BYTES {
            return Err(format!("with its variables, the file exceeds {} KiB", MAX_BYTES >> 10));
        }
    }
    Ok(out + rest)
}

#[derive(Clone, Copy)]
struct Nodes {
    servers: usize,
    agents: usize,
}

impl Nodes {
    fn count(self) -> usize {
        self.servers + self.agents
    }

    /// The numbers of the nodes that `GROUP[:SUBSET][:SUFFIX]` selects.
    fn select(self, filter: &str) -> Option<Vec<usize>> {
        let mut parts = filter.split(':');
        let (first, count) = match parts.next()? {
            "all" | "loadbalancer" => return Some(nodes::all(self.count())),
            "server" | "servers" => (1, self.servers),
            "agent" | "agents" => (1 + self.servers, self.agents),
            _ => return None,
        };

        let parse_index = |text: &str| text.parse().ok().filter(|index| *index < count);
        let subset = parts.next()?;
        let indices: Vec<usize> = match subset.split_once('-') {
            _ if subset == "*" => (0..count).collect(),
            Some((from, to)) => {
                let from = if from.is_empty() { 0 } else { parse_index(from)? };
                let end = if to.is_empty() { count } else { parse_index(to)? + 1 };
                (from..end).collect()
            }
            None => subset.split_terminator(',').map(parse_index).collect::<Option<_>>()?,
        };

        Some(indices.into_iter().map(|index| first + index).collect())
    }
}

/// An entry of a list with `nodeFilters`.
struct Filtered<'a> {
    field: Field<'a>,
    text: String,
    numbers: Vec<usize>,
}

fn port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?).filter(|it| (1..=MAX_PORTS).contains(&it.len()))
}

/// A host port, and the node's port.
type PortPair = (u16, u16);

/// Parses Docker's `[[IP:]HOST:]PORT`.
fn port_mappings(text: &str) -> Option<(Option<IpAddr>, Vec<PortPair>)> {
    let mut parts = text.rsplitn(3, ':');
    let ports = port_range(parts.next()?)?;
    let host = parts.next().filter(|host| !host.is_empty());
    let address = parts.next().filter(|ip| !ip.is_empty());
    let address = address.map(|ip| ip.trim_matches(['[', ']']).parse()).transpose().ok()?;
    let Some(host) = host else { return Some((address, [(0, *ports.start())].into())) };
    let hosts = port_range(host).filter(|hosts| hosts.len() == ports.len())?;
    Some((address, hosts.zip(ports).collect()))
}

impl Translation {
    pub(crate) fn translate_k3d(&mut self, root: &Field<'_>, dir: &str) {
        self.check_known_keys(root, SIMPLE);
        self.check_known_keys(&root.get("metadata"), "name");
        self.name = self.text(&root.get("metadata").get("name"));

        let mut count = |key: &str, default: usize| {
            self.parsed::<u16>(&root.get(key), "expected a count").map_or(default, usize::from)
        };
        let servers = count("servers", 1);
        let agents = count("agents", 0);
        self.set_counts(&root.get("servers"), servers, servers + agents);
        let nodes = Nodes { servers: servers.min(MAX_NODES), agents: agents.min(MAX_NODES) };

        self.image(&root.get("image"));
        self.translate_k3d_network(root);
        self.warn_if_set(&root.get("token"), "knarr generates its join tokens");
        self.warn_if_set(&root.get("env"), "nodes have the environment of `knarr up`");
        self.unsupported(&root.get("hostAliases"), "use the Pods' hostAliases, or --stub-domain");
        self.unsupported(&root.get("files"), "use --manifests-dir for manifests, or volumes");

        for port in self.filtered_entries(&root.get("ports"), "port", nodes) {
            self.k3d_port(&port);
        }
        let volumes = self.filtered_entries(&root.get("volumes"), "volume", nodes);
        let mounts: Vec<Mount> =
            volumes.iter().filter_map(|it| self.translate_volume(it, dir)).collect();
        self.translate_k3d_registries(&root.get("registries"), dir);

        let options = root.get("options");
        self.check_known_keys(&options, "k3d k3s kubeconfig runtime");
        self.translate_k3s_options(&options.get("k3s"), nodes, &mounts);
        self.translate_k3d_options(&options);
        self.set("ingress-classes", "traefik");
    }

    fn translate_k3d_network(&mut self, root: &Field<'_>) {
        let api = root.get("kubeAPI");
        self.check_known_keys(&api, "host hostIP hostPort");
        if let Some(host) = self.text(&api.get("host")) {
            self.set("tls-san", host);
        }
        if let Some(address) = self.parsed(&api.get("hostIP"), "expected an IP address") {
            self.api_address(address);
        }
        if let Some(port) = self.text(&api.get("hostPort")).filter(|port| port != "random") {
            self.set("secure-port", port);
        }

        self.warn_if_set(&root.get("network"), "nodes are not in a Docker network");
        if let Some(subnet) = self.text(&root.get("subnet")).filter(|subnet| subnet != "auto") {
            self.set("node-cidr", subnet);
            self.host_only_network();
        }
    }

    /// An entry without filters applies to all nodes.
    fn filtered_entries<'a>(
        &mut self,
        list: &Field<'a>,
        key: &str,
        nodes: Nodes,
    ) -> Vec<Filtered<'a>> {
        let mut entries = Vec::new();
        for field in self.items(list) {
            self.check_known_keys(&field, &format!("{key} nodeFilters"));

            let filters = self.items(&field.get("nodeFilters"));
            let mut numbers =
                if filters.is_empty() { nodes::all(nodes.count()) } else { Vec::new() };
            for filter in filters {
                match filter.value.as_str().and_then(|text| nodes.select(text)) {
                    Some(selected) => numbers.extend(selected),
                    None => self.refuse(&filter, "expected a filter for existing nodes"),
                }
            }
            numbers.sort_unstable();
            numbers.dedup();

            if let Some(text) = self.required(&field.get(key))
                && !numbers.is_empty()
            {
                entries.push(Filtered { field, text, numbers });
            }
        }
        entries
    }

    fn k3d_port(&mut self, Filtered { field, text, numbers }: &Filtered<'_>) {
        let (text, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let Some((address, pairs)) = port_mappings(text) else {
            let why = format!("expected [[IP:]HOST:]PORT, or ranges of at most {MAX_PORTS} ports");
            return self.refuse(field, &why);
        };
        if self.can_publish(field, protocol, pairs[0].0) {
            pairs.into_iter().for_each(|pair| self.publish(address, pair, numbers[0]));
        }
    }

    fn translate_volume(&mut self, entry: &Filtered<'_>, dir: &str) -> Option<Mount> {
        let mut parts = entry.text.splitn(3, ':');
        let source = parts.next().unwrap_or_default();
        let node = parts.next().unwrap_or(source);
        let is_read_only =
            parts.next().is_some_and(|it| it.split(',').any(|option| option == "ro"));
        if !source.starts_with(['/', '.']) {
            self.unsupported(&entry.field, "name a host path instead of a Docker volume");
            return None;
        }

        let expand_shortcut =
            |(shortcut, path): &(&str, &str)| Some(format!("{path}{}", below(node, shortcut)?));
        let node = SHORTCUTS.iter().find_map(expand_shortcut).unwrap_or(node.into());
        let mount = Mount { host: absolute(source, dir), node, is_read_only };

        let has_manifests = self.settings.iter().any(|(key, _)| key == "manifests-dir");
        // There is only one manifests directory. A name with a dot is taken for a file.
        match below(&mount.node, MANIFESTS) {
            Some(rest) if rest.contains('.') || has_manifests => {
                self.unsupported(&entry.field, "mount all manifests as one directory");
            }
            Some(_) => self.set("manifests-dir", &mount.host),
            None if mount.node == REGISTRIES => self.set("private-registry", &mount.host),
            None => self.mount(&entry.field, &mount, &entry.numbers),
        }
        Some(mount)
    }

    fn translate_k3d_registries(&mut self, field: &Field<'_>, dir: &str) {
        self.check_known_keys(field, "create use config");
        self.warn_if_set(&field.get("use"), "name images by the registry's port on localhost");
        match self.text(&field.get("config")) {
            Some(text) if text.contains('\n') => self.registries = Some(text),
            Some(path) => self.set("private-registry", absolute(&path, dir)),
            None => {}
        }

        let create = field.get("create");
        if create.value.is_null() {
            return;
        }
        self.check_known_keys(&create, "name host hostPort image proxy volumes enforcePortMatch");
        let port = self.text(&create.get("hostPort")).filter(|port| port != "random");
        self.settings.push(("registry".into(), port));

        self.warn_if_set(&create.get("name"), "name images localhost:PORT/NAME, also in Pods");
        if create.value["host"] != "127.0.0.1" {
            self.warn_if_set(&create.get("host"), "the registry listens on loopback");
        }
        for key in ["image", "proxy", "volumes"] {
            let reason =
                "the built-in registry serves pushed images, and is deleted with the cluster";
            self.warn_if_set(&create.get(key), reason);
        }
    }

    fn translate_k3s_options(&mut self, field: &Field<'_>, nodes: Nodes, mounts: &[Mount]) {
        self.check_known_keys(field, "extraArgs nodeLabels");
        let count = nodes.count();

        for label in self.filtered_entries(&field.get("nodeLabels"), "label", nodes) {
            let scope = Scope { numbers: &label.numbers, count, mounts };
            self.kubelet_arg(&label.field, "node-labels", &label.text, scope);
        }

        for arg in self.filtered_entries(&field.get("extraArgs"), "arg", nodes) {
            let scope = Scope { numbers: &arg.numbers, count, mounts };
            self.translate_k3s_arg(&arg.field, &arg.text, scope);
        }
    }

    fn translate_k3s_arg(&mut self, field: &Field<'_>, text: &str, scope: Scope<'_>) {
        if !text.starts_with("--") {
            return self.refuse(field, "expected --NAME or --NAME=VALUE");
        }

        let (name, value) = split_flag(text);
        let (inner_name, inner_value) = split_flag(value);
        match name {
            "node-label" => self.kubelet_arg(field, "node-labels", value, scope),
            "node-taint" => self.kubelet_arg(field, "register-with-taints", value, scope),
            "kubelet-arg" => self.kubelet_arg(field, inner_name, inner_value, scope),
            "token" => self.warn_if_set(field, "knarr generates its join tokens"),
            _ if name.ends_with("-arg") => {
                let value = self.host_value(field, inner_value, scope.mounts);
                self.set(name, format!("{inner_name}={value}"));
            }
            _ => {
                let value = self.host_value(field, value, scope.mounts);
                self.set(name, value);
            }
        }
    }

    fn translate_k3d_options(&mut self, options: &Field<'_>) {
        let k3d = options.get("k3d");
        let kubeconfig = options.get("kubeconfig");
        let known_keys = "wait timeout disableLoadbalancer disableImageVolume disableRollback \
                     loadbalancer";
        self.check_known_keys(&k3d, known_keys);

        if let Some(timeout) = self.text(&k3d.get("timeout")).filter(|it| it != "0s" && it != "0") {
            self.set("wait", timeout);
        }
        if self.boolean(&k3d.get("wait")) == Some(false) {
            self.warn(&k3d.get("wait"), "`create cluster` always waits for the nodes");
        }
        self.warn_if_set(&k3d.get("loadbalancer"), "knarr forwards published ports itself");

        self.check_known_keys(&kubeconfig, "updateDefaultKubeconfig switchCurrentContext");
        let switch = kubeconfig.get("switchCurrentContext");
        let updates = self.boolean(&kubeconfig.get("updateDefaultKubeconfig")) != Some(false);
        let switches = self.boolean(&switch) != Some(false);
        self.leaves_kubeconfig = !updates || !switches;
        if updates && !switches {
            self.warn(&switch, "the context is not added either; `knarr kubeconfig` adds it");
        }

        for (_, field) in self.entries(&options.get("runtime")) {
            self.warn_if_set(&field, "nodes are not containers");
        }
    }
}

/// Splits `[--]NAME[=VALUE]`. A switch has the value `true`.
fn split_flag(text: &str) -> (&str, &str) {
    let text = text.trim_start_matches('-');
    text.split_once(['=', ' ']).unwrap_or((text, "true"))
}
