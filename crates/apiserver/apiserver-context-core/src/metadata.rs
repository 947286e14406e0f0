//! Values of object metadata: timestamps, uids, generated names, labels and annotations.

use alloc::borrow::ToOwned;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use jiff::Timestamp;
use knarr_api_core::{Cause, names};
use knarr_json_core::Value;

const MAX_ANNOTATIONS: usize = 256 * 1024;
const MAX_NAME_LEN: usize = 63;
const SUFFIX_LEN: usize = 5;
const SUFFIX_LETTERS: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// RFC 3339 in whole seconds, as metav1.Time goes over the wire.
pub fn seconds(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// A random (version 4) uid.
pub fn uid(seed: u128) -> String {
    let bits = (seed & !(0xf << 76) & !(0x3 << 62)) | 0x4 << 76 | 0x2 << 62;
    let hex = format!("{bits:032x}");
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

/// Appends five random characters to `prefix`, truncated so that the name fits a DNS label.
pub fn generated_name(prefix: &str, seed: u128) -> String {
    let mut name = prefix[..prefix.floor_char_boundary(MAX_NAME_LEN - SUFFIX_LEN)].to_owned();
    let mut rest = seed;
    for _ in 0..SUFFIX_LEN {
        name.push(SUFFIX_LETTERS[(rest % SUFFIX_LETTERS.len() as u128) as usize] as char);
        rest /= SUFFIX_LETTERS.len() as u128;
    }
    name
}

/// Labels and annotations, of an object or of a template.
pub fn validate_labels_and_annotations(metadata: &Value, path: &str, causes: &mut Vec<Cause>) {
    let mut report = |field: &str, shown: &str, verdict: names::Verdict| {
        let Err(problems) = verdict else { return };
        for problem in problems.split('\n') {
            causes.push(Cause::invalid(format!("{path}.{field}"), &shown.into(), problem));
        }
    };

    for (key, value) in metadata["labels"].as_object().into_iter().flatten() {
        let value = value.as_str().unwrap_or_default();
        report("labels", key, names::qualified_name(key));
        report("labels", value, names::label_value(value));
    }

    let mut size = 0;
    for (key, value) in metadata["annotations"].as_object().into_iter().flatten() {
        size += key.len() + value.as_str().map_or(0, str::len);
        report("annotations", key, names::qualified_name(&key.to_ascii_lowercase()));
    }
    if size > MAX_ANNOTATIONS {
        causes.push(Cause::too_long(format!("{path}.annotations"), MAX_ANNOTATIONS));
    }
}
