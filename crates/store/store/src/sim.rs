//! Deterministic simulation, for the tests of every crate: a disk that loses and tears writes,
//! fills up and fails according to a seed, a manually advanced clock, and a single-stepped writer.
//! Nothing here uses real randomness or time.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use knarr_os::sync::lock;
use knarr_random_core::Random;

use crate::clock::{Clock, SystemClock};
use crate::config::StoreConfig;
use crate::disk::{Disk, DiskFile};
use crate::error::OpenError;
use crate::group::GroupConfig;
use crate::spawn::{JobKind, Spawn, Work};
use crate::store::Store;
use crate::writer::Writer;

/// The unit a power cut keeps or loses.
const SECTOR: usize = 512;

/// A manually advanced clock.
#[derive(Debug, Default)]
pub struct SimClock {
    now: AtomicU64,
    wall: AtomicU64,
}

impl SimClock {
    /// Advances it. A store notices at its next message, or after [`Store::wake`].
    pub fn advance(&self, millis: u64) {
        self.now.fetch_add(millis, Ordering::SeqCst);
        self.wall.fetch_add(millis, Ordering::SeqCst);
    }

    /// Sets the wall clock, forward or back.
    pub fn set_wall(&self, millis: u64) {
        self.wall.store(millis, Ordering::SeqCst);
    }
}

impl Clock for SimClock {
    fn now(&self) -> u64 {
        self.now.load(Ordering::SeqCst)
    }

    fn wall(&self) -> u64 {
        self.wall.load(Ordering::SeqCst)
    }
}

/// A disk in memory. Clones are the same disk.
#[derive(Clone, Debug)]
pub struct SimDisk(Arc<Mutex<DiskState>>);

/// An injected disk fault; none by default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Nothing.
    None,
    /// fdatasync and directory syncs answer but do nothing.
    SyncLies,
    /// fdatasync fails.
    SyncFails,
}

#[derive(Debug)]
struct DiskState {
    /// The directory as the running system sees it.
    names: BTreeMap<String, u64>,
    /// The directory entries that survive a power cut.
    durable_names: BTreeMap<String, u64>,
    dir_changes: Vec<DirChange>,
    inodes: BTreeMap<u64, Inode>,
    next_inode: u64,
    capacity: u64,
    fault: Fault,
    /// The number of changes until the scheduled power cut.
    fuse: Option<u64>,
    /// The number of power cuts. Files opened before the last one are invalid.
    boots: u64,
    /// The clock that each fdatasync advances, and by how many milliseconds.
    slow: Option<(Arc<SimClock>, u64)>,
    /// fdatasyncs so far.
    syncs: u64,
    /// Changes of any kind so far, syncs included.
    changes: u64,
    trace: u64,
}

#[derive(Clone, Debug)]
enum DirChange {
    Insert(String, u64),
    Rename(String, String, u64),
    Remove(String),
}

#[derive(Debug, Default)]
struct Inode {
    live: Vec<u8>,
    durable: Vec<u8>,
    pending: Vec<Pending>,
}

#[derive(Debug)]
enum Pending {
    Write(usize, Vec<u8>),
    Grow(usize),
}

#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    inode: u64,
    boot: u64,
    is_direct: bool,
}

impl Default for SimDisk {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(DiskState {
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            dir_changes: Vec::new(),
            inodes: BTreeMap::new(),
            next_inode: 1,
            capacity: u64::MAX,
            fault: Fault::None,
            fuse: None,
            boots: 0,
            slow: None,
            syncs: 0,
            changes: 0,
            trace: 0xcbf2_9ce4_8422_2325,
        })))
    }
}

impl SimDisk {
    /// Simulates a power cut: synced data survives, and the seed decides the fate of each unsynced
    /// sector, size and directory change. Open files become invalid; faults and scheduled crashes
    /// are cleared.
    pub fn crash(&self, seed: u64) {
        let mut rng = Random(seed);
        let mut disk = self.lock();
        disk.trace_operation("crash", &[seed], &[]);

        // The share of unsynced data that survives: none, about half, or nearly all.
        let odds = [1, 2, 8][rng.below(3) as usize];
        disk.boots += 1;
        disk.fuse = None;
        disk.fault = Fault::None;

        for inode in disk.inodes.values_mut() {
            inode.crash(&mut rng, odds);
        }
        for change in std::mem::take(&mut disk.dir_changes) {
            if survives(&mut rng, odds) {
                change.apply(&mut disk.durable_names);
            }
        }

        disk.names = disk.durable_names.clone();
        disk.forget_unnamed();
    }

    /// Cuts the power at the `changes`-th change from now: it and all later calls fail.
    pub fn crash_after(&self, changes: u64) {
        self.lock().fuse = Some(changes);
    }

    /// Makes the disk misbehave from now on.
    pub fn set_fault(&self, fault: Fault) {
        self.lock().fault = fault;
    }

    /// Makes every fdatasync advance `clock` by `millis`.
    pub fn set_slow(&self, clock: &Arc<SimClock>, millis: u64) {
        self.lock().slow = Some((clock.clone(), millis));
    }

    /// Limits the sum of all file sizes, in bytes.
    pub fn set_capacity(&self, bytes: u64) {
        self.lock().capacity = bytes;
    }

    /// How often fdatasync was called.
    pub fn syncs(&self) -> u64 {
        self.lock().syncs
    }

    /// How often anything was changed or synced.
    pub fn changes(&self) -> u64 {
        self.lock().changes
    }

    /// Whether it has neither a fault nor a scheduled crash.
    pub fn healthy(&self) -> bool {
        let platter = self.lock();
        platter.fault == Fault::None && platter.fuse.is_none()
    }

    /// All files and their sizes in bytes.
    pub fn files(&self) -> Vec<(String, u64)> {
        let platter = self.lock();
        let size = |inode| platter.inodes[inode].live.len() as u64;
        platter.names.iter().map(|(name, inode)| (name.clone(), size(inode))).collect()
    }

    /// Bytes in all files.
    pub fn used(&self) -> u64 {
        self.lock().used()
    }

    /// Flips bits of one durable byte, as rot or a stray write would.
    ///
    /// # Panics
    /// When there is no such byte.
    pub fn flip(&self, name: &str, offset: usize, mask: u8) {
        let mut platter = self.lock();
        let inode = platter.names[name];
        let inode = platter.inodes.get_mut(&inode).expect("named files exist");
        inode.live[offset] ^= mask;
        inode.durable[offset] ^= mask;
    }

    /// A hash of every change so far with all its bytes: equal runs have equal hashes.
    pub fn trace(&self) -> u64 {
        self.lock().trace
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        lock(&self.0)
    }

    fn file(&self, inode: u64, boot: u64) -> Box<dyn DiskFile> {
        Box::new(SimFile { disk: self.clone(), inode, boot, is_direct: false })
    }
}

/// Draws whether an unsynced change survives, with probability `(odds - 1) / odds`.
fn survives(rng: &mut Random, odds: u64) -> bool {
    !rng.one_in(odds)
}

impl DiskState {
    /// Mixes a change into the trace (FNV-1a over checksums).
    fn trace_operation(&mut self, what: &str, numbers: &[u64], bytes: &[u8]) {
        self.changes += 1;
        let sums = [what.as_bytes(), bytes].map(|part| u64::from(crc32fast::hash(part)));
        for number in sums.iter().chain(numbers) {
            self.trace = (self.trace ^ number).wrapping_mul(0x100_0000_01b3).rotate_left(23);
        }
    }

    /// Counts a change towards the scheduled power cut.
    fn spend(&mut self) -> io::Result<()> {
        match &mut self.fuse {
            None => Ok(()),
            Some(0) => Err(power_cut()),
            Some(left) => {
                *left -= 1;
                if *left == 0 { Err(power_cut()) } else { Ok(()) }
            }
        }
    }

    fn used(&self) -> u64 {
        self.inodes.values().map(|inode| inode.live.len() as u64).sum()
    }

    fn change_dir(&mut self, change: DirChange) -> io::Result<()> {
        let spent = self.spend();
        change.apply(&mut self.names);
        self.dir_changes.push(change);
        spent
    }

    fn forget_unnamed(&mut self) {
        let named: Vec<u64> =
            self.names.values().chain(self.durable_names.values()).copied().collect();
        self.inodes.retain(|inode, _| named.contains(inode));
    }
}

fn power_cut() -> io::Error {
    io::Error::other("the power is gone")
}

impl DirChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            Self::Insert(name, inode) => {
                names.insert(name.clone(), *inode);
            }
            Self::Rename(from, to, inode) => {
                names.remove(from);
                names.insert(to.clone(), *inode);
            }
            Self::Remove(name) => {
                names.remove(name);
            }
        }
    }
}

impl Inode {
    fn push(&mut self, pending: Pending) {
        pending.apply(&mut self.live);
        self.pending.push(pending);
    }

    fn sync(&mut self) {
        for pending in self.pending.drain(..) {
            pending.apply(&mut self.durable);
        }
    }

    fn crash(&mut self, rng: &mut Random, odds: u64) {
        for pending in self.pending.drain(..) {
            match pending {
                Pending::Grow(len) => {
                    if survives(rng, odds) {
                        Pending::Grow(len).apply(&mut self.durable);
                    }
                }
                Pending::Write(offset, data) => {
                    for (sector_offset, sector) in sectors(offset, &data) {
                        if survives(rng, odds) {
                            Pending::Write(sector_offset, sector.to_vec()).apply(&mut self.durable);
                        }
                    }
                }
            }
        }

        self.live = self.durable.clone();
    }
}

/// Splits a write at sector boundaries.
fn sectors(mut offset: usize, mut data: &[u8]) -> Vec<(usize, &[u8])> {
    let mut pieces = Vec::new();
    while !data.is_empty() {
        let (piece, rest) = data.split_at(data.len().min(SECTOR - offset % SECTOR));
        pieces.push((offset, piece));
        offset += piece.len();
        data = rest;
    }
    pieces
}

impl Pending {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Grow(len) => bytes.resize(bytes.len().max(*len), 0),
            Self::Write(offset, data) => {
                let end = offset + data.len();
                if bytes.len() < end {
                    bytes.resize(end, 0);
                }
                bytes[*offset..end].copy_from_slice(data);
            }
        }
    }
}

impl Disk for SimDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.lock().names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let platter = self.lock();
        let inode = *platter.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(self.file(inode, platter.boots))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let mut platter = self.lock();
        platter.trace_operation("create", &[], name.as_bytes());
        let inode = platter.next_inode;
        platter.next_inode += 1;
        platter.inodes.insert(inode, Inode::default());
        platter.change_dir(DirChange::Insert(name.into(), inode))?;
        platter.forget_unnamed();
        Ok(self.file(inode, platter.boots))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut platter = self.lock();
        platter.trace_operation("rename", &[], to.as_bytes());
        let inode = *platter.names.get(from).ok_or(io::ErrorKind::NotFound)?;
        platter.change_dir(DirChange::Rename(from.into(), to.into(), inode))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut platter = self.lock();
        platter.trace_operation("remove", &[], name.as_bytes());
        platter.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        platter.change_dir(DirChange::Remove(name.into()))
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut platter = self.lock();
        platter.trace_operation("sync_dir", &[], &[]);
        platter.spend()?;
        if platter.fault == Fault::SyncLies {
            return Ok(());
        }
        platter.durable_names = platter.names.clone();
        platter.dir_changes.clear();
        platter.forget_unnamed();
        Ok(())
    }
}

impl SimFile {
    fn check_whole(&self, offset: u64, len: usize) {
        let whole = |n: usize| n.is_multiple_of(SECTOR);
        assert!(!self.is_direct || whole(offset as usize) && whole(len), "a part of a sector");
    }

    fn with<R>(&self, f: impl FnOnce(&mut DiskState, u64) -> io::Result<R>) -> io::Result<R> {
        let mut platter = self.disk.lock();
        if platter.boots != self.boot || !platter.inodes.contains_key(&self.inode) {
            return Err(io::Error::other("the file is gone"));
        }
        f(&mut platter, self.inode)
    }

    fn change(&self, operation: &str, pending: Pending) -> io::Result<()> {
        self.with(|disk, id| {
            match &pending {
                Pending::Write(offset, data) => {
                    disk.trace_operation(operation, &[id, *offset as u64], data)
                }
                Pending::Grow(len) => disk.trace_operation(operation, &[id, *len as u64], &[]),
            }
            // A write that fails here is still recorded, and may survive the crash.
            let spent = disk.spend();

            let free = disk.capacity.saturating_sub(disk.used());
            let inode = disk.inodes.get_mut(&id).expect("checked above");
            let end = match &pending {
                Pending::Write(offset, data) => offset + data.len(),
                Pending::Grow(len) => *len,
            };
            if end.saturating_sub(inode.live.len()) as u64 > free {
                return Err(io::ErrorKind::StorageFull.into());
            }

            inode.push(pending);
            spent
        })
    }
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        assert!(
            !self.is_direct,
            "a look at a file that is written directly costs each sync a write"
        );
        self.with(|platter, id| Ok(platter.inodes[&id].live.len() as u64))
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.check_whole(offset, buf.len());
        self.with(|platter, id| {
            let offset = offset as usize;
            let bytes = platter.inodes[&id].live.get(offset..offset + buf.len());
            buf.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn write_at(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.check_whole(offset, data.len());
        self.change("write", Pending::Write(offset as usize, data.to_vec()))
    }

    fn direct(&mut self) -> io::Result<usize> {
        self.is_direct = self.len()?.is_multiple_of(SECTOR as u64);
        Ok(if self.is_direct { SECTOR } else { 1 })
    }

    fn preallocate(&mut self, len: u64) -> io::Result<()> {
        self.change("preallocate", Pending::Grow(len as usize))
    }

    fn sync_data(&mut self) -> io::Result<()> {
        self.with(|disk, id| {
            disk.trace_operation("sync", &[id], &[]);
            disk.syncs += 1;
            if let Some((clock, millis)) = &disk.slow {
                clock.advance(*millis);
            }

            disk.spend()?;
            match disk.fault {
                Fault::SyncLies => {}
                Fault::SyncFails => return Err(io::Error::other("the disk is broken")),
                Fault::None => disk.inodes.get_mut(&id).expect("checked above").sync(),
            }
            Ok(())
        })
    }
}

/// A store's writer and background jobs, stepped manually. Dropping it is like killing the process:
/// nothing more is written, and no caller gets a reply.
pub struct Pump {
    writer: Option<Writer>,
    aside: Arc<DeferredJobs>,
}

/// Background jobs that run only when stepped.
#[derive(Default)]
struct DeferredJobs(Mutex<VecDeque<Work>>);

impl Spawn for DeferredJobs {
    fn spawn(&self, _: JobKind, work: Work) -> io::Result<()> {
        self.lock().push_back(work);
        Ok(())
    }

    fn awaited(&self) {
        while self.work() {}
    }
}

impl DeferredJobs {
    fn work(&self) -> bool {
        let work = self.lock().pop_front();
        work.map(|work| work()).is_some()
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Work>> {
        lock(&self.0)
    }
}

impl Pump {
    /// Runs one iteration of the writer. Returns false if there is nothing to do, or the store is
    /// closed.
    pub fn step(&mut self) -> bool {
        let Some(writer) = &mut self.writer else { return false };
        let Some(message) = writer.poll() else { return false };
        if let Some(done) = writer.run_once(message)
            && let Some(writer) = self.writer.take()
        {
            writer.close(done);
        }
        true
    }

    /// Runs the oldest background job to completion. Returns false if there is none.
    pub fn work(&mut self) -> bool {
        self.aside.work()
    }
}

impl fmt::Debug for Pump {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pump").finish_non_exhaustive()
    }
}

impl Store {
    /// A store without threads.
    ///
    /// # Errors
    /// As [`Store::open`].
    pub fn simulated(
        disk: &SimDisk,
        clock: &Arc<SimClock>,
        config: StoreConfig,
    ) -> Result<(Self, Pump), OpenError> {
        Self::simulated_member(disk, clock, config, None)
    }

    /// A store without threads, which may be a member of a group.
    ///
    /// # Errors
    /// As [`Store::join`].
    pub fn simulated_member(
        disk: &SimDisk,
        clock: &Arc<SimClock>,
        config: StoreConfig,
        group: Option<GroupConfig>,
    ) -> Result<(Self, Pump), OpenError> {
        let disk = Arc::new(disk.clone());
        let clock = clock.clone();

        let mut pump = Pump { writer: None, aside: Arc::default() };
        let store = Self::begin(disk, clock, config, group, pump.aside.clone(), |writer| {
            pump.writer = Some(writer);
            None
        })?;
        Ok((store, pump))
    }

    /// A store on a simulated disk that is dropped with its last handle, for tests.
    pub fn in_memory() -> Self {
        let config = StoreConfig {
            segment_bytes: 4 << 20,
            command_bytes: 2 << 20,
            checkpoint_bytes: 16 << 20,
            ..StoreConfig::default()
        };
        Self::open(Arc::new(SimDisk::default()), Arc::new(SystemClock::default()), config)
            .expect("an empty simulated disk opens")
    }
}
