//! `--per-node`: the flags that can differ between the nodes of `knarr up --nodes`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use knarr_kubelet::NodeMount;
use knarr_pod_api_core::taint::Taint;
use knarr_process::fatal::Fatal;

use crate::kubelet::NodeFlags;
use crate::local::UpFlags;
use crate::registration::{Label, parse_taint};
use crate::remembered::Remembered;

/// One more value of a flag, for one node.
#[derive(Clone, Debug)]
pub struct PerNode {
    number: u16,
    value: Value,
}

#[derive(Clone, Debug)]
enum Value {
    Label(Label),
    Taint(Taint),
    Mount(NodeMount),
}

impl PerNode {
    /// Parses `NUMBER:FLAG=VALUE`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let form = "expected NUMBER:FLAG=VALUE, such as 2:node-labels=disk=ssd";
        let (number, setting) = text.split_once(':').ok_or(form)?;
        let number = number.parse().ok().filter(|number| *number > 0).ok_or(form)?;
        let value = match setting.split_once('=').ok_or(form)? {
            ("node-labels", value) => Value::Label(Label::parse(value)?),
            ("site", value) => Value::Label(Label::site(value)?),
            ("register-with-taints", value) => Value::Taint(parse_taint(value)?),
            ("mount", value) => Value::Mount(value.parse()?),
            _ => {
                return Err(
                    "expected the flag node-labels, register-with-taints, site or mount".into()
                );
            }
        };
        Ok(Self { number, value })
    }
}

impl UpFlags {
    /// The flags of the `number`th node, counted from 1.
    pub fn node_flags(&self, number: u16) -> NodeFlags {
        let mut node = self.node.clone();
        node.node_labels.splice(..0, self.site_label());
        for setting in self.per_node.iter().filter(|setting| setting.number == number) {
            match setting.value.clone() {
                Value::Label(label) => node.node_labels.push(label),
                Value::Taint(taint) => node.register_with_taints.push(taint),
                Value::Mount(mount) => node.mount.push(mount),
            }
        }
        node
    }

    /// The label with the server's site. The sites of `--servers` are made up, and get none.
    fn site_label(&self) -> Option<Label> {
        let recorded = || std::fs::read_to_string(self.server.data_dir.join("site")).ok();
        let given = Some(self.server.backend.group.site.clone()).filter(|site| !site.is_empty());
        let site = given.or_else(recorded).filter(|_| self.servers == 1)?;
        let warn = |why: &String| tracing::warn!("the Node gets no label for --site: {why}");
        Label::site(&site).inspect_err(warn).ok()
    }

    /// The host paths of all nodes' mounts.
    pub fn mount_sources(&self) -> BTreeSet<PathBuf> {
        let mounts = (1..=self.nodes).flat_map(|number| self.node_flags(number).mount);
        mounts.map(|mount| PathBuf::from(mount.host())).collect()
    }

    /// Refuses a mount whose host path is missing. For one from kind's or k3d's file it returns a
    /// warning instead: those tools start, because Docker creates the directory. With private host
    /// paths, knarr creates it too.
    pub fn check_mounts(&self, state: &Remembered) -> Result<Vec<String>, Fatal> {
        let per_node_mounts = self.per_node.iter().filter_map(|setting| match &setting.value {
            Value::Mount(mount) => Some(("per-node", mount)),
            _ => None,
        });

        let mut warnings = Vec::from_iter(crate::host_paths::switch_warning(&self.node));
        for (flag, mount) in self.node.mount.iter().map(|it| ("mount", it)).chain(per_node_mounts) {
            if Path::new(mount.host()).try_exists().unwrap_or(true) {
                continue;
            }

            let message =
                format!("the host path {} of a mount does not exist: create it", mount.host());
            let is_from_file =
                state.from_file.contains_key(flag) && !state.flags.contains_key(flag);
            if !is_from_file {
                return Err(Fatal(format!(
                    "{message}, or change --{flag} (`--forget {flag}` drops a remembered one)"
                )));
            }

            if self.node.private_host_paths {
                std::fs::create_dir_all(mount.host()).map_err(|error| {
                    Fatal(format!("failed to create {} for a mount: {error}", mount.host()))
                })?;
            } else {
                warnings.push(format!("warning: {message}"));
            }
        }

        warnings.dedup();
        Ok(warnings)
    }

    /// Refuses settings for a node that does not run.
    pub fn check_node_numbers(&self) -> Result<(), Fatal> {
        let settings = self.per_node.iter().map(|setting| ("per-node", setting.number));
        let ports = self.node.publish.iter().filter_map(|port| Some(("publish", port.node?)));
        match settings.chain(ports).find(|(_, number)| *number > self.nodes) {
            Some((flag, number)) => Err(Fatal(format!(
                "--{flag} names node {number} of {}: raise --nodes, or change --{flag}",
                self.nodes
            ))),
            None => Ok(()),
        }
    }
}
