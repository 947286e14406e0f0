//! The fast path for the most frequent unary calls: decode, call the method, encode, without the
//! general gRPC layers.
//!
//! All other methods, and these when called through the gateway, use the generated services. Both
//! paths call the same function.

use bytes::{BufMut as _, Bytes, BytesMut};
use h2::RecvStream;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Request, Response};
use knarr_etcdpb::etcdserverpb::kv_server::Kv;
use prost::Message;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::server::EtcdServer;

/// The size of a gRPC message's prefix: the compression flag and the length.
pub(crate) const PREFIX: usize = 5;

/// A method of the KV service.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KvMethod {
    Range,
    Put,
    Txn,
    DeleteRange,
}

impl KvMethod {
    /// The method of a request, if it is one of these.
    pub(crate) fn of<T>(request: &Request<T>) -> Option<Self> {
        let method = request.uri().path().strip_prefix("/etcdserverpb.KV/")?;
        request.headers().get(CONTENT_TYPE).filter(|content| *content == "application/grpc")?;
        match method {
            "Range" => Some(Self::Range),
            "Put" => Some(Self::Put),
            "Txn" => Some(Self::Txn),
            "DeleteRange" => Some(Self::DeleteRange),
            _ => None,
        }
    }

    /// Handles a call, and returns the encoded response.
    pub(crate) async fn answer(
        self,
        server: &EtcdServer,
        request: Request<RecvStream>,
        limit: usize,
    ) -> Result<Bytes, Status> {
        let (head, mut body) = request.into_parts();
        let message = read_message(&mut body, limit).await?;
        if let Some(calls) = server.metrics.calls(head.uri.path()) {
            calls.received(message.len());
        }

        let metadata = MetadataMap::from_headers(head.headers);
        let request = tonic::Request::from_parts(metadata, head.extensions, message);
        match self {
            Self::Range => framed(server.range(decoded(request)?).await?.get_ref()),
            Self::Put => framed(server.put(decoded(request)?).await?.get_ref()),
            Self::Txn => framed(server.txn(decoded(request)?).await?.get_ref()),
            Self::DeleteRange => framed(server.delete_range(decoded(request)?).await?.get_ref()),
        }
    }
}

/// Reads the one message of a call.
async fn read_message(body: &mut RecvStream, limit: usize) -> Result<Bytes, Status> {
    let mut buffer = BytesMut::new();
    while let Some(data) = body.data().await {
        let data = data.map_err(|error| Status::from_error(Box::new(error)))?;
        let released = body.flow_control().release_capacity(data.len());
        released.map_err(|error| Status::from_error(Box::new(error)))?;

        if buffer.is_empty()
            && let Some(end) = message_end(&data, limit)?
        {
            // Fast path: the message almost always arrives in one frame.
            return Ok(data.slice(PREFIX..end));
        }

        buffer.extend_from_slice(&data);
        if let Some(end) = message_end(&buffer, limit)? {
            return Ok(buffer.split_to(end).freeze().slice(PREFIX..));
        }
    }
    Err(Status::internal("Missing request message."))
}

/// The end offset of the first message, once it is complete.
fn message_end(buffer: &[u8], limit: usize) -> Result<Option<usize>, Status> {
    let Some((prefix, rest)) = buffer.split_first_chunk::<PREFIX>() else { return Ok(None) };
    let [compressed, len @ ..] = *prefix;
    let len = u32::from_be_bytes(len) as usize;

    if compressed != 0 {
        return Err(Status::unimplemented("compressed messages are not supported"));
    }
    if len > limit {
        return Err(Status::out_of_range(format!(
            "Error, decoded message length too large: found {len} bytes, the limit is: {limit} \
             bytes"
        )));
    }
    Ok((rest.len() >= len).then_some(PREFIX + len))
}

fn decoded<T: Message + Default>(
    request: tonic::Request<Bytes>,
) -> Result<tonic::Request<T>, Status> {
    let (metadata, extensions, message) = request.into_parts();
    let message = T::decode(message)
        .map_err(|error| Status::internal(format!("failed to decode: {error}")))?;
    Ok(tonic::Request::from_parts(metadata, extensions, message))
}

/// Encodes a message with its gRPC prefix.
pub(crate) fn framed(message: &impl Message) -> Result<Bytes, Status> {
    let len = message.encoded_len();
    let mut out = BytesMut::with_capacity(PREFIX + len);
    out.put_u8(0);
    out.put_u32(u32::try_from(len).map_err(|_| Status::out_of_range("the message is too large"))?);
    message.encode(&mut out).expect("the room is there");
    Ok(out.freeze())
}

/// The headers of a successful response.
pub(crate) fn head() -> Response<()> {
    let mut head = Response::new(());
    head.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    head
}

/// The trailers of a successful response.
pub(crate) fn trailers() -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(1);
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    trailers
}
