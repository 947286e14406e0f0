//! Reads a document from bytes. The constructors differ in what they tolerate around it.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use serde_json::Value;

use crate::builder::next_document;
use crate::events::{UNSEPARATED_COMMENT, events};
use crate::{Error, Node, Position, decode_text};

/// The maximum number of comments to repair. go-yaml accepts `"a"#comment` but our parser does not,
/// so a space is inserted and the text is parsed again. The passes are also limited in bytes.
const MAX_REPAIRS: usize = 64;
const MAX_REPAIR_BYTES: usize = 1 << 20;

/// A parsed document. An empty text gives null.
pub struct Document {
    /// The outermost node.
    pub root: Node,
    /// The first 100 repeated keys. The last value of a key counts.
    pub duplicates: Vec<Duplicate>,
}

/// A key that its mapping already has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Duplicate {
    /// The position of the repetition.
    pub at: Position,
    /// The key's name in JSON.
    pub key: String,
}

/// The only document of a text as JSON. See [`Document::single`] and [`Node::to_json`].
///
/// # Errors
/// Those of both functions.
pub fn to_json(bytes: &[u8]) -> Result<Value, Error> {
    Document::single(bytes)?.root.to_json()
}

impl Document {
    /// The first document, as upstream reads a request body. The rest is not parsed.
    ///
    /// # Errors
    /// If the encoding or the syntax is invalid, or a limit is exceeded.
    pub fn first(bytes: &[u8]) -> Result<Self, Error> {
        read(bytes, |text| next_document(&mut events(text)))
    }

    /// The only document that is not empty.
    ///
    /// # Errors
    /// As [`Self::first`], and if there is a second one.
    pub fn single(bytes: &[u8]) -> Result<Self, Error> {
        read(bytes, |text| {
            let (mut events, mut found) = (events(text), None);
            while let Some(document) = next_document(&mut events)? {
                let at = document.root.at;
                if !document.root.is_null() && found.replace(document).is_some() {
                    let problem = "found a second document; move it to a file of its own, or \
                                   remove the --- before it";
                    return Err(Error::new(at, problem));
                }
            }
            Ok(found)
        })
    }

    /// A configuration file, in which nothing may be ignored.
    ///
    /// # Errors
    /// As [`Self::single`], and if a key is repeated.
    pub fn strict(bytes: &[u8]) -> Result<Self, Error> {
        let document = Self::single(bytes)?;
        match document.duplicates.first() {
            Some(Duplicate { at, key }) => {
                Err(Error::new(*at, format!("key {key:?} is already set; remove one of the two")))
            }
            None => Ok(document),
        }
    }
}

fn read(
    bytes: &[u8],
    parse: impl Fn(&str) -> Result<Option<Document>, Error>,
) -> Result<Document, Error> {
    let mut text = decode_text(bytes)?;
    let mut result = parse(&text);
    for _ in 0..MAX_REPAIRS.min(MAX_REPAIR_BYTES / text.len().max(1)) {
        let error = result.as_ref().err().filter(|error| error.message == UNSEPARATED_COMMENT);
        let Some(offset) = error.and_then(|error| comment_offset(&text, error.at)) else { break };
        text.to_mut().insert(offset, ' ');
        result = parse(&text);
    }
    Ok(result?.unwrap_or_else(|| Document { root: Node::null(), duplicates: Vec::new() }))
}

/// The byte offset of a position, if a `#` is there.
fn comment_offset(text: &str, at: Position) -> Option<usize> {
    let [line, column] = [at.line, at.column].map(|number| number as usize - 1);
    let is_break = |(at, found): &(usize, &str)| *found == "\n" || !text[*at..].starts_with("\r\n");
    let starts = text.match_indices(['\n', '\r']).filter(is_break).map(|(at, _)| at + 1);
    let start = core::iter::once(0).chain(starts).nth(line)?;
    let (offset, found) = text[start..].char_indices().nth(column)?;
    (found == '#').then_some(start + offset)
}
