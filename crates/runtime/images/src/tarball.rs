//! Reads the entries of a tar stream, with a limit on header size.
//!
//! The library decodes the names in a header. Numbers, framing and extension headers (GNU long
//! names, PAX records) are done here, as Go's `archive/tar` does them: an extension may claim any
//! length, and a PAX record may override an entry's size, which decides where the next header is.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;

use rustix::fs::{Dev, FileType};
use tar::{EntryType, Header};

use crate::pax;
use crate::sparse::Sparse;

pub(crate) const BLOCK: usize = 512;

/// The maximum size of an extension header, which holds one entry's paths, links and attributes.
pub(crate) const MAX_EXTENSION: u64 = 1 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    File,
    Dir,
    Symlink(OsString),
    HardLink(OsString),
    Fifo,
    Device(FileType, Dev),
}

/// An entry's metadata; its contents are read separately.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) path: OsString,
    pub(crate) kind: Kind,
    /// The length of the contents in the stream.
    pub(crate) size: u64,
    pub(crate) sparse: Option<Sparse>,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Seconds since the epoch.
    pub(crate) mtime: i64,
    pub(crate) xattrs: BTreeMap<String, Vec<u8>>,
}

/// The extension headers' values for the next entry.
#[derive(Default)]
struct Extensions {
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    pax: BTreeMap<String, Vec<u8>>,
    sparse: Option<Sparse>,
}

pub(crate) fn bad(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

/// The approximate memory overhead of a stored name.
const MAP_ENTRY: u64 = 64;

/// Subtracts a name's size from the memory budget for names.
///
/// # Errors
/// The budget is exhausted.
pub(crate) fn charge_name(left: &mut u64, length: usize) -> io::Result<()> {
    let rest = left.checked_sub(MAP_ENTRY + length as u64);
    *left = rest.ok_or_else(|| bad("entry names are too long"))?;
    Ok(())
}

/// Calls `each` for every entry, in order.
///
/// # Errors
/// The stream is no tar, has more than `limit` entries, or `each` fails.
pub(crate) fn read_entries(
    mut stream: impl Read,
    limit: u64,
    mut each: impl FnMut(Entry, &mut dyn Read) -> io::Result<()>,
) -> io::Result<()> {
    let mut extensions = Extensions::default();
    let mut count = 0;
    while let Some(header) = read_header(&mut stream)? {
        count += 1;
        if count > limit {
            return Err(bad(format!("more than {limit} entries")));
        }

        if is_extension(header.entry_type()) {
            extensions.read(&header, &mut stream)?;
            continue;
        }
        let entry = std::mem::take(&mut extensions).entry(&header)?;
        with_contents(&mut stream, entry.size, |contents| each(entry, contents))?;
    }
    Ok(())
}

/// The next header; `None` at the end of the archive.
fn read_header(stream: &mut impl Read) -> io::Result<Option<Header>> {
    const CHECKSUM: std::ops::Range<usize> = 148..156;

    let mut block = Vec::with_capacity(BLOCK);
    match stream.take(BLOCK as u64).read_to_end(&mut block)? {
        0 => return Ok(None),
        BLOCK if block.iter().all(|byte| *byte == 0) => return Ok(None),
        BLOCK => {}
        _ => return Err(bad("a header is truncated")),
    }

    let header = Header::from_byte_slice(&block).clone();
    // The checksum is computed with spaces in its own field.
    block[CHECKSUM].fill(b' ');
    let unsigned: i64 = block.iter().copied().map(i64::from).sum();
    // Some old tools sum signed bytes.
    let signed: i64 = block.iter().map(|byte| i64::from(byte.cast_signed())).sum();
    match numeric(&header.as_old().cksum).is_ok_and(|sum| sum == unsigned || sum == signed) {
        true => Ok(Some(header)),
        false => Err(bad("a header has a wrong checksum")),
    }
}

/// Parses a numeric field: octal digits, of which there may be none, or GNU's base 256.
fn numeric(field: &[u8]) -> io::Result<i64> {
    let number = match field {
        [first @ 0x80..=0xff, rest @ ..] => {
            // The bits after the marker are in two's complement.
            let high = i64::from((*first << 1).cast_signed() >> 1);
            rest.iter().try_fold(high, |sum, byte| Some(sum.checked_mul(256)? + i64::from(*byte)))
        }
        _ => {
            let text = String::from_utf8_lossy(field);
            let digits = text.trim_matches([' ', '\0']).split('\0').next().unwrap_or_default();
            digits
                .chars()
                .try_fold(0_i64, |sum, digit| Some(sum * 8 + i64::from(digit.to_digit(8)?)))
        }
    };
    number.ok_or_else(|| bad("a header has an invalid number"))
}

fn to_size(number: i64) -> io::Result<u64> {
    u64::try_from(number).map_err(|_| bad("a size is negative"))
}

/// Passes the next `size` bytes to `read`, then skips to the next header.
fn with_contents(
    stream: &mut impl Read,
    size: u64,
    read: impl FnOnce(&mut dyn Read) -> io::Result<()>,
) -> io::Result<()> {
    let mut contents = stream.take(size);
    read(&mut contents)?;
    io::copy(&mut contents, &mut io::sink())?;
    if contents.limit() > 0 {
        return Err(bad("an entry is truncated"));
    }

    // Some tools leave out the padding of the last entry.
    let padding = size.wrapping_neg() % BLOCK as u64;
    io::copy(&mut stream.take(padding), &mut io::sink()).map(drop)
}

fn is_extension(kind: EntryType) -> bool {
    kind.is_gnu_longname()
        || kind.is_gnu_longlink()
        || kind.is_pax_local_extensions()
        || kind.is_pax_global_extensions()
}

impl Extensions {
    /// Reads the contents of an extension header.
    fn read(&mut self, header: &Header, stream: &mut impl Read) -> io::Result<()> {
        let kind = header.entry_type();
        let size = to_size(numeric(&header.as_old().size)?)?;
        if size > MAX_EXTENSION {
            return Err(bad("an extension header is too long"));
        }

        let mut bytes = Vec::new();
        with_contents(stream, size, |contents| contents.read_to_end(&mut bytes).map(drop))?;

        let text = |bytes: &[u8]| bytes.split(|byte| *byte == 0).next().map(<[u8]>::to_vec);
        if kind.is_gnu_longname() {
            self.path = text(&bytes);
        } else if kind.is_gnu_longlink() {
            self.link = text(&bytes);
        } else if kind.is_pax_local_extensions() {
            let records = pax::records(&bytes).ok_or_else(|| bad("a PAX header is malformed"))?;
            self.sparse = Sparse::from_records(&records)?;

            // An empty value leaves the header's field in force; an attribute may be empty.
            let set =
                records.into_iter().filter(|(key, value)| !value.is_empty() || key.contains('.'));
            self.pax = set.map(|(key, value)| (key.to_owned(), value.to_vec())).collect();
        }
        Ok(())
    }

    fn entry(mut self, header: &Header) -> io::Result<Entry> {
        let fields = header.as_old();
        let sparse_name = self.pax.remove("GNU.sparse.name");
        let sparse_name = sparse_name.filter(|name| self.sparse.is_some() && !name.is_empty());
        let path = sparse_name.or(self.pax.remove("path")).or(self.path.take());
        let path = path.unwrap_or_else(|| header.path_bytes().to_vec());

        let link = self.pax.remove("linkpath").or(self.link.take());
        let link = link.or_else(|| header.link_name_bytes().map(|name| name.to_vec()));
        let kind = match fields.linkflag {
            // The V7 format has no type for directories.
            [0] if path.ends_with(b"/") => Kind::Dir,
            _ => kind_of(header, OsString::from_vec(link.unwrap_or_default()))?,
        };

        // Only files have contents, whatever size another entry states.
        let size = if kind == Kind::File { self.number("size", &fields.size)? } else { 0 };
        let id = |number: i64| {
            u32::try_from(number).map_err(|_| bad("a user or group id is out of range"))
        };

        Ok(Entry {
            path: OsString::from_vec(path),
            kind,
            size: to_size(size)?,
            sparse: self.sparse.take(),
            mode: (numeric(&fields.mode)? & 0o7777) as u32,
            uid: id(self.number("uid", &fields.uid)?)?,
            gid: id(self.number("gid", &fields.gid)?)?,
            mtime: self.mtime(&fields.mtime)?,
            xattrs: self.xattrs(),
        })
    }

    fn mtime(&self, field: &[u8; 12]) -> io::Result<i64> {
        match *field {
            // The tar crate, and so an export, writes a time before 1970 without sign extension.
            [0x80, 0, 0, 0, low @ ..] if !self.pax.contains_key("mtime") => {
                Ok(i64::from_be_bytes(low))
            }
            _ => self.number("mtime", field),
        }
    }

    /// Parses a PAX record, truncating any fraction of a second, or else the header's field.
    fn number(&self, key: &str, field: &[u8]) -> io::Result<i64> {
        let Some(value) = self.pax.get(key) else { return numeric(field) };
        let text = std::str::from_utf8(value).unwrap_or_default();
        let whole = text.split('.').next().unwrap_or_default();
        whole.parse().map_err(|_| bad(format!("{key} is not a number")))
    }

    /// The extended attributes that an image may set, which excludes overlayfs's own.
    fn xattrs(self) -> BTreeMap<String, Vec<u8>> {
        let named = self.pax.into_iter().filter_map(|(key, value)| {
            Some((key.strip_prefix("SCHILY.xattr.")?.to_string(), value))
        });
        named.filter(|(key, _)| is_image_attribute(key)).collect()
    }
}

/// Whether an image may set an extended attribute.
pub(crate) fn is_image_attribute(name: &str) -> bool {
    let of_overlay = knarr_mount::opaque_attribute().trim_end_matches("opaque");
    name == "security.capability" || name.starts_with("user.") && !name.starts_with(of_overlay)
}

fn kind_of(header: &Header, link: OsString) -> io::Result<Kind> {
    Ok(match header.entry_type() {
        EntryType::Regular | EntryType::Continuous => Kind::File,
        EntryType::Directory => Kind::Dir,
        EntryType::Symlink => Kind::Symlink(link),
        EntryType::Link => Kind::HardLink(link),
        EntryType::Fifo => Kind::Fifo,
        EntryType::Char => Kind::Device(FileType::CharacterDevice, device_number(header)?),
        EntryType::Block => Kind::Device(FileType::BlockDevice, device_number(header)?),
        // containerd refuses this type too.
        EntryType::GNUSparse => {
            return Err(bad("a sparse file needs the PAX format: use tar --format=posix"));
        }
        other => return Err(bad(format!("entry type {:?} is not supported", other.as_byte()))),
    })
}

/// Linux has 12 bits for a major number and 20 for a minor one. mknod would drop further bits.
fn device_number(header: &Header) -> io::Result<Dev> {
    const MAJOR: std::ops::Range<usize> = 329..337;
    const MINOR: std::ops::Range<usize> = 337..345;

    let part = |field: &[u8], bits: u32| {
        let number = u32::try_from(numeric(field)?).ok().filter(|number| number >> bits == 0);
        number.ok_or_else(|| bad("a device number is out of range"))
    };
    let bytes = header.as_bytes();
    Ok(rustix::fs::makedev(part(&bytes[MAJOR], 12)?, part(&bytes[MINOR], 20)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numeric_fields_are_parsed_like_go() {
        let cases: [(&[u8], Option<i64>); 8] = [
            (b"\0\0\0\0", Some(0)),
            (b"\0 644 \0", Some(0o644)),
            (b"12\x0034", Some(0o12)),
            (b"\x80\x01\x00", Some(256)),
            (b"\xff\xff\x00", Some(-256)),
            (b"\x80\x80\0\0\0\0\0\0\0", None),
            (b"-1", None),
            (b"8", None),
        ];
        for (field, expected) in cases {
            assert_eq!(numeric(field).ok(), expected, "{field:?}");
        }
    }

    #[test]
    fn exported_time_before_1970_is_accepted() {
        let mut header = Header::new_gnu();
        header.set_mtime(u64::MAX);
        assert_eq!(Extensions::default().entry(&header).unwrap().mtime, -1);
    }
}
