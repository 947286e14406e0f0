//! Takes volumes out of a backup, in a second reading of it: onto this machine, or to their nodes.
//!
//! No volume appears before that reading has ended and matched the first.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use knarr_copier::archive::{Kind, Member, Unpacker};
use knarr_copier::{Limits, Mirror};
use knarr_os::paths::NodePaths;
use rustix::fs::{CWD, RenameFlags};

use super::{destination, with_path};
use crate::format::{self, Content, VOLUMES, Volume};
use crate::nodes::Import;

/// The prefix of the directory beside a volume's, into which it is unpacked.
const STAGING: &str = ".restore-";

/// Passes each member of the wanted volumes to `visit`, with the value for its volume.
fn visit_volumes<T>(
    file: impl Read,
    content: &Content,
    wanted: &mut BTreeMap<&OsStr, T>,
    mut visit: impl FnMut(&mut T, Member, &mut dyn Read) -> io::Result<()>,
) -> io::Result<()> {
    let sum = format::visit(file, |entry| {
        let path = entry.path()?.into_owned();
        let name = path.strip_prefix(VOLUMES).ok().and_then(|rest| rest.iter().next());
        let Some((_, value)) = wanted.iter_mut().find(|(wanted, _)| Some(**wanted) == name) else {
            return Ok(());
        };
        visit(value, Member::read(entry)?, entry)
    })?;

    if sum != content.sum {
        return Err(io::Error::other("the backup changed while it was read"));
    }
    Ok(())
}

/// Unpacks volumes below `root`. Each appears whole or not at all, and nothing that exists is
/// replaced. Returns the number of extended attributes that the file systems have refused.
pub fn restore(
    file: impl Read,
    content: &Content,
    volumes: &[Volume],
    root: &Path,
) -> io::Result<u64> {
    let state = NodePaths::new(root).state;
    fs::create_dir_all(state.parent().unwrap_or(root))?;
    let staging = |volume: &Volume| {
        destination(volume, root).with_file_name(format!("{STAGING}{}", volume.name))
    };

    let unpack = || {
        let mut unpackers = BTreeMap::new();
        for volume in volumes {
            unpackers.insert(OsStr::new(&volume.name), unpacker(&staging(volume), &volume.name)?);
        }
        visit_volumes(file, content, &mut unpackers, |unpacker, member, data| {
            unpacker.add(&member, data)
        })?;
        let refused = unpackers.into_values().map(Unpacker::finish).sum::<io::Result<u64>>()?;

        volumes.iter().try_for_each(|volume| {
            let to = destination(volume, root);
            move_durably(&staging(volume).join(&volume.name), &to).map_err(|it| with_path(&to, &it))
        })?;
        Ok(refused)
    };
    let restored = unpack();

    // The staging directories are removed after a failure too.
    let cleaned_up = volumes.iter().try_for_each(|it| knarr_mount::remove_dir_all(staging(it)));
    restored.and_then(|refused| cleaned_up.map(|()| refused))
}

fn unpacker(staging: &Path, name: &str) -> io::Result<Unpacker> {
    // Left by a restore that was killed.
    knarr_mount::remove_dir_all(staging)?;

    let dir = staging.join(name);
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
    let mut mirror = Mirror::open(&dir, Limits::default())?;
    // This may be the only disk left to restore on.
    mirror.refused_xattrs = Some(0);
    Ok(Unpacker::new(mirror, Path::new(VOLUMES).join(name)))
}

fn move_durably(from: &Path, to: &Path) -> io::Result<()> {
    rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)?;
    Ok(rustix::fs::syncfs(File::open(to)?)?)
}

/// Sends each volume, by its name in the backup, to an import. The caller finishes the imports.
pub fn send(
    file: impl Read,
    content: &Content,
    imports: &mut [(String, Import)],
) -> io::Result<()> {
    let by_name = imports.iter_mut().map(|(name, import)| (OsStr::new(name), import));
    visit_volumes(file, content, &mut by_name.collect(), |import, mut member, data| {
        let renamed = |path: &Path| -> PathBuf {
            [OsStr::new(import.volume())].into_iter().chain(path.iter().skip(2)).collect()
        };
        member.path = renamed(&member.path);
        if let Kind::HardLink(first) = &mut member.kind {
            *first = renamed(first);
        }
        import.add(&member, data)
    })
}
