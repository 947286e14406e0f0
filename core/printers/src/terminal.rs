//! Keeps the content of objects from controlling the terminal.

use alloc::borrow::Cow;
use alloc::string::String;

use knarr_jsonpath_core::go_format;

/// Replaces ESC with `^[` and CR with `\r`, as upstream does in tables and descriptions.
pub fn escape(text: &str) -> Cow<'_, str> {
    if text.contains(['\x1b', '\r']) {
        Cow::Owned(text.replace('\x1b', "^[").replace('\r', "\\r"))
    } else {
        Cow::Borrowed(text)
    }
}

/// Like [`escape`], and also escapes every other control character except tab and newline.
///
/// Upstream passes these on, backspace and the one-character CSI included, so this is only for
/// finished output that goes to a terminal.
pub fn escape_all(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in escape(text).chars() {
        if c.is_control() && !matches!(c, '\t' | '\n') {
            go_format::write_escape(&mut out, c);
        } else {
            out.push(c);
        }
    }
    out
}
