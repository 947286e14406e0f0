//! A read-only reader of the tables in an SQLite database and its write-ahead log (WAL), after
//! <https://www.sqlite.org/fileformat2.html>.
//!
//! SQLite itself writes to the `-shm` and `-wal` files even to read. A scan visits each page at
//! most once, so a damaged file ends in an error.

use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;

const MAGIC: &[u8] = b"SQLite format 3\0";
const FILE_HEADER: usize = 100;
/// The last bit says whether checksums read words as big-endian.
const WAL_MAGIC: u32 = 0x377f_0682;
const WAL_HEADER: usize = 32;
const FRAME_HEADER: usize = 24;
const INTERIOR_TABLE_PAGE: u8 = 5;
const LEAF_TABLE_PAGE: u8 = 13;
const UTF_8: u32 = 1;
const TRUNCATED: Error = Error("a page or record is truncated");

/// Why a database cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub &'static str);

/// The value of a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Column<'a> {
    /// NULL; also a column that is an alias of the row ID.
    Null,
    /// An integer.
    Integer(i64),
    /// A floating-point number, which is not decoded.
    Real,
    /// A text or a blob.
    Bytes(&'a [u8]),
}

/// A database as of its last commit.
pub struct Database<'a> {
    file: &'a [u8],
    /// The newest committed version of each page in the WAL.
    logged: BTreeMap<u32, &'a [u8]>,
    page_size: usize,
    /// The page size without the reserved bytes at its end.
    usable: usize,
}

impl<'a> Database<'a> {
    /// `wal` is the content of the `-wal` file; empty if there is none.
    ///
    /// # Errors
    /// A header is invalid, or the texts are not UTF-8.
    pub fn open(file: &'a [u8], wal: &'a [u8]) -> Result<Self, Error> {
        if !file.starts_with(MAGIC) || file.len() < FILE_HEADER {
            return Err(Error("it is not an SQLite database"));
        }

        let page_size = match u16_at(file, 16)? {
            1 => 1 << 16,
            size if size >= 512 && size.is_power_of_two() => size,
            _ => return Err(Error("its page size is invalid")),
        };
        let usable_size = page_size - usize::from(file[20]);

        let database =
            Self { file, logged: committed_pages(wal, page_size)?, page_size, usable: usable_size };
        match u32_at(database.page(1)?, 56)? {
            UTF_8 => Ok(database),
            _ => Err(Error("its text encoding is not UTF-8")),
        }
    }

    fn page(&self, number: u32) -> Result<&'a [u8], Error> {
        let stored = || {
            let index = usize::try_from(number.checked_sub(1)?).ok()?;
            self.file.chunks_exact(self.page_size).nth(index)
        };
        let page = self.logged.get(&number).copied().or_else(stored);
        page.map(|page| &page[..self.usable]).ok_or(Error("a page is missing"))
    }

    fn visit(&self, number: u32, visited: &mut BTreeSet<u32>) -> Result<&'a [u8], Error> {
        if visited.insert(number) { self.page(number) } else { Err(Error("a page is used twice")) }
    }

    /// The root page of a table, and the statement that created it.
    ///
    /// # Errors
    /// The schema is damaged.
    pub fn table(&self, name: &str) -> Result<Option<(u32, Vec<u8>)>, Error> {
        use Column::{Bytes, Integer};
        let mut table = None;
        self.scan(1, |_, columns| {
            if let [Bytes(b"table"), Bytes(table_name), _, Integer(root), Bytes(sql)] = columns
                && *table_name == name.as_bytes()
            {
                table = u32::try_from(*root).ok().map(|root| (root, sql.to_vec()));
            }
            Ok(())
        })?;
        Ok(table)
    }

    /// Calls `each` with the ID and the columns of a table's rows, in ascending order of ID.
    ///
    /// # Errors
    /// The table is damaged, or `each` failed.
    pub fn scan(
        &self,
        root: u32,
        mut each: impl FnMut(i64, &[Column<'_>]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut pending = vec![root];
        let mut visited = BTreeSet::new();
        let mut last_id = None;

        while let Some(number) = pending.pop() {
            let page = self.visit(number, &mut visited)?;
            let header_offset = if number == 1 { FILE_HEADER } else { 0 };
            let cell_count = u16_at(page, header_offset + CELL_COUNT_OFFSET)?;
            // The header is followed by a two-byte pointer to each cell.
            let cell = |header_size: usize, index: usize| {
                let start = u16_at(page, header_offset + header_size + 2 * index)?;
                page.get(start..).ok_or(TRUNCATED)
            };

            match page[header_offset] {
                INTERIOR_TABLE_PAGE => {
                    // Children are pushed from right to left, so that the leftmost is next.
                    pending.push(u32_at(page, header_offset + RIGHT_CHILD_OFFSET)?);
                    for index in (0..cell_count).rev() {
                        pending.push(u32_at(cell(INTERIOR_HEADER_SIZE, index)?, 0)?);
                    }
                }
                LEAF_TABLE_PAGE => {
                    let mut room = page.len();
                    for index in 0..cell_count {
                        let row = cell(LEAF_HEADER_SIZE, index)?;
                        let (id, payload) = self.read_row(row, &mut room, &mut visited)?;
                        if last_id.replace(id) >= Some(id) {
                            return Err(Error("the rows are out of order"));
                        }
                        each(id, &decode_record(&payload)?)?;
                    }
                }
                _ => return Err(Error("a page does not belong to a table")),
            }
        }
        Ok(())
    }

    /// The row ID and the payload of a leaf cell, including its overflow pages. `room` is the space
    /// that earlier cells have left in the page.
    fn read_row(
        &self,
        mut cell: &'a [u8],
        room: &mut usize,
        visited: &mut BTreeSet<u32>,
    ) -> Result<(i64, Cow<'a, [u8]>), Error> {
        let size = length(&mut cell)?;
        let id = varint(&mut cell)?.cast_signed();

        // The file format's limits for the part of the payload that is stored in the leaf page.
        let max_local = self.usable - 35;
        let min_local = (self.usable - 12) * 32 / 255 - 23;
        let mut take_local = |count| {
            *room = room.checked_sub(count).ok_or(Error("the cells of a page overlap"))?;
            take(&mut cell, count)
        };

        if size <= max_local {
            return Ok((id, take_local(size)?.into()));
        }

        // An overflow page begins with the number of the next one.
        let overflow_capacity = self.usable - size_of::<u32>();
        let preferred_local = min_local + (size - min_local) % overflow_capacity;
        let local_size = if preferred_local <= max_local { preferred_local } else { min_local };
        let mut payload = take_local(local_size)?.to_vec();

        let mut next_page = u32_at(cell, 0)?;
        while payload.len() < size {
            let page = self.visit(next_page, visited)?;
            next_page = u32_at(page, 0)?;
            let content = &page[size_of::<u32>()..];
            let count = (size - payload.len()).min(overflow_capacity);
            payload.extend_from_slice(&content[..count]);
        }
        Ok((id, payload.into()))
    }
}

// The layout of a b-tree page's header.
const CELL_COUNT_OFFSET: usize = 3;
const RIGHT_CHILD_OFFSET: usize = 8;
const LEAF_HEADER_SIZE: usize = 8;
const INTERIOR_HEADER_SIZE: usize = 12;

/// The pages of the WAL's committed transactions. The log ends at the first frame that predates a
/// checkpoint or has a wrong checksum.
fn committed_pages(wal: &[u8], page_size: usize) -> Result<BTreeMap<u32, &[u8]>, Error> {
    let mut committed = BTreeMap::new();
    let mut uncommitted = Vec::new();
    let Some((header, frames)) = wal.split_at_checked(WAL_HEADER) else { return Ok(committed) };

    let magic = u32_at(header, 0)?;
    let wal_page_size = u32_at(header, 8)? as usize;
    let salts = &header[16..24];
    let header_sum = (u32_at(header, 24)?, u32_at(header, 28)?);

    let mut sum = wal_checksum(magic, (0, 0), &header[..24]);
    // The magic number's lowest bit is the byte order of checksums.
    if magic & !1 != WAL_MAGIC || wal_page_size != page_size || sum != header_sum {
        return Err(Error("the header of its write-ahead log is damaged"));
    }

    for frame in frames.chunks_exact(FRAME_HEADER + page_size) {
        let page_number = u32_at(frame, 0)?;
        let database_size = u32_at(frame, 4)?;
        let frame_salts = &frame[8..16];
        let frame_sum = (u32_at(frame, 16)?, u32_at(frame, 20)?);
        let page = &frame[FRAME_HEADER..];

        // The running checksum covers the first two fields and the page.
        sum = wal_checksum(magic, sum, &frame[..8]);
        sum = wal_checksum(magic, sum, page);
        if frame_salts != salts || sum != frame_sum {
            break;
        }

        uncommitted.push((page_number, page));
        // Only the last frame of a transaction has the database's size.
        if database_size != 0 {
            committed.extend(uncommitted.drain(..));
        }
    }
    Ok(committed)
}

/// Continues a WAL checksum over `bytes`. The lowest bit of `magic` selects the byte order.
fn wal_checksum(magic: u32, (mut first, mut second): (u32, u32), bytes: &[u8]) -> (u32, u32) {
    let decode = if magic & 1 == 1 { u32::from_be_bytes } else { u32::from_le_bytes };
    let (words, _) = bytes.as_chunks::<4>();
    let (pairs, _) = words.as_chunks::<2>();

    for [even, odd] in pairs {
        first = first.wrapping_add(decode(*even)).wrapping_add(second);
        second = second.wrapping_add(decode(*odd)).wrapping_add(first);
    }
    (first, second)
}

/// Decodes a record: a header with each column's serial type, and then the values.
fn decode_record(record: &[u8]) -> Result<Vec<Column<'_>>, Error> {
    let mut rest = record;
    let header_size = length(&mut rest)?;
    let types_start = record.len() - rest.len();
    let mut types = record.get(types_start..header_size).ok_or(TRUNCATED)?;
    let mut values = &record[header_size..];

    let mut columns = Vec::new();
    while !types.is_empty() {
        columns.push(match length(&mut types)? {
            0 => Column::Null,
            // A big-endian integer in two's complement.
            serial @ 1..=6 => {
                let width = [1, 2, 3, 4, 6, 8][serial - 1];
                let bytes = take(&mut values, width)?;
                let sign: i64 = if bytes[0].cast_signed() < 0 { -1 } else { 0 };
                Column::Integer(bytes.iter().fold(sign, |sum, byte| sum << 8 | i64::from(*byte)))
            }
            7 => take(&mut values, 8).map(|_| Column::Real)?,
            8 => Column::Integer(0),
            9 => Column::Integer(1),
            10 | 11 => return Err(Error("a record has a reserved type")),
            // A blob (even) or a text (odd), whose type encodes its length.
            serial => Column::Bytes(take(&mut values, (serial - 12) / 2)?),
        });
    }
    Ok(columns)
}

fn take<'a>(bytes: &mut &'a [u8], count: usize) -> Result<&'a [u8], Error> {
    bytes.split_off(..count).ok_or(TRUNCATED)
}

/// Reads a big-endian varint: up to eight bytes with seven bits each, and a ninth with eight.
fn varint(bytes: &mut &[u8]) -> Result<u64, Error> {
    let mut value = 0;
    for _ in 0..8 {
        let byte = take(bytes, 1)?[0];
        value = value << 7 | u64::from(byte & 0x7f);
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Ok(value << 8 | u64::from(take(bytes, 1)?[0]))
}

fn length(bytes: &mut &[u8]) -> Result<usize, Error> {
    varint(bytes)?.try_into().map_err(|_| TRUNCATED)
}

fn u16_at(bytes: &[u8], at: usize) -> Result<usize, Error> {
    let word = bytes.get(at..).and_then(<[u8]>::first_chunk).ok_or(TRUNCATED)?;
    Ok(u16::from_be_bytes(*word).into())
}

fn u32_at(bytes: &[u8], at: usize) -> Result<u32, Error> {
    let word = bytes.get(at..).and_then(<[u8]>::first_chunk).ok_or(TRUNCATED)?;
    Ok(u32::from_be_bytes(*word))
}
