//! Repairs HTTP/1 requests that nginx serves and hyper refuses: it percent-encodes raw characters
//! in the target, and drops headers with names such as `X-A[b]`.
//!
//! Invariant: only bytes of a request's head are changed. The scanner stops after each head until
//! the HTTP parser reports the body's framing; if the two ever disagree, it changes nothing more.
//!
//! Refused alternative: hyper's `ignore_invalid_headers`. It also ignores `Content-Length : 5`,
//! which allows request smuggling behind another proxy (RFC 9112, 5.1).

use alloc::format;
use alloc::vec::Vec;

/// A line is awaited up to this length, which is nginx's limit. A longer one may pass unrepaired.
const MAX_LINE: usize = 8 << 10;
/// The visible characters that a header name may not contain (RFC 9110, 5.6.2).
const DELIMITERS: &[u8] = b"\"(),/;<=>?@[\\]{}";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    RequestLine,
    Header,
    /// The rest of a head's line that exceeds [`MAX_LINE`].
    LongLine,
    AwaitingFraming,
    /// The remaining bytes of a body.
    Body(u64),
    ChunkSize,
    /// The remaining bytes of a chunk, with its line end.
    Chunk(u64),
    Trailer,
    /// The position is unknown.
    Lost,
}

/// What to do with the start of the input.
#[derive(Debug, PartialEq, Eq)]
pub enum Scanned {
    /// Pass this many bytes to the parser.
    Pass(usize),
    /// Replace this many bytes.
    Replace(usize, Vec<u8>),
    /// Call again with more input.
    Incomplete,
}

/// Follows the requests of one connection.
#[derive(Debug, Default)]
pub struct RequestScanner {
    state: State,
    head_bytes: usize,
    /// Whether another protocol may follow the current request.
    may_upgrade: bool,
}

impl RequestScanner {
    /// Reports that the parser has read a head. A chunked body has no `length`.
    pub fn begin_body(&mut self, length: Option<u64>) {
        self.head_bytes = 0;
        self.state = match length {
            _ if self.state != State::AwaitingFraming => State::Lost,
            Some(0) => State::RequestLine,
            Some(length) => State::Body(length),
            None => State::ChunkSize,
        };
    }

    /// Reports whether the current request may still lead to a protocol upgrade.
    pub fn set_may_upgrade(&mut self, may_upgrade: bool) {
        self.may_upgrade = may_upgrade;
    }

    /// Whether a head is complete. The parser must see it before the next [`Self::scan`].
    pub fn is_awaiting_framing(&self) -> bool {
        self.state == State::AwaitingFraming
    }

    /// Whether the client may be in the middle of a request.
    pub fn is_receiving(&self) -> bool {
        self.state != State::RequestLine
    }

    /// Whether the last request is known to have arrived completely.
    pub fn is_body_complete(&self) -> bool {
        use State::{AwaitingFraming, Header, LongLine, RequestLine};
        matches!(self.state, RequestLine | Header | LongLine | AwaitingFraming)
    }

    /// The size of the current head so far.
    pub fn head_bytes(&self) -> usize {
        self.head_bytes
    }

    /// Consumes a line or part of a body.
    pub fn scan(&mut self, input: &[u8]) -> Scanned {
        let Some(first) = input.first() else { return Scanned::Incomplete };
        let is_text = first.is_ascii_graphic() || first.is_ascii_whitespace();

        match self.state {
            State::Lost | State::AwaitingFraming => self.give_up(input),
            State::RequestLine if self.may_upgrade || !is_text => self.give_up(input),
            State::Body(left) | State::Chunk(left) => self.scan_data(input, left),
            State::ChunkSize | State::Trailer => self.scan_chunk_line(input),
            State::RequestLine | State::Header | State::LongLine => self.scan_head_line(input),
        }
    }

    fn give_up(&mut self, input: &[u8]) -> Scanned {
        self.state = State::Lost;
        Scanned::Pass(input.len())
    }

    fn scan_data(&mut self, input: &[u8], left: u64) -> Scanned {
        let count = left.min(input.len() as u64);
        self.state = match (self.state, left - count) {
            (State::Body(_), 0) => State::RequestLine,
            (State::Body(_), left) => State::Body(left),
            (_, 0) => State::ChunkSize,
            (_, left) => State::Chunk(left),
        };
        Scanned::Pass(count as usize)
    }

    fn scan_chunk_line(&mut self, input: &[u8]) -> Scanned {
        let line = match first_line(input) {
            Some(line) if line.ends_with(b"\r\n") => line,
            None if input.len() < MAX_LINE => return Scanned::Incomplete,
            _ => return self.give_up(input),
        };

        self.state = match (self.state, chunk_size(line)) {
            (State::Trailer, _) if line == b"\r\n" => State::RequestLine,
            (State::Trailer, _) | (_, Some(0)) => State::Trailer,
            (_, Some(size)) => State::Chunk(size.saturating_add(2)),
            (_, None) => State::Lost,
        };
        Scanned::Pass(line.len())
    }

    fn scan_head_line(&mut self, input: &[u8]) -> Scanned {
        let Some(line) = first_line(input) else {
            if input.len() < MAX_LINE {
                return Scanned::Incomplete;
            }
            self.state = State::LongLine;
            self.head_bytes += input.len();
            return Scanned::Pass(input.len());
        };

        let is_empty = matches!(line, b"\n" | b"\r\n");
        let (state, replacement) = match self.state {
            State::RequestLine if is_empty => (State::RequestLine, None),
            State::RequestLine => (State::Header, escape_request_line(line)),
            State::Header if is_empty => (State::AwaitingFraming, None),
            State::Header => (State::Header, is_droppable(line).then(Vec::new)),
            _ => (State::Header, None),
        };

        self.state = state;
        self.head_bytes += line.len();
        replacement.map_or(Scanned::Pass(line.len()), |new| Scanned::Replace(line.len(), new))
    }
}

fn first_line(input: &[u8]) -> Option<&[u8]> {
    memchr::memchr(b'\n', input).map(|end| &input[..=end])
}

fn chunk_size(line: &[u8]) -> Option<u64> {
    let digits = line.split(|byte| !byte.is_ascii_hexdigit()).next()?;
    u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}

/// A line with a control byte is left for the parser to refuse: another proxy may take a bare CR
/// for a line end.
fn is_droppable(line: &[u8]) -> bool {
    let text = line.strip_suffix(b"\n").unwrap_or(line);
    let text = text.strip_suffix(b"\r").unwrap_or(text);
    has_delimiter_in_name(text)
        && text.iter().all(|byte| *byte == b'\t' || !byte.is_ascii_control())
}

fn has_delimiter_in_name(line: &[u8]) -> bool {
    let name = &line[..memchr::memchr(b':', line).unwrap_or(0)];
    is_dropped_name(name)
}

/// Whether a header's name has only visible characters, but is not a token, such as `x-a[b]`.
pub fn is_dropped_name(name: &[u8]) -> bool {
    let mut unusual = name.iter().filter(|byte| !byte.is_ascii_alphanumeric() && **byte != b'-');
    unusual.any(|byte| DELIMITERS.contains(byte)) && name.iter().all(u8::is_ascii_graphic)
}

fn escape_request_line(line: &[u8]) -> Option<Vec<u8>> {
    let (method, rest) = line.split_at(memchr::memchr(b' ', line)?);
    Some([method, &escape_target(rest)?].concat())
}

/// Percent-encodes the visible characters that the `http` crate refuses in a request target, and
/// bytes that are not UTF-8. `None` if there are none.
pub fn escape_target(target: &[u8]) -> Option<Vec<u8>> {
    if !target.iter().any(|byte| matches!(byte, b'"' | b'<' | b'>' | b'`' | 0x80..)) {
        return None;
    }

    let is_utf8 = str::from_utf8(target).is_ok();
    let mut is_query = false;
    let mut escaped = Vec::new();
    for byte in target {
        is_query |= *byte == b'?';
        let is_refused = match byte {
            b'<' | b'>' => true,
            b'"' => is_query,
            b'`' => !is_query,
            0x80.. => !is_utf8,
            _ => false,
        };
        match is_refused {
            true => escaped.extend(format!("%{byte:02X}").bytes()),
            false => escaped.push(*byte),
        }
    }
    (escaped.len() > target.len()).then_some(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RAW: &[u8] = b"GET /`?\"\xe9 HTTP/1.1\r\nA[b]: 1\r\nB[] : <\r\n\r\n";
    const REPAIRED: &[u8] = b"GET /%60?%22%E9 HTTP/1.1\r\nB[] : <\r\n\r\n";

    /// Checks the output for every read size. The parser reports these body lengths.
    fn check(input: &[&[u8]], lengths: &[Option<u64>], expected: &[&[u8]]) {
        let input = input.concat();
        for size in 1..=input.len() {
            let mut scanner = RequestScanner::default();
            let mut lengths = lengths.iter();
            let mut pending = Vec::new();
            let mut output = Vec::new();

            for read in input.chunks(size) {
                pending.extend(read);
                loop {
                    match scanner.scan(&pending) {
                        Scanned::Pass(count) => output.extend(pending.drain(..count)),
                        Scanned::Replace(count, new) => {
                            pending.drain(..count);
                            output.extend(new);
                        }
                        Scanned::Incomplete => break,
                    }
                    if scanner.is_awaiting_framing()
                        && let Some(length) = lengths.next()
                    {
                        scanner.begin_body(*length);
                    }
                }
            }
            assert_eq!(output, expected.concat(), "reads of {size} bytes");
        }
    }

    #[test]
    fn heads_are_repaired_and_bodies_are_not() {
        check(&[RAW, b"\r\n", RAW], &[Some(0)], &[REPAIRED, b"\r\n", REPAIRED]);
        check(&[RAW, RAW, RAW], &[Some(RAW.len() as u64)], &[REPAIRED, RAW, REPAIRED]);

        let size = format!("{:x};a\r\n", RAW.len());
        let body = [size.as_bytes(), RAW, b"\r\n0\r\nA: <\r\n\r\n"].concat();
        check(&[RAW, &body, RAW], &[None], &[REPAIRED, &body, REPAIRED]);
    }

    #[test]
    fn nothing_is_changed_when_the_framing_is_unknown() {
        check(&[RAW, RAW], &[], &[REPAIRED, RAW]);
        check(&[RAW, b"0\r\n\n", RAW], &[None], &[REPAIRED, b"0\r\n\n", RAW]);

        let mut scanner = RequestScanner::default();
        scanner.set_may_upgrade(true);
        assert_eq!(scanner.scan(RAW), Scanned::Pass(RAW.len()));
    }
}
