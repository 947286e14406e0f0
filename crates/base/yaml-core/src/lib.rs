//! YAML by the rules of go-yaml and `sigs.k8s.io/yaml`, which upstream's components use.
//!
//! [`Document`] reads request bodies, manifests and configuration files, within the limits
//! [`MAX_DEPTH`], [`MAX_ALIAS_NODES`] and [`MAX_ALIAS_BYTES`]. It converts to JSON, decodes into a
//! type, or gives each [`Node`] with its position and its text as typed.
//!
//! [`to_string`] writes a JSON value, with go-yaml's quotes, line wrapping and order of keys. A
//! tree that remembers its own styles implements [`Tree`]. The writer recurses as deep as the tree.
#![no_std]

extern crate alloc;

mod builder;
mod decoder;
mod document;
mod encoding;
mod error;
pub mod events;
mod field_path;
mod node;
mod repair;
pub mod resolve;
mod value;
mod writer;

use alloc::borrow::Cow;
use alloc::string::String;
use alloc::vec::Vec;

pub use builder::{MAX_ALIAS_BYTES, MAX_ALIAS_NODES, MAX_DEPTH};
pub use decoder::{DecodeError, Decoder};
pub use document::{Document, Duplicate, to_json};
pub use encoding::decode_text;
pub use error::{Error, Position};
pub use node::Node;
pub use repair::with_repairs;
pub use value::{sorted_members, string_style, to_sequence_item, to_string};
pub use writer::{allows_block, escape_letter, to_unwrapped_string};

/// A node that can be written.
pub trait Tree: Sized {
    /// The node's content, and how it is to be written.
    fn view(&self) -> View<'_, Self>;
}

/// One level of a [`Tree`].
pub enum View<'a, T> {
    /// A scalar.
    Scalar(Scalar<'a>),
    /// A sequence.
    List(&'a [T], Layout),
    /// A mapping, in the order of output.
    Map(Vec<(Scalar<'a>, &'a T)>, Layout),
}

/// A scalar to write.
pub struct Scalar<'a> {
    /// The content, without quotes or escapes.
    pub text: Cow<'a, str>,
    /// The preferred style. Quotes are added if it cannot express the text, but not to keep a
    /// string from being read as another type.
    pub style: Style,
    /// An explicit tag, such as `!!int`.
    pub tag: Option<String>,
}

/// The notation of a collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// Lines and indentation.
    Block,
    /// Brackets and commas.
    Flow,
}

/// The notation of a scalar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// No quotes.
    Plain,
    /// `'text'`
    SingleQuoted,
    /// `"text"`
    DoubleQuoted,
    /// A block after `|`.
    Literal,
    /// A block after `>`. It is written as a literal one.
    Folded,
}
