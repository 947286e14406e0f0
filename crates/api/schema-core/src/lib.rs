//! Schema-driven handling of API objects: encoding, strict decoding, defaulting, pruning, patches,
//! OpenAPI and tables.
//!
//! One engine driven by a data table (`data/types.txt`, made by `cargo xtask types`): nothing here
//! names a built-in kind outside the data. A request runs
//! `decode` → `default` → (validation elsewhere) → `normalize` → `encode`;
//! a patch runs `json_patch | merge_patch | strategic_merge` on the live tree, then the same road
//! from `decode_value`.

#![no_std]

extern crate alloc;

mod cbor;
mod cel;
mod custom;
mod decode;
mod default;
mod embedded;
mod encode;
mod formats;
mod go_text;
mod mark;
mod normalize;
mod openapi;
mod order;
mod patch;
mod protobuf;
mod rules;
mod scalar;
mod strategic;
mod table;
mod time;
mod validation;

pub use cbor::{event_to_cbor, from_cbor, to_cbor};
pub use cel::{declare_kind, field_path, validate_rules};
pub use custom::{CustomType, content_fields, custom_type_name, is_bare_schema};
pub use decode::{DecodeError, Decoded, FieldIssue, strict_error};
pub use encode::{encode, resource_version_offset, resource_version_text, with_resource_version};
pub use formats::unknown_formats;
pub use go_text::{go_escape, go_fmt};
pub use openapi::{
    ApiKind, ApiSubresource, Scope, describe, filter_paths, merge_document, openapi_v2,
};
pub use patch::{MAX_COPY_BYTES, MAX_DEPTH, MAX_OPERATIONS, PatchError, json_patch, merge_patch};
pub use protobuf::{Envelope, ProtobufError, openapi_v2_protobuf};
pub use table::{Extra, Field, JsonKind, ListKind, Presence, Schema, Shape, TypeDef, TypeId};
pub use validation::validate_defaults;
