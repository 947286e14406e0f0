//! Compares two indexes, and lists the changes that turn the older tree into the newer.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{self, FileType, Mode};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::BLOCK_SIZE;
use super::index::{Item, Kind, Reader, as_path};
use crate::mirror::read_up_to;
use crate::snapshot::open_source;
use crate::{HANDLE, WITHIN, by_descriptor, named};

#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Change {
    /// Removes a path, with all that is below it.
    Remove(Vec<u8>),
    /// Creates an entry, or updates a file or a directory.
    Put { item: Item, is_new: bool },
    /// Writes a block of the last file.
    Block { offset: u64, length: u64 },
    /// Makes a block of the last file read as zeros.
    Hole { offset: u64 },
    /// Restores the modification time of a directory whose entries have changed.
    Touch { path: Vec<u8>, modified: (i64, i64) },
}

/// A directory above the current entry.
struct Ancestor {
    path: Vec<u8>,
    modified: (i64, i64),
    has_changes: bool,
}

struct Diff<F> {
    new: Reader,
    old: Reader,
    ancestors: Vec<Ancestor>,
    emit: F,
}

/// Calls `emit` with each change, in the order of the walk.
pub(super) fn diff(
    new: &Path,
    old: &Path,
    emit: impl FnMut(Change) -> io::Result<()>,
) -> io::Result<()> {
    let mut diff =
        Diff { new: Reader::open(new)?, old: Reader::open(old)?, ancestors: Vec::new(), emit };
    while let Some(item) = diff.new.item_if(|_| true)? {
        diff.remove_while(|path| path < item.path())?;
        diff.update(item)?;
    }

    diff.remove_while(|_| true)?;
    diff.leave_while(|_| true)
}

impl<F: FnMut(Change) -> io::Result<()>> Diff<F> {
    fn leave_while(&mut self, is_left: impl Fn(&Path) -> bool) -> io::Result<()> {
        while let Some(dir) = self.ancestors.pop_if(|dir| is_left(as_path(&dir.path))) {
            if dir.has_changes {
                (self.emit)(Change::Touch { path: dir.path, modified: dir.modified })?;
            }
        }
        Ok(())
    }

    fn change_entry(&mut self, change: Change) -> io::Result<()> {
        if let Some(parent) = self.ancestors.last_mut() {
            parent.has_changes = true;
        }
        (self.emit)(change)
    }

    fn remove_while(&mut self, is_gone: impl Fn(&Path) -> bool) -> io::Result<()> {
        while let Some(gone) = self.old.item_if(&is_gone)? {
            self.leave_while(|dir| !gone.path().starts_with(dir))?;
            self.remove(gone)?;
        }
        Ok(())
    }

    fn remove(&mut self, gone: Item) -> io::Result<()> {
        self.old.skip_tree(gone.path())?;
        self.change_entry(Change::Remove(gone.path))
    }

    fn update(&mut self, item: Item) -> io::Result<()> {
        self.leave_while(|dir| !item.path().starts_with(dir))?;
        let mut old = self.old.item_if(|path| path == item.path())?;
        let is_replaced = |old: &mut Item| match (&old.kind, &item.kind) {
            (Kind::Directory, Kind::Directory) | (Kind::File { .. }, Kind::File { .. }) => false,
            _ => *old != item,
        };
        if let Some(replaced) = old.take_if(is_replaced) {
            self.remove(replaced)?;
        }

        let is_new = old.is_none();
        let kind = item.kind.clone();
        let ancestor = Ancestor {
            path: item.path.clone(),
            modified: item.metadata.modified,
            has_changes: false,
        };
        let is_same = old.as_ref() == Some(&item);
        let mut put = Some(Change::Put { item, is_new });
        if let Some(put) = put.take_if(|_| !is_same) {
            self.change_entry(put)?;
        }

        match kind {
            Kind::Directory => self.ancestors.push(ancestor),
            Kind::File { size } => self.update_blocks(size, is_new, put)?,
            _ => {}
        }
        Ok(())
    }

    /// `put` opens the file, and is emitted before its first change unless that has happened.
    fn update_blocks(
        &mut self,
        size: u64,
        is_new: bool,
        mut put: Option<Change>,
    ) -> io::Result<()> {
        let Self { new, old, emit, .. } = self;
        let mut emit = |change| put.take().into_iter().chain([change]).try_for_each(&mut *emit);

        loop {
            let block = new.block_if(|_| true)?;
            let end = block.map_or(size, |block| block.offset);
            while let Some(gone) = old.block_if(|offset| !is_new && offset < end)? {
                emit(Change::Hole { offset: gone.offset })?;
            }

            let Some(block) = block else { return Ok(()) };
            if old.block_if(|offset| !is_new && offset == block.offset)? != Some(block) {
                let length = (size - block.offset).min(BLOCK_SIZE);
                emit(Change::Block { offset: block.offset, length })?;
            }
        }
    }
}

/// Like [`diff`], with the data of each block from the tree at `root`.
///
/// That tree may have changed since its index. The result then has another digest.
pub(super) fn diff_with_data(
    root: &Path,
    (new, old): (&Path, &Path),
    mut emit: impl FnMut(Change, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let root = open_source(root)?;
    let mut buffer = vec![0; BLOCK_SIZE as usize];
    let mut file = None;

    diff(new, old, |change| match &change {
        Change::Put { item, .. } if matches!(item.kind, Kind::File { .. }) => {
            file = open_file(&root, item.path()).map_err(|error| named(item.path(), &error))?;
            emit(change, &[])
        }
        &Change::Block { offset, length } => {
            let Some(file) = &file else { return Ok(()) };
            let length = read_up_to(file, &mut buffer[..length as usize], offset)?;
            emit(Change::Block { offset, length: length as u64 }, &buffer[..length])
        }
        _ => emit(change, &[]),
    })
}

/// `None` if there is no longer a regular file at this path.
fn open_file(root: &File, path: &Path) -> io::Result<Option<File>> {
    let handle = match fs::openat2(root, path, HANDLE, Mode::empty(), WITHIN) {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
        handle => handle?,
    };
    let is_regular = FileType::from_raw_mode(fs::fstat(&handle)?.st_mode) == FileType::RegularFile;
    is_regular.then(|| File::open(by_descriptor(&handle))).transpose()
}
