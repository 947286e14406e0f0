//! Fuzzes the SPDY reader with frames, and with header blocks before their compression.

use flate2::{Compress, Compression, FlushCompress};
use knarr_fuzz::{Element, Framing, with_memory_limit};
use knarr_wsstream::spdy::{self, Frame, Reader, SpdyError, Writer};

/// A header block may decompress to 64 KiB, whatever the size of its frame.
const MEMORY_PER_FRAME: usize = 1 << 20;

fn take_frame(bytes: &mut &[u8]) -> Option<Element> {
    let [tag @ .., high, middle, low] = *bytes.first_chunk::<8>()?;
    let length = u32::from_be_bytes([0, high, middle, low]) as usize;
    Some((tag.into(), bytes.split_off(..8 + length)?[8..].into()))
}

fn encode_frame(tag: &[u8], body: &[u8]) -> Vec<u8> {
    [tag, &(body.len() as u32).to_be_bytes()[1..], body].concat()
}

fn read<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Result<Vec<Frame>, SpdyError> {
    let mut reader = Reader::default();
    let mut frames = Vec::new();
    for piece in pieces {
        reader.push(piece);
        while let Some(frame) = with_memory_limit(MEMORY_PER_FRAME, || reader.next())? {
            frames.push(frame);
        }
    }
    Ok(frames)
}

fn check_frames(input: &[u8]) -> bool {
    let frames = read([input]);
    assert_eq!(read(input.chunks(13)), frames);
    let Ok(frames) = frames else { return false };

    let mut writer = None;
    let mut reader = Reader::default();
    for mut frame in frames {
        reader.push(&match &mut frame {
            Frame::Open { stream, headers, last } => {
                let headers = Vec::from_iter(headers.iter().map(|(a, b)| (&**a, &**b)));
                // Replacement characters can make a block too long.
                if headers.iter().map(|(a, b)| 8 + a.len() + b.len()).sum::<usize>() > 60 << 10 {
                    continue;
                }
                *last = false;
                writer.get_or_insert_with(Writer::default).open(*stream, &headers)
            }
            Frame::Data { stream, bytes, last } => spdy::data(*stream, bytes, *last),
            Frame::Reset(stream) => spdy::reset(*stream),
            Frame::Ping(id) => spdy::pong(*id),
            Frame::Reply(_) | Frame::GoAway | Frame::Other => continue,
        });
        assert_eq!(reader.next(), Ok(Some(frame)));
    }
    true
}

fn fuzz_frames(seeds: u64) {
    let mut client = Writer::default();
    let session = [
        client.open(1, &[("streamtype", "error"), ("port", "80")]),
        client.open(3, &[("streamtype", "data"), ("port", "80")]),
        spdy::data(3, b"hello", true),
        spdy::pong(7),
        spdy::reset(1),
    ];
    let corpus = [session.concat(), Writer::default().reply(1).into()];
    let framing = Framing { take: take_frame, encode: encode_frame };
    knarr_fuzz::run(seeds, &corpus, Some(framing), check_frames);
}

fn fuzz_header_blocks(seeds: u64) {
    let block = b"\0\0\0\x02\0\0\0\x04Port\0\0\0\x0280\0\0\0\x0astreamtype\0\0\0\x04data";
    knarr_fuzz::run(seeds, &[block.into()], None, |block| {
        let mut body = Vec::with_capacity(2 * block.len() + 256);
        body.extend([0, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
        let mut deflate = Compress::new(Compression::fast(), true);
        deflate.compress_vec(block, &mut body, FlushCompress::Sync).unwrap();
        check_frames(&encode_frame(b"\x80\x03\0\x01\0", &body))
    });
}

#[test]
fn mutated_spdy_frames_are_rejected_or_round_trip() {
    fuzz_frames(20);
}

#[test]
fn mutated_spdy_header_blocks_are_rejected_or_round_trip() {
    fuzz_header_blocks(20);
}

mod long {
    #[test]
    fn mutated_spdy_frames_are_rejected_or_round_trip() {
        super::fuzz_frames(500);
    }

    #[test]
    fn mutated_spdy_header_blocks_are_rejected_or_round_trip() {
        super::fuzz_header_blocks(500);
    }
}
