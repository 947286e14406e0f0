//! Counts the bytes of a stream, for progress displays.

use std::io::{self, Read, Write};

/// A reader or writer that reports the length of each transfer to a function.
pub struct Metered<T, F>(pub T, pub F);

impl<R: Read, F: Fn(u64)> Read for Metered<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|count| self.1(*count as u64))
    }
}

impl<W: Write, F: Fn(u64)> Write for Metered<W, F> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.0.write(buffer).inspect(|count| self.1(*count as u64))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
