//! Bounds on input, so that a build ends with an error before it exhausts stack or memory.
//!
//! JSON patches also have the limits of `knarr_schema_core::json_patch`, and regular expressions
//! those of the `regex` crate. A cycle of bases or of CRD definitions is an error.

/// The size of one file, download or output of helm.
pub const MAX_FILE_BYTES: usize = 64 << 20;

/// The nesting of a document, and the number of steps in a field path.
pub const MAX_DEPTH: usize = 100;

/// The length of a chain of bases and components.
pub const MAX_BASE_DEPTH: usize = 32;

/// The kustomizations that one build loads. A base counts each time it is used.
pub const MAX_KUSTOMIZATIONS: usize = 10_000;

/// The memory that the aliases of one YAML text may expand to, in bytes.
pub const MAX_ALIAS_BYTES: usize = 64 << 20;

/// The memory that the replacements and vars of one build may write, in bytes.
pub const MAX_COPIED_BYTES: usize = 256 << 20;

/// The fields of one file in `crds`, after following its references.
pub const MAX_CRD_FIELDS: usize = 100_000;
