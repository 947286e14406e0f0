//! Path normalization (RFC 3986, 6.2.2), so that the backend serves the path that the rule matched.

use alloc::borrow::Cow;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_gostd_core::percent;

/// The reserved characters that a path may contain unescaped.
pub(crate) const PATH_DELIMITERS: &str = "/!$&'()*+,;=:@";

/// A path with unreserved characters decoded and without dot segments. `None` for one with a broken
/// escape, or that some servers would still find a `..` in.
pub fn normalised_path(path: &str) -> Option<Cow<'_, str>> {
    if !path.contains(['%', '\\']) && !path.contains("/.") {
        return Some(path.into());
    }
    let path = remove_dot_segments(&decode_unreserved(path)?)?;
    (!hides_dot_segment(&path)).then_some(path.into())
}

fn decode_unreserved(path: &str) -> Option<String> {
    let mut parts = path.split('%');
    let mut decoded = String::from(parts.next()?);
    for part in parts {
        let byte = percent::leading_byte(part)?;
        match percent::is_unreserved(byte) {
            true => decoded.push(byte.into()),
            false => decoded.extend(["%", &part[..2].to_ascii_uppercase()]),
        }
        decoded.push_str(&part[2..]);
    }
    Some(decoded)
}

fn remove_dot_segments(path: &str) -> Option<String> {
    let mut kept = Vec::new();
    for segment in path.strip_prefix('/')?.split('/') {
        match segment {
            "." => {}
            ".." => drop(kept.pop()),
            _ => kept.push(segment),
        }
    }
    if path.ends_with("/.") || path.ends_with("/..") {
        kept.push("");
    }
    Some(format!("/{}", kept.join("/")))
}

/// How lenient backends may interpret a normalised path: with slashes or all escapes decoded,
/// slashes merged, and segments cut at `;`. Access restrictions must cover these readings too.
pub(crate) fn backend_readings(path: &str) -> Vec<String> {
    if !path.contains(['%', '\\', ';']) && !path.contains("//") {
        return Vec::new();
    }
    let readings = [path.replace("%2F", "/").replace("%5C", "/"), percent::decode(path).into()];
    readings.iter().map(|decoded| merge_segments(decoded)).collect()
}

fn merge_segments(decoded: &str) -> String {
    let segments = decoded.split(['/', '\\']).filter_map(|segment| segment.split(';').next());
    let segments: Vec<&str> = segments.filter(|segment| !["", "."].contains(segment)).collect();
    let end = if decoded.ends_with('/') && !segments.is_empty() { "/" } else { "" };
    format!("/{}{end}", segments.join("/"))
}

/// The path that nginx matches locations against: decoded, and with slashes merged.
pub(crate) fn nginx_path(path: &str) -> Cow<'_, str> {
    if !path.contains('%') && !path.contains("//") {
        return path.into();
    }
    merge_slashes(&percent::decode(path)).into()
}

/// A path without empty and `.` segments.
pub(crate) fn merge_slashes(path: &str) -> String {
    let segments: Vec<&str> = path.split('/').filter(|it| !["", "."].contains(it)).collect();
    let is_directory = path.ends_with('/') || path.ends_with("/.");
    let end = if is_directory && !segments.is_empty() { "/" } else { "" };
    format!("/{}{end}", segments.join("/"))
}

/// Whether a backend could find `..` in a path. Some treat an encoded slash or a backslash as a
/// slash, or cut a segment at `;`.
fn hides_dot_segment(path: &str) -> bool {
    let path =
        path.to_ascii_lowercase().replace("%2f", "/").replace("%5c", "/").replace("%3b", ";");
    path.split(['/', '\\']).any(|segment| segment.split(';').next() == Some(".."))
}
