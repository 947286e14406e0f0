//! Sparse files in GNU's PAX formats 0.0, 0.1 and 1.0, as Go's `archive/tar` reads them.
//!
//! An entry stores only the file's extents. Their offsets and lengths are in PAX records or, in
//! format 1.0, before the data.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

use crate::tarball::{BLOCK, MAX_EXTENSION, bad};

/// The layout of a sparse file.
#[derive(Clone, Debug)]
pub(crate) struct Sparse {
    /// The size with the holes.
    pub(crate) size: u64,
    /// Offsets and lengths in turn; `None` if they precede the data.
    map: Option<Vec<u64>>,
}

fn malformed() -> io::Error {
    bad("the map of a sparse file is malformed")
}

fn decimal(digits: &[u8]) -> io::Result<u64> {
    str::from_utf8(digits).ok().and_then(|text| text.parse().ok()).ok_or_else(malformed)
}

impl Sparse {
    /// `None` if the PAX records describe an ordinary file.
    pub(crate) fn from_records(records: &[(&str, &[u8])]) -> io::Result<Option<Self>> {
        let mut size = None;
        let mut version = (0, 0);
        let mut map = Vec::new();
        for (key, value) in records {
            match key.strip_prefix("GNU.sparse.") {
                Some("major") => version.0 = decimal(value)?,
                Some("minor") => version.1 = decimal(value)?,
                Some("size" | "realsize") => size = Some(decimal(value)?),
                Some("map" | "offset" | "numbytes") if !value.is_empty() => {
                    for digits in value.split(|byte| *byte == b',') {
                        map.push(decimal(digits)?);
                    }
                }
                _ => {}
            }
        }

        match (version, size) {
            ((0, 0), None) if map.is_empty() => Ok(None),
            ((0, 0 | 1), Some(size)) => Ok(Some(Self { size, map: Some(map) })),
            ((1, 0), Some(size)) => Ok(Some(Self { size, map: None })),
            _ => Err(malformed()),
        }
    }

    /// Writes an entry's contents to an empty file, and leaves the holes unallocated.
    pub(crate) fn write(&self, mut data: impl Read, file: &mut File) -> io::Result<()> {
        let map = match &self.map {
            Some(map) => map.clone(),
            None => read_map(&mut data)?,
        };

        let mut end = 0;
        for extent in map.chunks(2) {
            let &[offset, length] = extent else { return Err(malformed()) };
            if offset < end || offset > self.size || length > self.size - offset {
                return Err(malformed());
            }
            end = offset + length;

            file.seek(SeekFrom::Start(offset))?;
            if io::copy(&mut data.by_ref().take(length), file)? != length {
                return Err(malformed());
            }
        }

        if data.read(&mut [0])? > 0 {
            return Err(malformed());
        }
        file.set_len(self.size)
    }
}

/// Reads the map of format 1.0: lines with the number of extents, and then with their offsets and
/// lengths, padded to whole blocks.
fn read_map(data: &mut impl Read) -> io::Result<Vec<u64>> {
    let mut numbers: Vec<u64> = Vec::new();
    let mut line = Vec::new();
    for _ in 0..MAX_EXTENSION / BLOCK as u64 {
        let mut block = [0; BLOCK];
        data.read_exact(&mut block)?;

        for byte in block {
            if byte != b'\n' {
                line.push(byte);
                continue;
            }
            numbers.push(decimal(&line)?);
            line.clear();
            if numbers.len() as u64 > numbers[0].saturating_mul(2) {
                return Ok(numbers.split_off(1));
            }
        }
    }
    Err(bad("the map of a sparse file is too long"))
}
