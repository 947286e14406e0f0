//! The canonical JSON encoding: `{"kind":…,"apiVersion":…,"metadata":{…},…`, without
//! resourceVersion.
//!
//! A read splices `"resourceVersion":"N"` into the stored bytes, so it never parses them. Nested
//! keys are sorted, so equal trees have equal bytes.
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Value, write_string};

const METADATA: &str = ",\"metadata\":{";
/// Upstream's DaemonSet controller and `kubectl rollout undo` compare this kind's `data` byte by
/// byte with their own encoding, so it needs Go's escapes.
const COMPARED_AS_BYTES: &str = "ControllerRevision";

/// Canonical JSON of an object: kind, apiVersion, metadata first, other keys sorted; its
/// `metadata.resourceVersion` is left out, `kind` and `apiVersion` of the tree are ignored.
/// An object always gets a `metadata`, empty if the tree has none.
pub fn encode(kind: &str, api_version: &str, tree: &Value) -> Vec<u8> {
    let mut out = String::with_capacity(4096);
    out.push_str("{\"kind\":");
    write_string(kind, &mut out);
    out.push_str(",\"apiVersion\":");
    write_string(api_version, &mut out);

    out.push_str(METADATA);
    write_entries(&mut out, &tree["metadata"], &["resourceVersion"], "");
    out.push('}');
    write_entries(&mut out, tree, &["kind", "apiVersion", "metadata"], ",");
    out.push('}');

    // The copy has no spare capacity, which a stored object would keep.
    match kind {
        COMPARED_AS_BYTES => crate::go_escape(out).as_bytes().to_vec(),
        _ => out.as_bytes().to_vec(),
    }
}

/// Writes an object's entries, except those named in `without`. `separator` precedes the first.
fn write_entries(out: &mut String, object: &Value, without: &[&str], mut separator: &str) {
    let entries = object.as_object().into_iter().flatten();
    for (key, value) in entries.filter(|(key, _)| !without.contains(&key.as_str())) {
        out.push_str(core::mem::replace(&mut separator, ","));
        write_string(key, out);
        out.push(':');
        value.write(out);
    }
}

/// The offset for the resourceVersion in canonical bytes: right after `"metadata":{`. `None` if the
/// bytes are not canonical. Reads only the first few dozen bytes.
pub fn resource_version_offset(canonical: &[u8]) -> Option<usize> {
    let rest = canonical.strip_prefix(b"{\"kind\":\"")?;
    let kind = rest.iter().position(|b| *b == b'"')? + 1;
    let rest = rest[kind..].strip_prefix(b",\"apiVersion\":\"")?;
    let version = rest.iter().position(|b| *b == b'"')? + 1;
    let rest = rest[version..].strip_prefix(METADATA.as_bytes())?;
    Some(canonical.len() - rest.len())
}

/// The text to insert at [`resource_version_offset`]: `"resourceVersion":"N"`, with a comma if more
/// metadata follows.
pub fn resource_version_text(canonical: &[u8], offset: usize, revision: u64) -> Vec<u8> {
    let comma = if canonical.get(offset) == Some(&b'}') { "" } else { "," };
    format!("\"resourceVersion\":\"{revision}\"{comma}").into_bytes()
}

/// Canonical bytes with a resourceVersion: the object as sent to clients.
pub fn with_resource_version(canonical: &[u8], offset: usize, revision: u64) -> Vec<u8> {
    let text = resource_version_text(canonical, offset, revision);
    [&canonical[..offset], &text, &canonical[offset..]].concat()
}
