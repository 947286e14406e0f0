//! Reads a document from bytes. The constructors differ in what they tolerate around it.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::Value;

use crate::builder::next_document;
use crate::events::{NO_BREAK_INDENTATION, NO_BREAK_SPACE, events};
use crate::{Error, Node, Position, decode_text, with_repairs};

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
    /// As [`Self::first`], if there is a second one, and if no-break spaces indent a key.
    pub fn single(bytes: &[u8]) -> Result<Self, Error> {
        read(bytes, |text| {
            let mut events = events(text);
            let mut single = None;
            while let Some(document) = next_document(&mut events)? {
                check_indentation(&document.root)?;

                let position = document.root.at;
                if !document.root.is_null() && single.replace(document).is_some() {
                    let problem = "found a second document; move it to a file of its own, or \
                                   remove the --- before it";
                    return Err(Error::new(position, problem));
                }
            }
            Ok(single)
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
    let document = with_repairs(&decode_text(bytes)?, parse)?;
    Ok(document.unwrap_or_else(|| Document { root: Node::null(), duplicates: Vec::new() }))
}

/// No-break spaces do not indent: they start a key of the outermost mapping, and the field that
/// was meant is missing.
fn check_indentation(root: &Node) -> Result<(), Error> {
    let keys = root.entries().into_iter().flatten().map(|entry| entry.0);
    let indented =
        keys.filter(|key| key.plain_text().is_some_and(|it| it.starts_with(NO_BREAK_SPACE)));
    indented
        .map(Node::position)
        .min()
        .map_or(Ok(()), |at| Err(Error::new(at, NO_BREAK_INDENTATION)))
}
