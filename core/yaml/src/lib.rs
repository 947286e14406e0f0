//! The rules of go-yaml that show in kubectl's and kustomize's output: the types of plain scalars,
//! the choice of quotes, line wrapping and the order of keys.
//!
//! [`to_string`] writes a JSON value. A tree that remembers its own styles implements [`Tree`].
//! The callers parse documents, and limit their depth: recursion is as deep as the tree.
#![no_std]

extern crate alloc;

pub mod resolve;
mod value;
mod writer;

use alloc::borrow::Cow;
use alloc::string::String;
use alloc::vec::Vec;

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
