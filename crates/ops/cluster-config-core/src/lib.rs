//! Translates the cluster files of kind and k3d to settings of `knarr up`.
//!
//! Every field is translated, or reported: as an error if a cluster without it would be wrong or
//! unsafe, and otherwise as a warning. Messages name fields and omit values that may be secret.
//!
//! The caller must check each setting with its flag's parser, and translate the keys of k3s.
#![no_std]

extern crate alloc;

pub mod as_kind;
mod containerd;
mod field;
mod k3d;
mod kind;
pub mod kind_args;
mod kubeadm;
mod nodes;

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use knarr_api_core::KubernetesVersion;
use knarr_yaml_core::{Document, decode_text, to_json};

use crate::field::Field;
pub use crate::nodes::image_version;

/// The size limit of a cluster file, in bytes. It is passed to child processes in a variable.
pub const MAX_BYTES: usize = 100 << 10;

/// The surroundings of the command that reads the file.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The working directory, to which host paths are relative.
    pub dir: &'a str,
    /// Looks up an environment variable, which k3d's files may refer to.
    pub variable: &'a dyn Fn(&str) -> Option<String>,
}

/// The contents of a cluster file, in knarr's terms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Translation {
    /// The cluster's name.
    pub name: Option<String>,
    /// Flags of `knarr up` and keys of k3s, in order. `None` is a flag without a value.
    pub settings: Vec<(String, Option<String>)>,
    /// KubeletConfigurations for all nodes, as JSON.
    pub kubelet_configurations: Vec<String>,
    /// The contents of a `registries.yaml`. It may hold passwords.
    pub registries: Option<String>,
    /// Whether the user's kubeconfig must stay unchanged.
    pub leaves_kubeconfig: bool,
    /// What keeps the cluster from being created.
    pub errors: Vec<String>,
    /// What has no effect, or another one.
    pub warnings: Vec<String>,
    /// The cluster's name, if knarr runs [`as_kind`].
    kind_name: Option<String>,
    /// The version of the first node image that knarr has one for.
    version: Option<KubernetesVersion>,
    /// The nodes whose taints a kubeadm patch sets.
    nodes_with_taints: Vec<usize>,
}

/// Whether a file has the `apiVersion` of kind or k3d, in any version.
pub fn is_cluster_file(bytes: &[u8]) -> bool {
    let groups = ["kind.x-k8s.io/", "kind.sigs.k8s.io/", "k3d.io/"];
    api_version(bytes).is_some_and(|version| groups.iter().any(|it| version.starts_with(it)))
}

fn api_version(bytes: &[u8]) -> Option<String> {
    Some(Document::first(bytes).ok()?.root.get("apiVersion")?.text()?.into())
}

/// Translates a file for which [`is_cluster_file`] holds.
pub fn translate(bytes: &[u8], context: Context<'_>) -> Translation {
    let mut out = Translation::default();
    if let Err(why) = out.translate_file(bytes, context) {
        out.errors.push(why);
    }
    out
}

impl Translation {
    fn translate_file(&mut self, bytes: &[u8], context: Context<'_>) -> Result<(), String> {
        if bytes.len() > MAX_BYTES {
            return Err(format!("the file is larger than {} KiB", MAX_BYTES >> 10));
        }

        let mut text = decode_text(bytes)?.into_owned();
        if api_version(bytes).is_some_and(|version| version.starts_with("k3d.io/")) {
            text = k3d::expand(&text, context.variable)?;
        }
        Document::strict(text.as_bytes())?;
        let tree = to_json(text.as_bytes())?;

        let root = Field::root(&tree, "");
        match (tree["apiVersion"].as_str(), tree["kind"].as_str()) {
            (Some("kind.x-k8s.io/v1alpha4"), Some("Cluster")) => {
                self.translate_kind(&root, context.dir)
            }
            _ if self.kind_name.is_some() => {
                return Err("expected a Cluster of kind.x-k8s.io/v1alpha4".into());
            }
            (Some("k3d.io/v1alpha4" | "k3d.io/v1alpha5"), Some("Simple")) => {
                self.translate_k3d(&root, context.dir);
            }
            _ => {
                return Err("unsupported apiVersion or kind; use a Cluster of \
                            kind.x-k8s.io/v1alpha4, or a Simple of k3d.io/v1alpha4 or v1alpha5"
                    .into());
            }
        }

        self.set("storage-classes", "standard");
        if self.kind_name.is_none() {
            self.set("ingress-classes", "nginx");
        }
        Ok(())
    }

    fn set(&mut self, key: &str, value: impl ToString) {
        self.settings.push((key.into(), Some(value.to_string())));
    }
}
