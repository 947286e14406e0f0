//! Validation of RuntimeClasses.

use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use serde_json::{Value, json};

use super::part::Part;
use super::{container, pod_spec};

pub(super) fn validate(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    let handler = root.get("handler");
    if let Some(live) = live {
        return handler.immutable(&live["handler"], out);
    }
    handler.must_follow(names::dns1123_label, out);
    // What a Pod costs beside its containers is judged as limits of one.
    let limits = json!({"overhead": {"limits": tree["overhead"]["podFixed"]}});
    container::resources(&Part::root(&limits).get("overhead"), out);
    let scheduling = root.get("scheduling");
    scheduling.get("nodeSelector").labels(out);
    scheduling.get("tolerations").items().for_each(|one| pod_spec::toleration(&one, out));
}
