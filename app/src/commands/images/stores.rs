//! The image stores of all nodes on this machine. A Pod may be scheduled to any of them, so every
//! change applies to all.

use std::collections::BTreeSet;
use std::sync::Arc;

use knarr_images::Store;
use knarr_os::paths::NodePaths;
use knarr_process::fatal::Fatal;
use knarr_process::state_format;

use crate::commands::images::sources::is_id;

pub(super) struct NodeStore {
    pub(super) paths: NodePaths,
    pub(super) store: Arc<Store>,
}

/// The first node's store, and those of its child nodes.
pub(super) struct Stores(pub(super) Vec<NodeStore>);

impl NodeStore {
    /// The layers that existing sandboxes use.
    pub(super) fn in_use(&self) -> Result<BTreeSet<String>, Fatal> {
        knarr_sandbox::layers_in_use(&self.paths.state.join("runtime")).map_err(|error| {
            Fatal(format!(
                "failed to find the images in use: {error}; start the node, and try again"
            ))
        })
    }

    /// The reference for an image's name, ID or short ID; `None` if this node lacks the image.
    fn find(&self, image: &str) -> Result<Option<String>, Fatal> {
        if self.store.status(image)?.is_some() {
            return Ok(Some(image.to_owned()));
        }
        let prefix = format!("sha256:{}", image.trim_start_matches("sha256:"));
        let ids = self.store.list()?.into_iter().map(|image| image.id);
        let mut ids = ids.filter(|id| is_id(image) && id.starts_with(&prefix));
        match (ids.next(), ids.next()) {
            (id, None) => Ok(id),
            _ => Err(Fatal(format!("several images have the ID {image}: give more digits"))),
        }
    }
}

impl Stores {
    pub(super) fn open(first: NodePaths) -> Result<Self, Fatal> {
        state_format::create_node_state(&first.state)?;
        let children = first.child_nodes().into_values();
        let open = |paths: NodePaths| -> Result<_, Fatal> {
            Ok(NodeStore { store: Arc::new(Store::open(paths.state.join("images"))?), paths })
        };
        [first].into_iter().chain(children).map(open).collect::<Result<_, _>>().map(Self)
    }

    /// The stores of the nodes with these names; all of them if there are no names.
    pub(super) fn only(mut self, names: &[String]) -> Result<Self, Fatal> {
        if names.is_empty() {
            return Ok(self);
        }

        let name_of = |node: &NodeStore| knarr_node_identity::stored_name(&node.paths.state);
        let known: Vec<String> = self.0.iter().filter_map(name_of).collect();
        if let Some(name) = names.iter().find(|name| !known.contains(name)) {
            return Err(Fatal(format!("unknown node: {name:?}; known: {}", known.join(", "))));
        }

        self.0.retain(|node| name_of(node).is_some_and(|name| names.contains(&name)));
        Ok(self)
    }

    pub(super) fn first(&self) -> &NodeStore {
        &self.0[0]
    }

    /// The nodes that have an image, each with its reference there. Fails if there is none.
    pub(super) fn with_image(&self, image: &str) -> Result<Vec<(&NodeStore, String)>, Fatal> {
        let mut found = Vec::new();
        for node in &self.0 {
            found.extend(node.find(image)?.map(|reference| (node, reference)));
        }
        match found.is_empty() {
            true => Err(Fatal(format!("image {image} not found: see `knarr images ls`"))),
            false => Ok(found),
        }
    }

    /// Says how many nodes a change has reached, if there are several.
    pub(super) fn describe_node_count(&self, count: usize) -> Option<String> {
        match self.0.len() {
            1 => None,
            total if total == count => Some(format!("on {total} nodes")),
            total => Some(format!("on {count} of {total} nodes")),
        }
    }
}
