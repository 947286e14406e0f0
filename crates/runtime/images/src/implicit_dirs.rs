//! Implicit directories: parents that a layer's tar has no entries for.
//!
//! bazel, kaniko and others omit them. They inherit their attributes from the lower layers;
//! otherwise a layer with only `tmp/x` would make `/tmp` writable by root alone. Layers are
//! unpacked concurrently, so this is applied once all of them are present.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Gid, Mode, OFlags, Uid};
use rustix::io::Errno;

use crate::unpack::{open_in, root_of, set_times};

/// The file beside an unpacked layer that lists its implicit directories, NUL-terminated.
const LIST: &str = "implied";

/// Records the directories that have no entry in a layer, parents first.
pub(crate) fn record(layer: &Path, folders: &[PathBuf]) -> io::Result<()> {
    if folders.is_empty() {
        return Ok(());
    }
    let names = folders.iter().map(|path| path.as_os_str().as_bytes());
    let list: Vec<u8> = names.flat_map(|name| name.iter().copied().chain([0])).collect();
    fs::write(layer.join(LIST), list)
}

/// Copies the metadata of a layer's implicit directories from the layers `below` (lowest first).
pub(crate) fn inherit(layer: &Path, below: &[PathBuf]) -> io::Result<()> {
    let list = match fs::read(layer.join(LIST)) {
        Ok(list) => list,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };

    let root = root_of(&layer.join("fs"))?;
    let below = below.iter().rev().map(|layer| root_of(&layer.join("fs")));
    let below: Vec<_> = below.collect::<io::Result<_>>()?;

    for name in list.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let path = Path::new(OsStr::from_bytes(name));
        let flags = OFlags::PATH | OFlags::NOFOLLOW;
        let open_if_present = |layer| match open_in(layer, path, flags) {
            Err(Errno::NOENT | Errno::NOTDIR) => None,
            found => Some(found),
        };
        // The topmost layer that has the path decides.
        let Some(found) = below.iter().find_map(open_if_present) else { continue };

        let stat = rustix::fs::fstat(found?)?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::Directory {
            continue;
        }

        let folder = open_in(&root, path, OFlags::RDONLY | OFlags::DIRECTORY)?;
        let uid = Uid::from_raw(stat.st_uid);
        let gid = Gid::from_raw(stat.st_gid);
        rustix::fs::fchown(&folder, Some(uid), Some(gid))?;
        rustix::fs::fchmod(&folder, Mode::from_raw_mode(stat.st_mode))?;
        set_times(&folder, OsStr::new("."), rustix::fs::AtFlags::empty(), stat.st_mtime)?;
    }

    fs::remove_file(layer.join(LIST))
}
