//! Writes a bbolt file as a stream: all pages are laid out before the first byte is written, and
//! only the current page is in memory.
//!
//! Trees are built bottom-up, leaves first, and the root bucket comes last. No branch has a single
//! child, because bbolt would fail when that leaf is deleted.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::Range;

use bytes::Bytes;
use knarr_gostd_core::fnv::fnv64a;

use super::{BRANCH, ELEMENT, FREE, HEADER, LEAF, MAGIC, METAS, NESTED, PAGE, VERSION};

/// The number of leading pages: two meta pages and an empty freelist.
const FRONT: u64 = 3;

/// Key-value pairs in ascending key order. It is iterated several times and must always yield the
/// same.
pub trait Source: Send + Sync {
    /// The number of pairs.
    fn count(&self) -> usize;
    /// The lengths of a pair's key and value.
    fn sizes(&self, at: usize) -> (usize, usize);
    /// Writes a key.
    fn key(&self, at: usize, out: &mut Vec<u8>);
    /// Writes a value.
    fn value(&self, at: usize, out: &mut Vec<u8>);
}

impl Source for Vec<(Bytes, Bytes)> {
    fn count(&self) -> usize {
        self.len()
    }

    fn sizes(&self, at: usize) -> (usize, usize) {
        (self[at].0.len(), self[at].1.len())
    }

    fn key(&self, at: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(&self[at].0);
    }

    fn value(&self, at: usize, out: &mut Vec<u8>) {
        out.extend_from_slice(&self[at].1);
    }
}

/// Streams a database as chunks of several pages.
pub struct Writer {
    /// The last one is the root bucket.
    buckets: Vec<Box<dyn Source>>,
    nodes: Vec<Node>,
    /// The total number of pages.
    pages: u64,
    /// The next node to write; `None` before the leading pages.
    next: Option<usize>,
}

/// A branch or leaf with its assigned page.
struct Node {
    page: u64,
    pages: u64,
    content: Content,
}

enum Content {
    /// A leaf: a bucket's index and a range of its pairs.
    Leaf(usize, Range<usize>),
    /// A branch: the range of its child nodes.
    Branch(Range<usize>),
}

impl Writer {
    /// Lays out all pages.
    pub fn new(buckets: impl IntoIterator<Item = (Bytes, Box<dyn Source>)>) -> Self {
        let mut writer = Self { buckets: Vec::new(), nodes: Vec::new(), pages: FRONT, next: None };
        let mut roots: Vec<(Bytes, Bytes)> = Vec::new();
        for (name, source) in buckets {
            let root = writer.plan(source);
            // A bucket's header: its root page and its sequence.
            let value = [root.to_le_bytes(), [0; 8]].concat();
            roots.push((name, value.into()));
        }
        roots.sort_unstable();
        writer.plan(Box::new(roots));
        writer
    }

    /// Size of the file in bytes.
    pub fn size(&self) -> u64 {
        self.pages * PAGE as u64
    }

    /// Lays out a bucket, and returns its root page.
    fn plan(&mut self, source: Box<dyn Source>) -> u64 {
        let bucket = self.buckets.len();
        let leaves = pack(source.count(), 1, |index| {
            let (key_len, value_len) = source.sizes(index);
            key_len + value_len
        });
        self.buckets.push(source);

        let mut level = self.place(leaves, |pairs| Content::Leaf(bucket, pairs));
        while level.len() > 1 {
            let first = level.start;
            let branches = pack(level.len(), 2, |index| {
                let (bucket, pair) = self.first_pair(first + index);
                self.buckets[bucket].sizes(pair).0
            });
            level = self.place(branches, |run| Content::Branch(first + run.start..first + run.end));
        }
        self.nodes[level.start].page
    }

    /// Assigns pages to nodes, and returns the nodes' indexes.
    fn place(
        &mut self,
        runs: Vec<(Range<usize>, usize)>,
        content: impl Fn(Range<usize>) -> Content,
    ) -> Range<usize> {
        let first = self.nodes.len();
        for (run, size) in runs {
            let pages = size.div_ceil(PAGE) as u64;
            self.nodes.push(Node { page: self.pages, pages, content: content(run) });
            self.pages += pages;
        }
        first..self.nodes.len()
    }

    /// The first pair under a node, whose key its parent stores.
    fn first_pair(&self, node: usize) -> (usize, usize) {
        match &self.nodes[node].content {
            Content::Leaf(bucket, pairs) => (*bucket, pairs.start),
            Content::Branch(nodes) => self.first_pair(nodes.start),
        }
    }

    fn encode_front_pages(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(FRONT as usize * PAGE);
        for meta_page in 0..2 {
            put_header(&mut out, meta_page, METAS, 0, 1);
            let start = out.len();
            let words = [MAGIC, VERSION, PAGE as u32, 0];
            out.extend(words.into_iter().flat_map(u32::to_le_bytes));

            let root = self.nodes.last().map_or(0, |node| node.page);
            // The root page, its sequence, the freelist page, the high-water mark and the
            // transaction id.
            let words = [root, 0, FRONT - 1, self.pages, meta_page];
            out.extend(words.into_iter().flat_map(u64::to_le_bytes));

            let checksum = fnv64a(&out[start..]);
            out.extend(checksum.to_le_bytes());
            out.resize(out.len().next_multiple_of(PAGE), 0);
        }

        put_header(&mut out, FRONT - 1, FREE, 0, 1);
        out.resize(out.len().next_multiple_of(PAGE), 0);
        out
    }

    fn encode_node(&self, node: &Node) -> Vec<u8> {
        let mut out = Vec::with_capacity(node.pages as usize * PAGE);
        let mut data = Vec::with_capacity(out.capacity());

        // The element headers precede `data`. A position counts from its element's header.
        match &node.content {
            Content::Leaf(bucket, pairs) => {
                put_header(&mut out, node.page, LEAF, pairs.len(), node.pages);
                let source = &self.buckets[*bucket];
                // The last bucket is the root, whose values are the other buckets.
                let is_root = bucket + 1 == self.buckets.len();
                let nested = if is_root { NESTED } else { 0 };
                for (remaining, pair) in (1..=pairs.len()).rev().zip(pairs.clone()) {
                    let (key_len, value_len) = source.sizes(pair);
                    let position = ELEMENT * remaining + data.len();
                    out.extend(nested.to_le_bytes());
                    put_numbers(&mut out, [position, key_len, value_len]);
                    source.key(pair, &mut data);
                    source.value(pair, &mut data);
                }
            }
            Content::Branch(nodes) => {
                put_header(&mut out, node.page, BRANCH, nodes.len(), node.pages);
                for (remaining, child) in (1..=nodes.len()).rev().zip(nodes.clone()) {
                    let (bucket, pair) = self.first_pair(child);
                    let source = &self.buckets[bucket];
                    let position = ELEMENT * remaining + data.len();
                    put_numbers(&mut out, [position, source.sizes(pair).0]);
                    out.extend(self.nodes[child].page.to_le_bytes());
                    source.key(pair, &mut data);
                }
            }
        }

        out.append(&mut data);
        out.resize(out.len().next_multiple_of(PAGE), 0);
        out
    }
}

impl Iterator for Writer {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let Some(at) = self.next else {
            self.next = Some(0);
            return Some(self.encode_front_pages());
        };
        let piece = self.encode_node(self.nodes.get(at)?);
        self.next = Some(at + 1);
        Some(piece)
    }
}

/// Splits `count` items into page-sized groups of at least `min_items` items, and returns them with
/// their sizes. Zero items give one empty group.
fn pack(
    count: usize,
    min_items: usize,
    size: impl Fn(usize) -> usize,
) -> Vec<(Range<usize>, usize)> {
    let mut runs = Vec::from([(0..0, HEADER)]);
    for index in 0..count {
        let item_size = ELEMENT + size(index);
        let (run, filled) = runs.last_mut().expect("there is a first group");
        let fits = *filled + item_size <= PAGE;
        let may_split = run.len() >= min_items && count - index >= min_items;

        if fits || !may_split {
            run.end += 1;
            *filled += item_size;
        } else {
            runs.push((index..index + 1, HEADER + item_size));
        }
    }
    runs
}

fn put_header(out: &mut Vec<u8>, page: u64, what: u16, count: usize, pages: u64) {
    out.extend(page.to_le_bytes());
    out.extend(what.to_le_bytes());
    out.extend((count as u16).to_le_bytes());
    out.extend(((pages - 1) as u32).to_le_bytes());
}

/// Element fields have 32 bits, which no value here exceeds.
fn put_numbers<const N: usize>(out: &mut Vec<u8>, numbers: [usize; N]) {
    out.extend(numbers.into_iter().flat_map(|number| (number as u32).to_le_bytes()));
}
