//! Logs for systemd's journal, which adds a timestamp and reads a priority from each line.

use std::io::{self, Write};

use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// Whether standard error is the journal. `JOURNAL_STREAM` alone may be inherited; see
/// systemd.exec(5).
pub fn is_stderr() -> bool {
    let stream = std::env::var("JOURNAL_STREAM").ok();
    let stat = rustix::fs::fstat(io::stderr()).ok();
    stream.is_some() && stream == stat.map(|stat| format!("{}:{}", stat.st_dev, stat.st_ino))
}

/// Standard error, with a syslog priority before each line; see sd-daemon(3).
pub struct Journal(pub Level);

impl Journal {
    fn prefixed(&self, text: &[u8]) -> Vec<u8> {
        let prefix = match self.0 {
            Level::ERROR => b"<3>",
            Level::WARN => b"<4>",
            Level::INFO => b"<6>",
            _ => b"<7>",
        };
        let lines = text.split_inclusive(|byte| *byte == b'\n');
        lines.flat_map(|line| [prefix, line]).flatten().copied().collect()
    }
}

impl Write for Journal {
    /// Expects whole lines, as the subscriber writes them.
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        super::log_queue::Output.write_all(&self.prefixed(text)).map(|()| text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl MakeWriter<'_> for Journal {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self(self.0)
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> Self {
        Self(*metadata.level())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_of_a_message_gets_the_journal_priority_prefix() {
        assert_eq!(Journal(Level::WARN).prefixed(b"a\n<0>b\n"), b"<4>a\n<4><0>b\n");
    }
}
