//! Encodes a member as tar entries.

use std::fmt::Write as _;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use tar::{Builder, EntryType, Header};

use super::{BLOCK, Kind, Member, SPARSE_MAJOR, SPARSE_SIZE, XATTR};

/// What a member needs besides its header and data.
pub struct Encoded {
    /// The keys and values of its PAX records.
    pub records: Vec<(String, String)>,
    /// The sparse map, which precedes the data.
    pub map: Vec<u8>,
}

impl Encoded {
    /// Encodes a member's holes and extended attributes.
    pub fn of(member: &Member) -> Self {
        let encode = |(name, value): &(Vec<u8>, Vec<u8>)| {
            (format!("{XATTR}{}", escape(name)), STANDARD_NO_PAD.encode(value))
        };
        let mut records: Vec<_> = member.attributes.xattrs.iter().map(encode).collect();

        let mut map = Vec::new();
        if let Kind::File { size, extents } = &member.kind
            && member.kind.data_size() < *size
        {
            let sparse = [(SPARSE_MAJOR, 1), ("GNU.sparse.minor", 0), (SPARSE_SIZE, *size)];
            records.extend(sparse.map(|(key, value)| (key.to_owned(), value.to_string())));

            // GNU tar takes the file's size from a last, empty extent.
            let mut text = format!("{}\n", extents.len() + 1);
            for extent in extents.iter().chain([&(*size..*size)]) {
                write!(text, "{}\n{}\n", extent.start, extent.end - extent.start).ok();
            }
            map = text.into_bytes();
            map.resize(map.len().next_multiple_of(BLOCK), 0);
        }
        Self { records, map }
    }
}

/// Percent-encodes the name of an extended attribute.
fn escape(name: &[u8]) -> String {
    let escaped = |byte: &u8| match byte {
        b'%' | b'=' | ..=b' ' | 0x7F.. => format!("%{byte:02X}"),
        _ => char::from(*byte).to_string(),
    };
    name.iter().map(escaped).collect()
}

/// Appends a member. `data` must yield exactly its [`Kind::data_size`].
///
/// # Errors
/// Reading the data or writing the archive fails.
pub fn append(
    tar: &mut Builder<impl Write>,
    member: &Member,
    encoded: &Encoded,
    data: impl Read,
) -> io::Result<()> {
    let Encoded { records, map } = encoded;
    tar.append_pax_extensions(records.iter().map(|(key, value)| (&**key, value.as_bytes())))?;

    // GNU tar heeds the sparse records only with this header.
    let mut header = if records.is_empty() { Header::new_gnu() } else { Header::new_ustar() };
    let attributes = &member.attributes;
    header.set_mode(attributes.mode);
    header.set_uid(attributes.uid.into());
    header.set_gid(attributes.gid.into());
    header.set_mtime(attributes.modified.tv_sec.try_into().unwrap_or(0));
    header.set_size(map.len() as u64 + member.kind.data_size());

    let (entry_type, link) = match &member.kind {
        Kind::Dir => (EntryType::Directory, None),
        Kind::File { .. } => (EntryType::Regular, None),
        Kind::Symlink(target) => (EntryType::Symlink, Some(target)),
        Kind::HardLink(first) => (EntryType::Link, Some(first)),
        Kind::Fifo => (EntryType::Fifo, None),
    };
    header.set_entry_type(entry_type);

    // `append_link` would normalise a short target, and turn `a//b/.` into `a/b`.
    if let Some(target) = link.map(|target| target.as_os_str().as_bytes())
        && header.set_link_name_literal(target).is_err()
    {
        let mut long = Header::new_gnu();
        long.set_entry_type(EntryType::GNULongLink);
        long.set_size(target.len() as u64 + 1);
        tar.append_data(&mut long, "@LongLink", target.chain(&[0][..]))?;
    }
    tar.append_data(&mut header, &member.path, map.chain(data))
}

/// Appends a file without attributes.
///
/// # Errors
/// Writing the archive fails.
pub fn append_file(tar: &mut Builder<impl Write>, path: &str, data: &[u8]) -> io::Result<()> {
    let kind = Kind::file(data.len() as u64);
    let member = Member { path: path.into(), kind, attributes: crate::Attributes::default() };
    append(tar, &member, &Encoded::of(&member), data)
}
