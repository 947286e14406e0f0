//! Prepares messages with trailers for HTTP/1.1. hyper sends a trailer only in a chunked body, and
//! only if the header `Trailer` names it.

use http::header::{
    CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderValue, TE, TRAILER, TRANSFER_ENCODING,
};

/// gRPC servers do not declare these.
const GRPC_TRAILERS: HeaderValue =
    HeaderValue::from_static("grpc-status, grpc-message, grpc-status-details-bin");

/// Whether a request's `TE` has `trailers`.
pub(crate) fn are_accepted(request: &HeaderMap) -> bool {
    let values = request.get_all(TE).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|it| it.trim().eq_ignore_ascii_case("trailers"))
}

/// Makes the body of a message chunked.
pub(crate) fn use_chunks(headers: &mut HeaderMap) {
    headers.remove(CONTENT_LENGTH);
    headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
}

/// Prepares an HTTP/2 response with a body for an HTTP/1.1 client that accepts trailers.
pub(crate) fn announce(response: &mut HeaderMap) {
    let content_type = response.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    if content_type.is_some_and(|it| it.starts_with(b"application/grpc")) {
        response.append(TRAILER, GRPC_TRAILERS);
    }
    if response.contains_key(TRAILER) {
        use_chunks(response);
    }
}
