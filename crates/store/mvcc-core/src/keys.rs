//! The ordered key index with each key's latest version: a sorted list of two-level sorted blocks.
//!
//! A standard map would store every key twice, stay half empty under the sequential inserts that a
//! cluster produces, and touch a dozen scattered keys per lookup. A block stores its keys' common
//! prefix and the next bytes of each key, so a lookup touches only the matching key. The top-level
//! list fits in the CPU cache.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::cmp::Ordering;
use core::mem;

use crate::version::Version;

/// A key's entry in the index.
#[derive(Clone, Debug)]
pub(crate) struct Key {
    /// The latest version, or a tombstone.
    pub(crate) newest: Version,
    /// The sequence number of its last change; 0 if that predates the history.
    pub(crate) change: u64,
}

/// The memory overhead of a key, excluding its latest version.
pub(crate) const FRAME: usize = mem::size_of::<Key>() + mem::size_of::<u64>();

impl Key {
    /// The newest version, unless it is a deletion.
    pub(crate) fn live(&self) -> Option<&Version> {
        Some(&self.newest).filter(|version| version.is_live())
    }
}

/// An item of a sorted block.
trait Ordered {
    fn bytes(&self) -> &[u8];
}

impl Ordered for Key {
    fn bytes(&self) -> &[u8] {
        self.newest.key()
    }
}

impl<T> Ordered for Block<T> {
    fn bytes(&self) -> &[u8] {
        &self.low
    }
}

/// The maximum number of items in a block.
const FULL: usize = 64;
/// A block's capacity grows by this many items.
const STEP: usize = 8;

/// A sorted run of keys, or of blocks of keys.
#[derive(Clone, Debug)]
struct Block<T> {
    /// A lower bound of its keys.
    low: Box<[u8]>,
    /// The length of the common prefix of the block's keys, which is a prefix of `low`.
    common: usize,
    /// For each item, the eight bytes after the common prefix, padded with zeros.
    next: Vec<u64>,
    items: Vec<T>,
}

/// All keys, in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Keys {
    /// The outer blocks. No inner block is empty.
    blocks: Vec<Block<Block<Key>>>,
    len: usize,
}

/// A position in the index: outer block, inner block and item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    outer: usize,
    inner: usize,
    at: usize,
}

impl Place {
    pub(crate) const FIRST: Self = Self { outer: 0, inner: 0, at: 0 };

    pub(crate) fn next(self) -> Self {
        Self { at: self.at + 1, ..self }
    }
}

impl Keys {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The position of a key, or its insertion point as the error.
    pub(crate) fn find(&self, key: &[u8]) -> Result<Place, Place> {
        let outer = self.blocks.partition_point(|block| *block.low <= *key).saturating_sub(1);
        let Some(block) = self.blocks.get(outer) else { return Err(Place::FIRST) };
        let inner = block.find(key).unwrap_or_else(|behind| behind.saturating_sub(1));
        let place = |at| Place { outer, inner, at };
        block.items[inner].find(key).map(place).map_err(place)
    }

    /// The position of the first key at or after `key`.
    pub(crate) fn from(&self, key: &[u8]) -> Place {
        self.find(key).unwrap_or_else(|place| place)
    }

    /// The position of the first key after `key`.
    pub(crate) fn after(&self, key: &[u8]) -> Place {
        self.find(key).map_or_else(|place| place, Place::next)
    }

    /// The position after the last key.
    pub(crate) fn end(&self) -> Place {
        Place { outer: self.blocks.len(), ..Place::FIRST }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Key> {
        let Place { outer, inner, at } = self.find(key).ok()?;
        Some(&self.blocks[outer].items[inner].items[at])
    }

    /// The key at an occupied position.
    pub(crate) fn at_mut(&mut self, Place { outer, inner, at }: Place) -> &mut Key {
        &mut self.blocks[outer].items[inner].items[at]
    }

    /// The keys between two positions.
    pub(crate) fn between(
        &self,
        from: Place,
        to: Place,
    ) -> impl DoubleEndedIterator<Item = &Key> + use<'_> {
        (from.outer..=to.outer).flat_map(move |outer| {
            let blocks = self.blocks.get(outer).map_or(&[][..], |block| &block.items);
            let first = if outer == from.outer { from.inner } else { 0 };
            let last = if outer == to.outer { to.inner + 1 } else { blocks.len() };

            (first..last.min(blocks.len())).flat_map(move |inner| {
                let keys = &blocks[inner].items;
                let is_block_of = |place: Place| (outer, inner) == (place.outer, place.inner);
                let start = if is_block_of(from) { from.at } else { 0 };
                let end = if is_block_of(to) { to.at } else { keys.len() };
                keys.get(start..end).unwrap_or_default()
            })
        })
    }

    /// Inserts a key at its insertion point.
    pub(crate) fn insert(&mut self, mut place: Place, key: Key) {
        self.len += 1;
        if self.blocks.is_empty() {
            let inner = Block::of(Vec::new(), key.bytes());
            self.blocks.push(Block::of(Vec::from([inner]), key.bytes()));
        }

        if self.blocks[place.outer].items[place.inner].items.len() == FULL {
            self.split(place, key.bytes());
            place = self.from(key.bytes());
        }

        let outer = &mut self.blocks[place.outer];
        let inner = &mut outer.items[place.inner];
        let is_first = *key.bytes() < *inner.low;
        inner.insert(place.at, key);
        if is_first {
            outer.measure();
        }
    }

    /// Splits the inner block at an insertion point, and the outer block if that is full.
    fn split(&mut self, Place { mut outer, inner, at }: Place, key: &[u8]) {
        let rest = self.blocks[outer].items[inner].split_off(kept(at), key);
        let mut at = inner + 1;
        if self.blocks[outer].items.len() == FULL {
            let kept = kept(at);
            let more = self.blocks[outer].split_off(kept, rest.bytes());
            self.blocks.insert(outer + 1, more);
            if at >= kept {
                (outer, at) = (outer + 1, at - kept);
            }
        }
        self.blocks[outer].insert(at, rest);
    }

    /// Removes the key at an occupied position.
    pub(crate) fn remove(&mut self, Place { outer, inner, at }: Place) {
        self.len -= 1;
        let blocks = &mut self.blocks[outer];
        let keys = &mut blocks.items[inner];
        keys.items.remove(at);
        keys.next.remove(at);
        if merge_blocks(&mut blocks.items, inner) {
            blocks.measure();
            merge_blocks(&mut self.blocks, outer);
        }
    }
}

/// How many items stay in a full block when an insertion at `at` splits it. Ascending insertions
/// leave full blocks behind.
fn kept(at: usize) -> usize {
    if at == FULL { FULL } else { FULL / 2 }
}

/// After a removal, drops an empty block or merges two small ones. Returns whether a block was
/// removed.
fn merge_blocks<T: Ordered>(blocks: &mut Vec<Block<T>>, index: usize) -> bool {
    let len = blocks[index].items.len();
    let next = index + 1;
    if len == 0 {
        blocks.remove(index);
        return true;
    }

    let is_small = blocks.get(next).is_some_and(|next| len + next.items.len() <= FULL / 2);
    if is_small {
        let next = blocks.remove(next);
        blocks[index].items.extend(next.items);
        blocks[index].measure();
    }
    is_small
}

impl<T: Ordered> Block<T> {
    /// A block whose lower bound is its first item, or `first` if it is empty.
    fn of(items: Vec<T>, first: &[u8]) -> Self {
        let low = items.first().map_or(first, T::bytes).into();
        let mut block = Self { low, common: 0, next: Vec::new(), items };
        block.measure();
        block
    }

    /// Recomputes the common prefix and `next`.
    fn measure(&mut self) {
        let ends = self.items.first().zip(self.items.last());
        if let Some((first, _)) = ends.filter(|(first, _)| *first.bytes() < *self.low) {
            self.low = first.bytes().into();
        }
        self.common = ends.map_or(self.low.len(), |(first, last)| {
            common(&self.low, first.bytes()).min(common(&self.low, last.bytes()))
        });
        self.next.clear();
        self.next.reserve_exact(self.items.capacity());
        self.next.extend(self.items.iter().map(|item| next(&item.bytes()[self.common..])));
    }

    fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let prefix = &self.low[..self.common];
        let Some(rest) = key.strip_prefix(prefix) else {
            return Err(if key < prefix { 0 } else { self.items.len() });
        };
        let wanted = next(rest);
        // A linear count instead of a binary search, so that no load depends on the previous one.
        let count =
            |of: Ordering| self.next.iter().filter(|next| (**next).cmp(&wanted) == of).count();
        let from = count(Ordering::Less);
        let same = count(Ordering::Equal);
        let found = self.items[from..from + same].binary_search_by(|other| other.bytes().cmp(key));
        found.map(|at| from + at).map_err(|at| from + at)
    }

    fn insert(&mut self, at: usize, item: T) {
        if self.items.len() == self.items.capacity() {
            self.items.reserve_exact(STEP);
            self.next.reserve_exact(STEP);
        }
        let fits = item.bytes().strip_prefix(&self.low[..self.common]).map(next);
        let fits = fits.filter(|_| *self.low <= *item.bytes());
        self.items.insert(at, item);
        match fits {
            Some(next) => self.next.insert(at, next),
            None => self.measure(),
        }
    }

    /// Splits off the items from `at` on. If there are none, the new block starts at `first`.
    fn split_off(&mut self, at: usize, first: &[u8]) -> Self {
        let rest = Self::of(self.items.split_off(at), first);
        self.items.shrink_to(at + STEP);
        self.next.shrink_to(at + STEP);
        self.measure();
        rest
    }
}

fn common(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// The first eight bytes as a big-endian number, padded with zeros.
fn next(bytes: &[u8]) -> u64 {
    let mut next = [0; 8];
    let len = bytes.len().min(8);
    next[..len].copy_from_slice(&bytes[..len]);
    u64::from_be_bytes(next)
}
