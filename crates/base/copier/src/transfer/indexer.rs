//! Keeps the index of a tree current. Only the files that have changed are read again.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use super::index::{self, Block, Item, Kind, Metadata, Reader, Record};
use super::{BLOCK_SIZE, Digest, frames};
use crate::extents::next_data;
use crate::mirror::read_up_to;
use crate::scan::changed_at;
use crate::snapshot::{open_source, sync_source};
use crate::{Content, Entry, Limits, Scan, Target, Trust};

/// The programs that modify a tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writers {
    /// Only this crate, and not during a scan.
    Copier,
    /// Any, also through mapped files.
    Containers,
}

/// A tree, and the directory that holds its index.
#[derive(Clone, Debug)]
pub struct IndexedTree {
    /// The tree's root.
    pub root: PathBuf,
    /// An existing directory outside the tree, on the same file system.
    pub state: PathBuf,
    /// The programs that modify it.
    pub writers: Writers,
    /// The limits of scans and writes.
    pub limits: Limits,
}

impl IndexedTree {
    pub(super) fn index(&self) -> PathBuf {
        self.state.join("index")
    }

    /// Exists only while it belongs to the index.
    fn manifest(&self) -> PathBuf {
        self.state.join("index-manifest")
    }

    /// Makes the tree durable, updates its index, and returns the digest.
    ///
    /// # Errors
    /// An entry cannot be read, or a limit is reached.
    pub fn refresh(&self) -> io::Result<Digest> {
        let [new_index, new_manifest] =
            [self.index(), self.manifest()].map(|path| path.with_extension("new"));
        let source = open_source(&self.root)?;
        let trust = self.sync(&source, &new_manifest)?;

        let (previous_manifest, previous): (Box<dyn BufRead>, _) = match File::open(self.manifest())
        {
            Ok(file) => (Box::new(BufReader::new(file)), Reader::open(&self.index())?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                (Box::new(io::empty()), Reader::empty())
            }
            Err(error) => return Err(error),
        };
        let mut indexer = Indexer {
            previous,
            out: BufWriter::new(File::create(&new_index)?),
            has_changes: false,
            buffer: vec![0; BLOCK_SIZE as usize],
            limits: &self.limits,
        };
        let manifest = File::create(&new_manifest)?;
        let scan = Scan { source: &source, limits: &self.limits, trust, unchanged_since: None };
        scan.run(previous_manifest, BufWriter::new(&manifest), &mut indexer)?;

        if indexer.has_changes {
            indexer.copy_while(|_| true)?;
            indexer.out.into_inner()?.sync_data()?;
            manifest.sync_data()?;
            self.replace_index(&new_index, &new_manifest)?;
        } else {
            [new_index, new_manifest].iter().try_for_each(fs::remove_file)?;
        }
        index::digest(&self.index())
    }

    /// Syncs the tree, and returns the entries whose next change will show in their stamps.
    fn sync(&self, source: &File, scratch: &Path) -> io::Result<Trust> {
        if self.writers == Writers::Containers {
            return sync_source(source);
        }

        // The file system's clock is coarser than the system's, so the time is read from a file.
        rustix::fs::syncfs(source)?;
        Ok(Trust::ChangedBefore(changed_at(&rustix::fs::fstat(File::create(scratch)?)?)))
    }

    fn replace_index(&self, index: &Path, manifest: &Path) -> io::Result<()> {
        let dir = File::open(&self.state)?;
        match fs::remove_file(self.manifest()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed.and_then(|()| dir.sync_all())?,
        }
        fs::rename(index, self.index())?;
        dir.sync_all()?;
        fs::rename(manifest, self.manifest())
    }
}

/// Merges the differences that a scan finds into the previous index.
struct Indexer<'a> {
    previous: Reader,
    out: BufWriter<File>,
    has_changes: bool,
    buffer: Vec<u8>,
    limits: &'a Limits,
}

impl Indexer<'_> {
    fn write(&mut self, record: &Record) -> io::Result<()> {
        frames::write(&mut self.out, record).map(drop)
    }

    /// Copies the previous records for as long as their paths are as wanted.
    fn copy_while(&mut self, wanted: impl Fn(&Path) -> bool) -> io::Result<()> {
        self.has_changes = true;
        while let Some(item) = self.previous.item_if(&wanted)? {
            self.write(&Record::Item(item))?;
            while let Some(block) = self.previous.block_if(|_| true)? {
                self.write(&Record::Block(block))?;
            }
        }
        Ok(())
    }

    fn replace(&mut self, entry: &Entry<'_>, kind: Kind) -> io::Result<()> {
        self.copy_while(|path| path < entry.path)?;
        self.previous.item_if(|path| path == entry.path)?;

        // The first link has the attributes of the file.
        let is_link = matches!(kind, Kind::HardLink(_));
        let metadata = if is_link { Metadata::default() } else { Metadata::of(entry.attributes)? };
        self.write(&Record::Item(Item { path: bytes(entry.path), kind, metadata }))
    }

    fn hash_blocks(&mut self, file: &File, size: u64) -> io::Result<()> {
        let mut offset = 0;
        while let Some(data) = next_data(file, offset, size)? {
            offset = data.start - data.start % BLOCK_SIZE;
            while offset < data.end {
                self.limits.check()?;
                let wanted = (size - offset).min(BLOCK_SIZE) as usize;
                let length = read_up_to(file, &mut self.buffer[..wanted], offset)?;

                let data = &self.buffer[..length];
                if !is_zero(data) {
                    let hash = blake3::hash(data).into();
                    self.write(&Record::Block(Block { offset, hash }))?;
                }
                offset += BLOCK_SIZE;
            }
        }
        Ok(())
    }
}

impl Target for Indexer<'_> {
    fn begin_dir(&mut self, entry: &Entry<'_>) -> io::Result<()> {
        self.replace(entry, Kind::Directory)
    }

    fn end_dir(&mut self, _: &Entry<'_>) -> io::Result<()> {
        Ok(())
    }

    fn put(&mut self, entry: &Entry<'_>, content: Content<'_>) -> io::Result<()> {
        let kind = match content {
            Content::File { file, size } => {
                self.replace(entry, Kind::File { size })?;
                return self.hash_blocks(file, size);
            }
            Content::Symlink(target) => Kind::Symlink(bytes(target)),
            Content::HardLink(first) => Kind::HardLink(bytes(first)),
            Content::Special(kind, device) => Kind::Special { mode: kind.as_raw_mode(), device },
        };
        self.replace(entry, kind)
    }

    fn remove(&mut self, removed: &Path) -> io::Result<()> {
        self.copy_while(|path| path < removed)?;
        self.previous.skip_tree(removed)
    }
}

fn bytes(path: &Path) -> Vec<u8> {
    path.as_os_str().as_bytes().to_vec()
}

/// Whether at most a block of data is all zeros.
pub(super) fn is_zero(data: &[u8]) -> bool {
    static ZEROS: [u8; BLOCK_SIZE as usize] = [0; BLOCK_SIZE as usize];
    *data == ZEROS[..data.len()]
}
