//! Makes control characters visible, so that a tenant's text cannot reorder or hide other text.

use alloc::format;
use alloc::string::String;

fn is_invisible(c: char) -> bool {
    let is_bidirectional = matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}')
        || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let is_zero_width = matches!(c, '\u{200b}' | '\u{2028}' | '\u{2029}' | '\u{2060}' | '\u{feff}');
    is_bidirectional || is_zero_width || (c.is_control() && !matches!(c, '\t' | '\n' | '\r'))
}

/// Escapes each such character as `\u202E`. That form is inert in HTML, so `html` may be a page.
pub(crate) fn visible(html: &str) -> String {
    let mut shown = String::with_capacity(html.len());
    for c in html.chars() {
        match is_invisible(c) {
            true => shown += &format!("\\u{:04X}", u32::from(c)),
            false => shown.push(c),
        }
    }
    shown
}
