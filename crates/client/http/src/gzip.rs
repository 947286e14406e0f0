//! gzip for response bodies: large API responses and metrics pages.

use std::io::Write as _;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, VARY};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Body;

/// The number of input bytes compressed per frame.
const FRAME_INPUT: usize = 256 << 10;

/// Whether an `Accept-Encoding` value lists gzip with a weight above zero.
pub fn is_accepted(accept_encoding: &str) -> bool {
    accept_encoding.split(',').any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, "q=1"));
        let weight = weight.trim().strip_prefix("q=").and_then(|it| it.parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case("gzip") && weight.is_some_and(|weight| weight > 0.0)
    })
}

/// Whether a request accepts gzip.
pub fn is_accepted_by(headers: &HeaderMap) -> bool {
    headers.get_all(ACCEPT_ENCODING).iter().any(|value| value.to_str().is_ok_and(is_accepted))
}

/// Whether a path is `/metrics` or below it.
pub fn is_metrics_path(path: &str) -> bool {
    path.trim_start_matches('/').split('/').next() == Some("metrics")
}

/// Whether a request is for a metrics page and accepts gzip.
pub fn is_wanted_for_metrics<B>(request: &Request<B>) -> bool {
    is_metrics_path(request.uri().path()) && is_accepted_by(request.headers())
}

/// Compresses chunks at level 1, as upstream's API server. It is lazy, so that a large list is
/// neither held twice nor compressed in one poll.
pub fn compress(chunks: Vec<Bytes>) -> impl Iterator<Item = Bytes> + Send + Sync {
    let mut pieces = chunks.into_iter().flat_map(|chunk| {
        let starts = (0..chunk.len()).step_by(FRAME_INPUT);
        starts.map(move |start| chunk.slice(start..chunk.len().min(start + FRAME_INPUT)))
    });

    let mut encoder = Some(GzEncoder::new(Vec::new(), Compression::new(1)));
    let frames = std::iter::from_fn(move || {
        // Lists come in small chunks, and each write has a fixed cost.
        let mut input = Vec::new();
        while input.len() < FRAME_INPUT
            && let Some(piece) = pieces.next()
        {
            input.extend_from_slice(&piece);
        }

        // At the end of the input, yield the trailer once.
        if input.is_empty() {
            return Some(encoder.take()?.finish().expect("a Vec takes every write"));
        }

        let encoder = encoder.as_mut()?;
        encoder.write_all(&input).expect("a Vec takes every write");
        Some(std::mem::take(encoder.get_mut()))
    });

    frames.filter(|frame| !frame.is_empty()).map(Bytes::from)
}

/// Adds the headers of a compressed response.
pub fn add_headers(headers: &mut HeaderMap) {
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
}

/// Compresses a successful response, whose body must not be an endless stream. `wrap` converts the
/// new body.
pub async fn compress_page<B: Body<Data = Bytes>>(
    response: Response<B>,
    wrap: impl FnOnce(Full<Bytes>) -> B,
) -> Response<B> {
    if response.status() != StatusCode::OK {
        return response;
    }

    let (mut head, body) = response.into_parts();
    let Ok(page) = body.collect().await.map(|page| page.to_bytes()) else {
        head.status = StatusCode::INTERNAL_SERVER_ERROR;
        return Response::from_parts(head, wrap(Full::default()));
    };

    add_headers(&mut head.headers);
    let compressed: Vec<Bytes> = compress(vec![page]).collect();
    Response::from_parts(head, wrap(Full::from(compressed.concat())))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    fn decompress(bytes: &[u8]) -> Vec<u8> {
        let mut plain = Vec::new();
        flate2::read::GzDecoder::new(bytes).read_to_end(&mut plain).unwrap();
        plain
    }

    #[test]
    fn gzip_is_accepted_only_with_a_positive_weight() {
        for value in ["gzip", "br, gzip", "zstd,GZIP; q=0.5"] {
            assert!(is_accepted(value), "{value}");
        }
        for value in ["", "identity", "gzip;q=0", "gzip;q=x", "x-gzip2"] {
            assert!(!is_accepted(value), "{value}");
        }
    }

    #[test]
    fn compressed_chunks_are_one_gzip_stream() {
        let large: Bytes = (0..200_000_u32).flat_map(u32::to_le_bytes).collect();
        for chunks in [vec![], vec![Bytes::new(), "a".into(), large, "b".into()]] {
            let frames: Vec<Bytes> = compress(chunks.clone()).collect();
            assert_eq!(decompress(&frames.concat()), chunks.concat());
        }
    }

    #[tokio::test]
    async fn only_successful_pages_are_compressed() {
        let page = |code| Response::builder().status(code).body(Full::from("up 1\n")).unwrap();
        let (head, body) = compress_page(page(200), |body| body).await.into_parts();
        assert_eq!(head.headers[CONTENT_ENCODING], "gzip");
        assert_eq!(decompress(&body.collect().await.unwrap().to_bytes()), b"up 1\n");
        assert!(compress_page(page(403), |body| body).await.headers().is_empty());
    }
}
