//! A sans-IO SPDY/3.1 frame codec for Pod streaming sessions.
//!
//! Only the client opens streams, there is no flow control (Kubernetes clients and servers have
//! none either), and header blocks are compressed with one dictionary per direction.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bytes::{Buf, Bytes, BytesMut};
use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};

/// The maximum frame size. Clients send 32 KiB at a time.
const MAX_FRAME: usize = 1 << 20;
/// The maximum size of a header block.
const MAX_HEADERS: usize = 64 << 10;
const HEAD: usize = 8;
/// Version 3, marked as a control frame.
const CONTROL: u16 = 0x8003;
const STREAM_ID_MASK: u32 = 0x7fff_ffff;
const LAST: u8 = 1;

const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const GOAWAY: u16 = 7;

/// The words of the specification's dictionary, each after its length.
const WORDS: &[&str] = &[
    "options",
    "head",
    "post",
    "put",
    "delete",
    "trace",
    "accept",
    "accept-charset",
    "accept-encoding",
    "accept-language",
    "accept-ranges",
    "age",
    "allow",
    "authorization",
    "cache-control",
    "connection",
    "content-base",
    "content-encoding",
    "content-language",
    "content-length",
    "content-location",
    "content-md5",
    "content-range",
    "content-type",
    "date",
    "etag",
    "expect",
    "expires",
    "from",
    "host",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-range",
    "if-unmodified-since",
    "last-modified",
    "location",
    "max-forwards",
    "pragma",
    "proxy-authenticate",
    "proxy-authorization",
    "range",
    "referer",
    "retry-after",
    "server",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "user-agent",
    "vary",
    "via",
    "warning",
    "www-authenticate",
    "method",
    "get",
    "status",
    "200 OK",
    "version",
    "HTTP/1.1",
    "url",
    "public",
    "set-cookie",
    "keep-alive",
    "origin",
];

/// The rest of the dictionary.
const TAIL: &str = "100101201202205206300302303304305306307402405406407408409410411412413414415416\
    417502504505203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad \
    Request401 Unauthorized403 Forbidden404 Not Found500 Internal Server Error501 Not \
    Implemented503 Service UnavailableJan Feb Mar Apr May Jun Jul Aug Sept Oct Nov Dec 00:00:00 \
    Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMTchunked,text/html,image/png,image/jpg,image/gif,\
    application/xml,application/xhtml+xml,text/plain,text/javascript,publicprivatemax-age=gzip,\
    deflate,sdchcharset=utf-8charset=iso-8859-1,utf-,*,enq=0.";

static DICTIONARY: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let length = |word: &str| u32::try_from(word.len()).expect("words are short").to_be_bytes();
    let mut bytes: Vec<u8> =
        WORDS.iter().flat_map(|word| [&length(word)[..], word.as_bytes()].concat()).collect();
    bytes.extend_from_slice(TAIL.as_bytes());
    bytes
});

/// A received frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// The peer opens a stream. Header names are in lower case.
    Open {
        /// The stream.
        stream: u32,
        /// The stream's headers.
        headers: BTreeMap<String, String>,
        /// Whether the peer's direction is already closed.
        last: bool,
    },
    /// The server accepts a stream. Its headers are not decoded.
    Reply(u32),
    /// Bytes of a stream.
    Data {
        /// The stream.
        stream: u32,
        /// The bytes.
        bytes: Bytes,
        /// Whether this is the stream's last frame.
        last: bool,
    },
    /// The peer resets a stream.
    Reset(u32),
    /// A ping, which must be echoed.
    Ping(u32),
    /// The peer opens no more streams.
    GoAway,
    /// A frame that needs no response.
    Other,
}

/// Why a frame cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpdyError {
    /// Not SPDY/3.
    #[error("unsupported protocol: expected SPDY/3")]
    Version,
    /// A frame or header block is too long.
    #[error("a SPDY frame is too long")]
    TooLong,
    /// A frame is malformed, or its header block cannot be decompressed.
    #[error("a SPDY frame is malformed")]
    Broken,
}

/// Reads frames out of bytes that come in pieces of any size.
pub struct Reader {
    buffer: BytesMut,
    inflate: Decompress,
}

impl Default for Reader {
    fn default() -> Self {
        Self { buffer: BytesMut::new(), inflate: Decompress::new(true) }
    }
}

impl Reader {
    /// Appends received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The next complete frame, if there is one.
    ///
    /// # Errors
    /// After an error the connection is unusable.
    #[expect(clippy::should_implement_trait, reason = "more frames follow a `None`")]
    pub fn next(&mut self) -> Result<Option<Frame>, SpdyError> {
        let Some(head) = self.buffer.first_chunk::<HEAD>() else { return Ok(None) };
        let [first_word @ .., flags, high, middle, low] = *head;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if length > MAX_FRAME {
            return Err(SpdyError::TooLong);
        }
        if self.buffer.len() < HEAD + length {
            return Ok(None);
        }

        let body = self.buffer.split_to(HEAD + length).freeze().slice(HEAD..);
        let is_last = flags & LAST != 0;
        let is_data_frame = first_word[0] & 0x80 == 0;
        if is_data_frame {
            let stream = u32::from_be_bytes(first_word);
            return Ok(Some(Frame::Data { stream, bytes: body, last: is_last }));
        }

        let [version @ .., kind_high, kind_low] = first_word;
        if u16::from_be_bytes(version) != CONTROL {
            return Err(SpdyError::Version);
        }
        self.parse_control_frame(u16::from_be_bytes([kind_high, kind_low]), body, is_last).map(Some)
    }

    fn parse_control_frame(
        &mut self,
        kind: u16,
        mut body: Bytes,
        last: bool,
    ) -> Result<Frame, SpdyError> {
        let mut read_u32 = || body.try_get_u32().map_err(|_| SpdyError::Broken);
        Ok(match kind {
            SYN_STREAM => {
                let stream = read_u32()? & STREAM_ID_MASK;
                // The associated stream, then priority and slot.
                read_u32()?;
                body.try_get_u16().map_err(|_| SpdyError::Broken)?;
                Frame::Open { stream, headers: self.headers(&body)?, last }
            }
            SYN_REPLY => Frame::Reply(read_u32()? & STREAM_ID_MASK),
            RST_STREAM => Frame::Reset(read_u32()? & STREAM_ID_MASK),
            PING => Frame::Ping(read_u32()?),
            GOAWAY => Frame::GoAway,
            _ => Frame::Other,
        })
    }

    fn headers(&mut self, block: &[u8]) -> Result<BTreeMap<String, String>, SpdyError> {
        let mut plain = Bytes::from(self.decompress(block)?);
        let count = plain.try_get_u32().map_err(|_| SpdyError::Broken)?;
        let mut word = || {
            let length = plain.try_get_u32().map_err(|_| SpdyError::Broken)? as usize;
            if length > plain.len() {
                return Err(SpdyError::Broken);
            }
            Ok(String::from_utf8_lossy(&plain.split_to(length)).into_owned())
        };
        (0..count).map(|_| Ok((word()?.to_ascii_lowercase(), word()?))).collect()
    }

    /// Decompresses a header block. The zlib state carries over between blocks.
    fn decompress(&mut self, block: &[u8]) -> Result<Vec<u8>, SpdyError> {
        let mut plain = Vec::with_capacity(MAX_HEADERS);
        let block_start = self.inflate.total_in();
        let mut consumed = 0;

        loop {
            let progress_before = (consumed, plain.len());
            let rest = block.get(consumed..).unwrap_or_default();
            let status = self.inflate.decompress_vec(rest, &mut plain, FlushDecompress::Sync);
            consumed =
                usize::try_from(self.inflate.total_in() - block_start).unwrap_or(block.len());

            match status {
                Err(error) if error.needs_dictionary().is_some() => {
                    self.inflate.set_dictionary(&DICTIONARY).map_err(|_| SpdyError::Broken)?;
                    continue;
                }
                Err(_) | Ok(Status::StreamEnd) => return Err(SpdyError::Broken),
                Ok(_) => {}
            }

            if plain.len() == plain.capacity() {
                return Err(SpdyError::TooLong);
            }
            let is_stalled = (consumed, plain.len()) == progress_before;
            if consumed == block.len() || is_stalled {
                return Ok(plain);
            }
        }
    }
}

/// Writes frames.
pub struct Writer {
    deflate: Compress,
}

impl Default for Writer {
    fn default() -> Self {
        let mut deflate = Compress::new(Compression::fast(), true);
        deflate.set_dictionary(&DICTIONARY).expect("a fresh compressor takes a dictionary");
        Self { deflate }
    }
}

impl Writer {
    /// Opens a stream. Header names are lower-case.
    pub fn open(&mut self, stream: u32, headers: &[(&str, &str)]) -> Bytes {
        let length = |count: usize| u32::try_from(count).expect("headers are short").to_be_bytes();
        let mut plain = length(headers.len()).to_vec();
        for word in headers.iter().flat_map(|(name, value)| [name, value]) {
            plain.extend(length(word.len()));
            plain.extend(word.as_bytes());
        }
        let mut block = Vec::with_capacity(2 * plain.len() + 256);
        let packed = self.deflate.compress_vec(&plain, &mut block, FlushCompress::Sync);
        packed.expect("a compressor takes anything");
        control(SYN_STREAM, &[&stream.to_be_bytes(), &[0; 6], &block])
    }

    /// Accepts a stream.
    pub fn reply(&mut self, stream: u32) -> Bytes {
        let mut block = Vec::with_capacity(64);
        // No headers.
        let packed = self.deflate.compress_vec(&[0; 4], &mut block, FlushCompress::Sync);
        packed.expect("a compressor takes anything");
        control(SYN_REPLY, &[&stream.to_be_bytes(), &block])
    }
}

fn control(kind: u16, parts: &[&[u8]]) -> Bytes {
    let length = parts.iter().map(|part| part.len()).sum();
    let mut frame = [CONTROL.to_be_bytes(), kind.to_be_bytes()].concat();
    frame.extend(flags_and_length(0, length));
    parts.iter().for_each(|part| frame.extend_from_slice(part));
    frame.into()
}

fn flags_and_length(flags: u8, length: usize) -> [u8; 4] {
    let [_, long, middle, short] = u32::try_from(length).expect("frames are short").to_be_bytes();
    [flags, long, middle, short]
}

/// Bytes of a stream; an empty last frame ends it.
pub fn data(stream: u32, bytes: &[u8], last: bool) -> Bytes {
    let flags = if last { LAST } else { 0 };
    [&stream.to_be_bytes()[..], &flags_and_length(flags, bytes.len()), bytes].concat().into()
}

/// Resets a stream (`RST_STREAM`).
pub fn reset(stream: u32) -> Bytes {
    const CANCEL: u32 = 5;
    control(RST_STREAM, &[&stream.to_be_bytes(), &CANCEL.to_be_bytes()])
}

/// Sends a ping back.
pub fn pong(id: u32) -> Bytes {
    control(PING, &[&id.to_be_bytes()])
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn all(reader: &mut Reader) -> Vec<Frame> {
        std::iter::from_fn(|| reader.next().expect("understood")).collect()
    }

    #[test]
    fn spdy_dictionary_matches_the_specification() {
        assert_eq!(DICTIONARY.len(), 1423);
        let (low, high) = DICTIONARY.iter().fold((1u32, 0u32), |(low, high), byte| {
            let low = (low + u32::from(*byte)) % 65521;
            (low, (high + low) % 65521)
        });
        assert_eq!(high << 16 | low, 0xe3c6_a7c2);
    }

    #[test]
    fn consecutive_header_blocks_are_decompressed() {
        let mut client = Writer::default();
        let mut reader = Reader::default();

        for stream in [1, 3, 5] {
            let id = stream.to_string();
            let headers = [("Streamtype", "error"), ("port", "80"), ("requestid", id.as_str())];
            reader.push(&client.open(stream, &headers));
            let [Frame::Open { stream: opened, headers, last: false }] = &all(&mut reader)[..]
            else {
                panic!("a stream opens");
            };
            assert_eq!((*opened, headers["streamtype"].as_str()), (stream, "error"));
            assert_eq!(headers["requestid"], id);
        }
    }

    #[test]
    fn written_spdy_frames_match_the_specification() {
        assert_eq!(data(1, b"hi", false)[..], *b"\0\0\0\x01\0\0\0\x02hi");
        assert_eq!(data(1, b"", true)[..], *b"\0\0\0\x01\x01\0\0\0");
        assert_eq!(pong(7)[..], *b"\x80\x03\0\x06\0\0\0\x04\0\0\0\x07");
        assert_eq!(reset(3)[..], *b"\x80\x03\0\x03\0\0\0\x08\0\0\0\x03\0\0\0\x05");
        // The first block has the dictionary's checksum.
        let reply = Writer::default().reply(1);
        assert_eq!(reply[..4], *b"\x80\x03\0\x02");
        assert_eq!(reply[14..18], 0xe3c6_a7c2_u32.to_be_bytes());
    }

    #[test]
    fn malformed_spdy_frames_are_rejected() {
        let refused = |bytes: &[u8]| {
            let mut reader = Reader::default();
            reader.push(bytes);
            reader.next().expect_err("refused")
        };
        assert_eq!(refused(b"\x80\x02\0\x01\0\0\0\0"), SpdyError::Version);
        assert_eq!(refused(b"\0\0\0\x01\0\xff\xff\xff"), SpdyError::TooLong);
        assert_eq!(refused(b"\x80\x03\0\x06\0\0\0\x01x"), SpdyError::Broken);
        assert_eq!(refused(b"\x80\x03\0\x01\0\0\0\x0c\0\0\0\x01\0\0\0\0\0\0xx"), SpdyError::Broken);
    }

    /// Random data frames: stream, payload and FIN flag.
    fn pieces() -> impl Strategy<Value = Vec<(u32, Vec<u8>, bool)>> {
        let bytes = prop::collection::vec(any::<u8>(), 0..80);
        prop::collection::vec((1u32..9, bytes, any::<bool>()), 0..8)
    }

    proptest! {
        #[test]
        fn spdy_frames_are_parsed_regardless_of_chunking(pieces in pieces(), cut in 1usize..40) {
            let wire: Vec<u8> = pieces.iter().flat_map(|(s, b, last)| data(*s, b, *last)).collect();
            let wanted: Vec<Frame> = pieces
                .into_iter()
                .map(|(stream, bytes, last)| Frame::Data { stream, bytes: bytes.into(), last })
                .collect();
            let mut reader = Reader::default();
            let mut got = Vec::new();
            for piece in wire.chunks(cut) {
                reader.push(piece);
                got.extend(all(&mut reader));
            }
            prop_assert_eq!(got, wanted);
        }

        #[test]
        fn spdy_reader_does_not_panic_on_arbitrary_bytes(
            bytes in prop::collection::vec(any::<u8>(), 0..200),
        ) {
            let mut reader = Reader::default();
            reader.push(&bytes);
            while let Ok(Some(_)) = reader.next() {}
        }
    }
}
