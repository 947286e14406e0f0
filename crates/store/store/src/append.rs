//! An append-only file, using direct I/O where available. Writes are whole blocks, so the last
//! block is kept in memory and rewritten together with the new data. Its existing bytes do not
//! change, so a torn write cannot damage them. The file is zero-filled after the end.

use std::io;

use crate::disk::{BLOCK, DiskFile};

/// The buffer capacity that is kept between writes.
const KEPT: usize = 64 << 10;

#[derive(Debug)]
pub(crate) struct Appender {
    file: Box<dyn DiskFile>,
    /// The offset of the next byte.
    end: u64,
    /// The alignment of writes.
    block: usize,
    /// The last partial block, followed by the unwritten bytes.
    buffer: Vec<u8>,
}

impl Appender {
    /// Starts appending at offset `end`. The file must contain only zeros after it.
    pub(crate) fn open(mut file: Box<dyn DiskFile>, end: u64) -> io::Result<Self> {
        let mut buffer = vec![0; (end % BLOCK as u64) as usize];
        file.read_at(end - buffer.len() as u64, &mut buffer)?;
        let block = file.direct()?;
        buffer.drain(..buffer.len() / block * block);
        Ok(Self { file, end, block, buffer })
    }

    /// Fills an empty file with `len` zeros, rounded up to whole blocks. Returns the rounded
    /// length.
    pub(crate) fn preallocate(&mut self, len: u64) -> io::Result<u64> {
        let len = len.next_multiple_of(self.block as u64);
        self.file.preallocate(len)?;
        Ok(len)
    }

    /// The offset of the next byte.
    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    /// The number of unwritten bytes.
    pub(crate) fn pending(&self) -> usize {
        self.buffer.len() - self.partial_block_len()
    }

    fn partial_block_len(&self) -> usize {
        (self.end % self.block as u64) as usize
    }

    /// The write buffer, to append to.
    pub(crate) fn put(&mut self) -> &mut Vec<u8> {
        &mut self.buffer
    }

    /// Writes the buffered bytes, and returns their number.
    pub(crate) fn write(&mut self) -> io::Result<u64> {
        let kept = self.partial_block_len();
        let len = self.buffer.len();
        let written = self.pending() as u64;
        self.buffer.resize(len.next_multiple_of(self.block), 0);
        self.file.write_at(self.end - kept as u64, &self.buffer)?;
        self.buffer.truncate(len);
        self.buffer.drain(..len / self.block * self.block);
        self.buffer.shrink_to(KEPT);
        self.end += written;
        Ok(written)
    }

    pub(crate) fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()
    }
}
