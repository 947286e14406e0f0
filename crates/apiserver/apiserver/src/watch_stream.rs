//! Sends the events of a watch to a client: in a response body, or over a WebSocket.

use std::convert::Infallible;
use std::io::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::{SinkExt, StreamExt, stream};
use http::HeaderMap;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::upgrade::OnUpgrade;
use knarr_schema_core::Schema;
use knarr_wsstream::{Message, Socket};
use tokio::sync::watch;

use crate::encoding::Encoding;
use crate::http::{FRAME, OutBody, drained, whole};
use crate::watcher::{Next, Watcher, WatcherEnd};

/// The length that precedes each protobuf event in a body.
const LENGTH_PREFIX: usize = 4;

pub(crate) struct WatchStream {
    pub(crate) watcher: Watcher,
    pub(crate) drain: watch::Receiver<bool>,
    pub(crate) is_cut_off: watch::Receiver<bool>,
    pub(crate) encoding: Encoding,
    pub(crate) schema: Arc<Schema>,
}

impl WatchStream {
    pub(crate) fn body(self) -> OutBody {
        let frames = stream::unfold(Some(self), |stream| async { stream?.frame().await });
        BodyExt::boxed(StreamBody::new(frames))
    }

    /// Like [`Self::body`], with each frame as a gzip member, so that an idle watch holds no
    /// compressor.
    pub(crate) fn gzip_body(self) -> OutBody {
        let compress = |frame: Frame<Bytes>| frame.map_data(|data| gzip_member(&data));
        BodyExt::boxed(self.body().map_frame(compress))
    }

    /// The response that upgrades the connection. Each event is then one message.
    pub(crate) fn websocket(
        self,
        headers: &HeaderMap,
        upgrading: OnUpgrade,
    ) -> http::Response<OutBody> {
        let serve = |mut socket| async move {
            self.send_messages(&mut socket).await;
            knarr_wsstream::close(socket).await;
        };
        knarr_wsstream::upgrade_to_send(headers, upgrading, serve).map(|text| whole(vec![text]))
    }

    /// The events that are ready, and the stream unless it has ended.
    async fn frame(mut self) -> Option<(Result<Frame<Bytes>, Infallible>, Option<Self>)> {
        let first = match self.next().await {
            Ok(first) => first,
            Err(end) => return Some((Ok(Frame::data(self.last_event(end)?)), None)),
        };
        let out = self.watcher.encode_ready(first, (self.encoding, &self.schema)).await;
        Some((Ok(Frame::data(out.concat().into())), Some(self)))
    }

    /// Runs until the watch ends or the client closes.
    async fn send_messages(mut self, socket: &mut Socket) -> Option<()> {
        let mut bytes_since_yield = 0;
        let end = loop {
            let next = tokio::select! {
                next = self.next() => next,
                // Reading also answers pings.
                message = socket.next() => match message?.ok()? {
                    Message::Close(_) => return socket.flush().await.ok(),
                    _ => continue,
                },
            };

            let mut out = Vec::new();
            let format = (self.encoding, &*self.schema);
            match next {
                Ok(next) => bytes_since_yield += self.watcher.encode(&next, format, &mut out),
                Err(end) => break end,
            }
            socket.send(self.message(out.concat().into())?).await.ok()?;

            if bytes_since_yield >= FRAME {
                bytes_since_yield = 0;
                self.watcher.yield_to_others().await;
            }
        };

        socket.send(self.message(self.last_event(end)?)?).await.ok()
    }

    /// Waits for the watch's next item. Cancel safe.
    async fn next(&mut self) -> Result<Next, WatcherEnd> {
        tokio::select! {
            next = self.watcher.next() => next,
            () = drained(&mut self.drain) => Err(WatcherEnd::Done),
            () = drained(&mut self.is_cut_off) => Err(WatcherEnd::Done),
        }
    }

    /// The ERROR event, if the watch ended with one.
    fn last_event(&self, end: WatcherEnd) -> Option<Bytes> {
        Some(self.encoding.event(&self.schema, &[self.watcher.error_event(end)?]))
    }

    fn message(&self, event: Bytes) -> Option<Message> {
        Some(match self.encoding {
            Encoding::Json | Encoding::Yaml => Message::Text(event.try_into().ok()?),
            Encoding::Protobuf => Message::Binary(event.slice(LENGTH_PREFIX..)),
            Encoding::Cbor => Message::Binary(event),
        })
    }
}

fn gzip_member(data: &[u8]) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(data).expect("a Vec takes every write");

    // Go's reader holds the data of a member's final block back until the next member begins. The
    // flush leaves that block empty.
    encoder.flush().expect("a Vec takes every write");
    encoder.finish().expect("a Vec takes every write").into()
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use flate2::read::MultiGzDecoder;

    use super::*;

    #[test]
    fn gzip_members_are_flushed_before_they_end_and_form_one_stream() {
        const FLUSH_MARKER: [u8; 4] = [0, 0, 0xff, 0xff];

        let members = ["one\n", "two\n"].map(|event| gzip_member(event.as_bytes()));
        assert!(members[0].windows(4).any(|bytes| bytes == FLUSH_MARKER));

        let body = members.concat();
        let mut text = String::new();
        MultiGzDecoder::new(body.as_slice()).read_to_string(&mut text).unwrap();
        assert_eq!(text, "one\ntwo\n");
    }
}
