//! PEM blocks (RFC 7468), read as Go's `encoding/pem` does: text between blocks and malformed
//! blocks are skipped.

use alloc::string::String;
use alloc::vec::Vec;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

/// The label of a certificate.
pub const CERTIFICATE: &str = "CERTIFICATE";
const LINE_BYTES: usize = 48;

/// A decoded block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block<'a> {
    /// The words after `BEGIN`.
    pub label: &'a str,
    /// Whether `Name: value` lines precede the content.
    pub has_headers: bool,
    /// The content.
    pub der: Vec<u8>,
}

/// The well-formed blocks of a text, in one pass.
pub fn blocks(text: &str) -> Vec<Block<'_>> {
    let mut blocks = Vec::new();
    let mut open = None;

    for line in text.lines().map(|line| line.trim_end_matches([' ', '\t'])) {
        if let Some(rest) = line.strip_prefix("-----BEGIN ") {
            let label = rest.strip_suffix("-----");
            open = label.map(|label| OpenBlock { label, has_headers: false, body: String::new() });
        } else if let Some(rest) = line.strip_prefix("-----END ") {
            if let Some(OpenBlock { label, has_headers, body }) = open.take()
                && rest.strip_suffix("-----") == Some(label)
                && let Ok(der) = STANDARD.decode(body)
            {
                blocks.push(Block { label, has_headers, der });
            }
        } else if let Some(block) = &mut open {
            let is_header = block.body.is_empty() && line.contains(':');
            if is_header {
                block.has_headers = true;
            } else {
                block.body.extend(line.split_ascii_whitespace());
            }
        }
    }

    blocks
}

/// A block whose END line has not been read yet.
struct OpenBlock<'a> {
    label: &'a str,
    has_headers: bool,
    body: String,
}

/// Encodes one block.
pub fn encode(label: &str, der: &[u8]) -> String {
    let mut text = ["-----BEGIN ", label, "-----\n"].concat();
    for line in der.chunks(LINE_BYTES) {
        STANDARD.encode_string(line, &mut text);
        text.push('\n');
    }
    text + "-----END " + label + "-----\n"
}
