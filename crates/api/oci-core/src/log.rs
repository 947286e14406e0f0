//! Container logs in CRI's format: `<time> <stream> <F|P> <text>`, one line per line of output.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Write;

/// The maximum text per log line. Longer text is split, and all but the last part are tagged `P`.
pub const MAX_LINE: usize = 16 * 1024;

/// Turns the output of one stream into log lines.
#[derive(Clone, Debug)]
pub struct LogStream {
    name: &'static str,
    pending: Vec<u8>,
}

impl LogStream {
    /// `name` is `stdout` or `stderr`.
    #[must_use]
    pub fn new(name: &'static str) -> LogStream {
        LogStream { name, pending: Vec::new() }
    }

    /// Appends to `out` the lines that `bytes` complete; `time` is RFC 3339.
    pub fn feed(&mut self, mut bytes: &[u8], time: &str, out: &mut Vec<u8>) {
        while !bytes.is_empty() {
            let room = MAX_LINE - self.pending.len();
            let window = &bytes[..bytes.len().min(room)];

            match window.iter().position(|byte| *byte == b'\n') {
                Some(end) => {
                    self.write_line(&window[..end], 'F', time, out);
                    bytes = &bytes[end + 1..];
                }
                // A line of the maximum length is not partial if a newline follows, so wait for the
                // next byte.
                None if bytes.len() <= room => {
                    self.pending.extend_from_slice(bytes);
                    bytes = &[];
                }
                None => {
                    let tag = if bytes[room] == b'\n' { 'F' } else { 'P' };
                    self.write_line(window, tag, time, out);
                    bytes = &bytes[room + usize::from(tag == 'F')..];
                }
            }
        }
    }

    /// Flushes an unterminated last line at the end of the stream.
    pub fn finish(&mut self, time: &str, out: &mut Vec<u8>) {
        if !self.pending.is_empty() {
            self.write_line(&[], 'P', time, out);
        }
    }

    fn write_line(&mut self, rest: &[u8], tag: char, time: &str, out: &mut Vec<u8>) {
        let mut head = String::new();
        write!(head, "{time} {} {tag} ", self.name).expect("a String takes every text");
        out.extend_from_slice(head.as_bytes());
        out.append(&mut self.pending);
        out.extend_from_slice(rest);
        // containerd ends a line at "\r\n" too. The header ends with a space.
        out.pop_if(|last| tag == 'F' && *last == b'\r');
        out.push(b'\n');
    }
}

/// A time in UTC as `YYYY-MM-DDThh:mm:ss.nnnnnnnnnZ`; `nanos` counts from the Unix epoch.
#[must_use]
pub fn rfc3339_nanos(nanos: i64) -> String {
    let seconds = nanos.div_euclid(1_000_000_000);
    let fraction = nanos.rem_euclid(1_000_000_000);
    let days = seconds.div_euclid(86_400);
    let second_of_day = seconds.rem_euclid(86_400);

    // Days to civil date in the proleptic Gregorian calendar, years starting in March.
    let shifted = days + 719_468;
    let era = shifted.div_euclid(146_097);
    let day_of_era = shifted.rem_euclid(146_097);
    let year_of_era =
        (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let from_march = (5 * day_of_year + 2) / 153;
    let date = day_of_year - (153 * from_march + 2) / 5 + 1;
    let month = if from_march < 10 { from_march + 3 } else { from_march - 9 };
    let year = year_of_era + era * 400 + i64::from(month <= 2);

    let hour = second_of_day / 3600;
    let minute = second_of_day / 60 % 60;
    alloc::format!(
        "{year:04}-{month:02}-{date:02}T{hour:02}:{minute:02}:{:02}.{fraction:09}Z",
        second_of_day % 60
    )
}
