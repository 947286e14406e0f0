//! Finds the HTTP/1 response headers that hyper drops without a trace, such as `X-Info(a)`.
//!
//! It is only for the log, and does not follow the framing: a head is what follows a read that
//! begins with a status line. Requests to endpoints are not pipelined.

use alloc::string::String;
use alloc::vec::Vec;

use crate::request_scanner::is_dropped_name;

/// The bytes of a line that are kept from one read to the next.
const MAX_KEPT: usize = 256;

/// Follows the responses of one connection.
#[derive(Debug, Default)]
pub struct ResponseScanner {
    is_in_head: bool,
    /// The start of an incomplete line.
    partial: Vec<u8>,
}

impl ResponseScanner {
    /// Takes the bytes of one read. Returns the name of a header in them that is dropped.
    pub fn scan(&mut self, mut input: &[u8]) -> Option<String> {
        let mut dropped = None;
        self.is_in_head |= input.starts_with(b"HTTP/1.");

        while self.is_in_head {
            let end = memchr::memchr(b'\n', input);
            let kept = end.unwrap_or(input.len()).min(MAX_KEPT - self.partial.len());
            self.partial.extend(&input[..kept]);
            let Some(end) = end else { break };
            input = &input[end + 1..];

            let name = &self.partial[..memchr::memchr(b':', &self.partial).unwrap_or(0)];
            if is_dropped_name(name) {
                dropped = Some(String::from_utf8_lossy(name).into_owned());
            }

            // A final response may follow an informational one.
            let is_blank_line = self.partial.len() <= "\r".len();
            self.is_in_head = !is_blank_line || input.starts_with(b"HTTP/1.");
            self.partial.clear();
        }
        dropped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_header_is_found_across_reads_and_not_in_the_body() {
        let response = b"HTTP/1.1 200 OK\r\nA: (b)\r\nX-Info(a): 1\r\n\r\nbody(a): 1\r\n";
        let mut scanner = ResponseScanner::default();

        for size in 8..=response.len() {
            let names: Vec<_> = response.chunks(size).filter_map(|it| scanner.scan(it)).collect();
            assert_eq!(names, ["X-Info(a)"], "reads of {size} bytes");
        }
    }
}
