//! Finds the parts of a file that are not holes.

use std::fs::File;
use std::io;
use std::ops::Range;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

/// The first extent with data at or after `offset`, cut off at `size`.
///
/// On ext4 and Btrfs this also waits for a buffered write that is in progress.
pub(crate) fn next_data(file: &File, offset: u64, size: u64) -> io::Result<Option<Range<u64>>> {
    if offset >= size {
        return Ok(None);
    }

    let found = seek(file, SeekFrom::Data(offset))
        .and_then(|start| Ok((start, seek(file, SeekFrom::Hole(start))?)));
    match found {
        // The file can change between the two calls, so the extent is made at least a byte long.
        Ok((start, end)) => Ok((start < size).then(|| start..end.clamp(start + 1, size))),
        Err(Errno::NXIO) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
