//! The sorted names in a directory, in little memory.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;

use rustix::fs::RawDir;
use rustix::io::Errno;

/// The most bytes of names in a directory and in those above it.
const MAX_BYTES: usize = 256 << 20;

pub(super) struct Listing {
    /// Each name ends with a NUL.
    names: Vec<u8>,
    /// The offsets of the names that are left, the last name first.
    offsets: Vec<u32>,
    bytes_above: usize,
}

impl Listing {
    /// `bytes_above` is the [`Self::total_bytes`] of the parent's listing.
    pub(super) fn read(dir: &OwnedFd, bytes_above: usize) -> io::Result<Self> {
        let mut names = Vec::new();
        let mut offsets = Vec::new();

        let mut buffer = [MaybeUninit::uninit(); 32 << 10];
        let mut entries = RawDir::new(dir, &mut buffer);
        while let Some(entry) = entries.next() {
            let entry = match entry {
                // The directory was removed.
                Err(Errno::NOENT) => break,
                entry => entry?,
            };
            if [c".", c".."].contains(&entry.file_name()) {
                continue;
            }

            let offset = u32::try_from(names.len()).ok();
            let offset = offset.filter(|_| bytes_above + names.len() < MAX_BYTES);
            offsets.push(offset.ok_or_else(|| io::Error::other("it has too many entries"))?);
            names.extend(entry.file_name().to_bytes_with_nul());
        }

        // A name that is replaced meanwhile can be listed twice.
        offsets.sort_unstable_by(|one, other| name_at(&names, *other).cmp(name_at(&names, *one)));
        offsets.dedup_by(|one, other| name_at(&names, *one) == name_at(&names, *other));
        Ok(Self { names, offsets, bytes_above })
    }

    pub(super) fn total_bytes(&self) -> usize {
        self.bytes_above + self.names.len()
    }

    /// Puts the next name into `name`. Returns false at the end.
    pub(super) fn next_into(&mut self, name: &mut Vec<u8>) -> bool {
        let Some(offset) = self.offsets.pop() else { return false };
        name_at(&self.names, offset).clone_into(name);
        true
    }
}

fn name_at(names: &[u8], offset: u32) -> &[u8] {
    let rest = &names[offset as usize..];
    std::ffi::CStr::from_bytes_until_nul(rest).map_or(rest, std::ffi::CStr::to_bytes)
}
