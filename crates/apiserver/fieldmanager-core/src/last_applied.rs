//! Migration from client-side apply, where `kubectl apply` keeps the last applied configuration in
//! an annotation.

use alloc::borrow::ToOwned;
use alloc::string::String;

use knarr_json_core::{Str, Value};

use crate::compare::{compare, fields_of};
use crate::set::{self, Node, go_json};
use crate::typed::Type;
use crate::validate::validate;

const ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The size limit of all annotations of an object, in bytes.
const MAX_ANNOTATIONS: usize = 256 * 1024;

fn annotation(object: &Value) -> Option<&str> {
    let text = object["metadata"]["annotations"].get(ANNOTATION)?.as_str()?;
    Some(text).filter(|text| !text.is_empty())
}

/// The fields in the last applied configuration that still have the applied values.
pub(crate) fn owned(ty: Type<'_>, live: &Value, api_version: &str) -> Option<Node> {
    let last: Value = serde_json::from_str(annotation(live)?).ok()?;
    if last["apiVersion"] != api_version || validate(ty, &last).is_some() {
        return None;
    }
    let mut fields = fields_of(ty, &last);
    let differs = compare(ty, Some(&last), Some(live));
    set::subtract(&mut fields, &differs.changed);
    set::subtract(&mut fields, &differs.removed);
    Some(fields)
}

/// Updates the last-applied annotation, if there is one, so that client-side apply still works.
pub(crate) fn renew(object: &mut Value, config: &Value) {
    if annotation(object).is_none() {
        return;
    }

    let mut config = config.clone();
    let annotations = config.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut);
    if let Some(annotations) = annotations {
        annotations.remove(ANNOTATION);
    }
    let text: String = go_json(&config) + "\n";

    let Some(annotations) = object["metadata"]["annotations"].as_object_mut() else { return };
    annotations.insert(ANNOTATION.to_owned(), text.into());

    let size = |(key, value): (&Str, &Value)| key.len() + value.as_str().map_or(0, str::len);
    if annotations.iter().map(size).sum::<usize>() > MAX_ANNOTATIONS {
        annotations.remove(ANNOTATION);
    }
}
