//! The FailedScheduling message (`FitError`), in upstream's format.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::framework::{Nomination, PluginSet, PostFilterResult};
use crate::pre_bind::PreBindRequest;

/// Upstream's error for a cluster without nodes. It is not specific to the Pod.
pub(crate) const NO_NODES_AVAILABLE: &str = "no nodes available to schedule pods";

/// A Pod that fits on no node.
#[derive(Debug)]
pub(crate) struct FitError {
    pub(crate) message: String,
    /// The plugins that rejected the Pod. Their queueing hints decide about a retry.
    pub(crate) plugins: PluginSet,
    pub(crate) nomination: Nomination,
    /// The requests that deallocate the claims which keep the Pod off other nodes.
    pub(crate) deallocation: Vec<PreBindRequest>,
}

impl FitError {
    pub(crate) fn no_nodes() -> Self {
        // Any event may help.
        let message = NO_NODES_AVAILABLE.into();
        Self {
            message,
            plugins: PluginSet::ALL,
            nomination: Nomination::None,
            deallocation: Vec::new(),
        }
    }

    /// Builds the error from the summary of node rejections and the PostFilter result.
    pub(crate) fn new(
        nodes: usize,
        why: &str,
        plugins: PluginSet,
        post_filter: PostFilterResult,
    ) -> Self {
        let PostFilterResult { nomination, message } = post_filter;
        let mut text = format!("0/{nodes} nodes are available: {why}");
        if !message.is_empty() {
            text.push_str(&format!(" {message}"));
        }
        Self { message: text, plugins, nomination, deallocation: Vec::new() }
    }
}

/// Summarizes the number of nodes rejected for each reason.
pub(crate) fn histogram<'a>(reasons: impl Iterator<Item = &'a str>) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    reasons.for_each(|reason| *counts.entry(reason).or_default() += 1);
    let counts = counts.into_iter().map(|(reason, count)| format!("{count} {reason}"));
    let mut parts: Vec<String> = counts.collect();
    parts.sort();
    format!("{}.", parts.join(", "))
}
