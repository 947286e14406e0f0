//! Error responses, with the specification's codes.

use alloc::string::{String, ToString};
use core::fmt;

/// The cause of a failed request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// The repository has no such blob.
    BlobUnknown,
    /// The request's body is truncated, or does not match its `Content-Range`.
    UploadInvalid,
    /// There is no such upload session.
    UploadUnknown,
    /// A chunk is out of order, or a range is outside the blob.
    RangeInvalid,
    /// A digest is malformed, or does not match the content.
    DigestInvalid,
    /// A manifest refers to content that the repository lacks.
    ManifestBlobUnknown,
    /// A manifest or its tag is malformed.
    ManifestInvalid,
    /// The repository has no such manifest or tag.
    ManifestUnknown,
    /// The repository's name is malformed.
    NameInvalid,
    /// There is no such repository.
    NameUnknown,
    /// The content exceeds a limit.
    TooLarge,
    /// The client may not do this.
    Denied,
    /// The path is not part of the API.
    NoEndpoint,
    /// The endpoint does not have this method.
    NoMethod,
    /// A query parameter is malformed.
    QueryInvalid,
    /// Too many uploads are open.
    TooManyRequests,
    /// The registry's storage failed.
    Storage,
}

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    /// The cause.
    pub code: Code,
    /// The text for the user.
    pub message: String,
}

impl Code {
    /// An error with this code.
    pub fn with(self, message: impl fmt::Display) -> Error {
        Error { code: self, message: message.to_string() }
    }

    /// The HTTP status, and the code in the body.
    pub fn wire(self) -> (u16, &'static str) {
        match self {
            Self::BlobUnknown => (404, "BLOB_UNKNOWN"),
            Self::UploadInvalid => (400, "BLOB_UPLOAD_INVALID"),
            Self::UploadUnknown => (404, "BLOB_UPLOAD_UNKNOWN"),
            Self::RangeInvalid => (416, "SIZE_INVALID"),
            Self::DigestInvalid => (400, "DIGEST_INVALID"),
            Self::ManifestBlobUnknown => (400, "MANIFEST_BLOB_UNKNOWN"),
            Self::ManifestInvalid => (400, "MANIFEST_INVALID"),
            Self::ManifestUnknown => (404, "MANIFEST_UNKNOWN"),
            Self::NameInvalid => (400, "NAME_INVALID"),
            Self::NameUnknown => (404, "NAME_UNKNOWN"),
            Self::TooLarge => (413, "SIZE_INVALID"),
            Self::Denied => (403, "DENIED"),
            Self::NoEndpoint => (404, "UNSUPPORTED"),
            Self::NoMethod => (405, "UNSUPPORTED"),
            Self::QueryInvalid => (400, "UNSUPPORTED"),
            Self::TooManyRequests => (429, "TOOMANYREQUESTS"),
            Self::Storage => (500, "UNKNOWN"),
        }
    }
}

impl Error {
    /// The JSON body of the response.
    pub fn body(&self) -> String {
        let error = knarr_json_core::json!({"code": self.code.wire().1, "message": self.message});
        knarr_json_core::json!({"errors": [error]}).to_string()
    }
}
