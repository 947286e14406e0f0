//! The Kubernetes protobuf encoding: the prefix `k8s\0`, then an envelope with the kind and the
//! encoded object.
//!
//! client-go uses it for built-in kinds by default. Field numbers come from the type table. As in
//! Go's generated code, non-pointer fields are always written, so a zero value is treated as
//! absent.
mod answer;
mod openapi;
mod read;
mod wire;
mod write;

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use crate::table::{Schema, TypeId};
pub use openapi::openapi_v2_protobuf;
use wire::{Reader, put_bytes, put_message};

const MAGIC: &[u8] = b"k8s\0";

/// Why bytes are not a protobuf message of a type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtobufError {
    /// The bytes do not begin with `k8s\0`.
    #[error(
        "provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]"
    )]
    Prefix,
    /// The bytes end inside a value.
    #[error("unexpected EOF")]
    Truncated,
    /// A varint of more than 64 bits.
    #[error("proto: integer overflow")]
    Overflow,
    /// An invalid field number, or an unmatched end of group.
    #[error("proto: illegal tag")]
    Tag,
    /// This wire type does not fit the field, or does not exist.
    #[error("proto: wrong wireType = {0}")]
    WireType(u8),
    /// A text that is not UTF-8.
    #[error("proto: string field contains invalid UTF-8")]
    Utf8,
    /// Messages are nested too deeply.
    #[error("exceeded max depth")]
    Depth,
    /// A value that its parser rejected (quantity, time, embedded JSON), with that parser's
    /// message.
    #[error("{0}")]
    Value(String),
    /// The apiVersion and kind are unknown.
    #[error("no kind {1:?} is registered for version {0:?}")]
    Kind(String, String),
}

/// The envelope's content: the object's type and its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope<'a> {
    /// `apps/v1`.
    pub api_version: &'a str,
    /// `Deployment`.
    pub kind: &'a str,
    /// The object's message.
    pub raw: &'a [u8],
}

impl<'a> Envelope<'a> {
    /// Strips `k8s\0` and parses the envelope. Of duplicate fields, the last wins.
    pub fn unwrap(bytes: &'a [u8]) -> Result<Envelope<'a>, ProtobufError> {
        let mut reader = Reader(bytes.strip_prefix(MAGIC).ok_or(ProtobufError::Prefix)?);
        let mut envelope = Envelope { api_version: "", kind: "", raw: b"" };
        while let Some((number, wire)) = reader.next()? {
            match number {
                1 => envelope.read_type(wire.bytes()?)?,
                2 => envelope.raw = wire.bytes()?,
                _ => {}
            }
        }
        Ok(envelope)
    }

    fn read_type(&mut self, bytes: &'a [u8]) -> Result<(), ProtobufError> {
        let mut reader = Reader(bytes);
        while let Some((number, wire)) = reader.next()? {
            match number {
                1 => self.api_version = wire.text()?,
                2 => self.kind = wire.text()?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Encodes the envelope with the `k8s\0` prefix.
    pub fn wrap(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.raw.len() + 64);
        out.extend_from_slice(MAGIC);
        put_message(&mut out, 1, |meta| {
            put_bytes(meta, 1, self.api_version.as_bytes());
            put_bytes(meta, 2, self.kind.as_bytes());
        });
        put_bytes(&mut out, 2, self.raw);
        put_bytes(&mut out, 3, b"");
        put_bytes(&mut out, 4, b"");
        out
    }
}

impl Schema {
    /// A request's protobuf body as JSON bytes with `kind` and `apiVersion`; the error is for
    /// the client.
    pub fn protobuf_to_json(&self, body: &[u8]) -> Result<Vec<u8>, String> {
        let tree = self.decode_envelope(body).map_err(|error| error.to_string())?;
        Ok(tree.to_string().into_bytes())
    }

    /// Resolves an envelope's type. Request options and `Status` belong to every group and version.
    fn enveloped_type(&self, api_version: &str, kind: &str) -> Result<TypeId, ProtobufError> {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let exact = self.kind_type(group, version, kind);
        exact
            .or_else(|| self.kind_type("meta.k8s.io", "v1", kind))
            .ok_or_else(|| ProtobufError::Kind(api_version.into(), kind.into()))
    }
}

const LIST_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";

/// Wraps a parser's error. It has no field path, because tracking one would cost an allocation per
/// field.
fn refused(why: impl fmt::Display) -> ProtobufError {
    ProtobufError::Value(format!("{why}"))
}
