//! Validation of RuntimeClasses.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use knarr_api_core::{Cause, names};
use knarr_json_core::{Value, json};

use crate::part::Part;
use crate::{container, pod_spec};

pub(crate) fn validate(tree: &Value, live: Option<&Value>, out: &mut Vec<Cause>) {
    let root = Part::root(tree);
    let handler = root.get("handler");
    if let Some(live) = live {
        return handler.immutable(&live["handler"], out);
    }
    handler.require_valid(names::dns1123_label, out);

    // Overhead is validated as a container's limits.
    let limits = json!({"overhead": {"limits": tree["overhead"]["podFixed"]}});
    container::validate_resources(&Part::root(&limits).get("overhead"), out);

    let scheduling = root.get("scheduling");
    scheduling.get("nodeSelector").labels(out);
    let mut seen = BTreeSet::new();
    for toleration in scheduling.get("tolerations").items() {
        pod_spec::validate_toleration(&toleration, out);
        let fields = ["key", "operator", "value", "effect"].map(|name| toleration.get(name).text());
        if !seen.insert(fields) {
            let [key, operator, value, effect] = fields;
            let shown = format!(
                "{{\"Key\":{key:?},\"Operator\":{operator:?},\"Value\":{value:?},\
                 \"Effect\":{effect:?},\"TolerationSeconds\":{}}}",
                toleration.get("tolerationSeconds").value
            );
            toleration.duplicate_struct(&shown, out);
        }
    }
}
