//! Explains a missing automatic certificate by the Events of the servers that order it.

use knarr_acme_core::{NOT_ISSUED, OPT_IN, READY};

use crate::{Finding, Object, Snapshot, events, text};

/// The problem of an Ingress or a Gateway that opts in, unless a later Event supersedes it.
pub(crate) fn problem(object: &Object<'_>, cluster: &Snapshot) -> Option<Finding> {
    let options = object.list("/spec/listeners").map(|listener| &listener["tls"]["options"]);
    let mut all = options.chain([object.at("/metadata/annotations")]);
    all.find(|map| map[OPT_IN] == "true")?;
    let mut events = events::about(object, cluster).into_iter();
    let last = events.find(|it| [NOT_ISSUED, READY].contains(&text(it, "/reason")))?;
    let cause = Finding::new(events::message(last));
    (last["reason"] == NOT_ISSUED)
        .then(|| Finding::new("an automatic certificate is not issued").because([cause]))
}
