//! Tests bbolt files by round trip, against bbolt's consistency check, and with corruption.

use std::collections::BTreeMap;

use bytes::Bytes;
use knarr_etcd_core::bolt::{Database, Element, Source, Writer};
use knarr_gostd_core::fnv::fnv64a;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;

const PAGE: usize = 4096;

type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;
type Buckets = BTreeMap<Vec<u8>, Pairs>;

fn file(buckets: &Buckets) -> Vec<u8> {
    let sources = buckets.iter().map(|(name, pairs)| {
        let pairs: Vec<(Bytes, Bytes)> =
            pairs.iter().map(|(key, value)| (key.clone().into(), value.clone().into())).collect();
        (Bytes::from(name.clone()), Box::new(pairs) as Box<dyn Source>)
    });
    let writer = Writer::new(sources);
    let size = writer.size();
    let bytes: Vec<u8> = writer.flatten().collect();
    assert_eq!(bytes.len() as u64, size, "the size was known before");
    bytes
}

fn read(bytes: &[u8]) -> Result<Buckets, String> {
    let fault = |fault: knarr_etcd_core::bolt::Fault| fault.to_string();
    let mut buckets = Buckets::new();
    for element in Database::open(bytes).map_err(fault)?.root().elements() {
        let Element::Bucket(name, bucket) = element.map_err(fault)? else { continue };
        let pairs = bucket.pairs().map(|pair| {
            let (key, value) = pair.map_err(fault)?;
            Ok((key.to_vec(), value.to_vec()))
        });
        buckets.insert(name.to_vec(), pairs.collect::<Result<_, String>>()?);
    }
    Ok(buckets)
}

/// bbolt's consistency check: every page below the high-water mark belongs to one tree, once.
fn check_pages(bytes: &[u8]) {
    let u64_at = |offset: usize| u64::from_le_bytes(bytes[offset..offset + 8].try_into().unwrap());
    let mut seen = vec![false; bytes.len() / PAGE];
    seen[..3].fill(true);

    let mut waiting = vec![u64_at(16 + 16)];
    while let Some(page) = waiting.pop() {
        let offset = page as usize * PAGE;
        assert_eq!(u64_at(offset), page);
        let u16_at =
            |offset: usize| u16::from_le_bytes(bytes[offset..offset + 2].try_into().unwrap());
        let u32_at =
            |offset: usize| u32::from_le_bytes(bytes[offset..offset + 4].try_into().unwrap());
        let pages = page as usize..=page as usize + u32_at(offset + 12) as usize;
        assert!(seen[pages.clone()].iter().all(|seen| !seen), "page {page} twice");
        seen[pages].fill(true);

        let entries = (0..usize::from(u16_at(offset + 10))).map(|entry| offset + 16 + 16 * entry);
        match u16_at(offset + 8) {
            1 => {
                assert!(entries.len() >= 2, "a branch with one child");
                waiting.extend(entries.map(|entry| u64_at(entry + 8)));
            }
            2 => waiting.extend(entries.filter(|entry| u32_at(*entry) == 1).map(|entry| {
                u64_at(entry + u32_at(entry + 4) as usize + u32_at(entry + 8) as usize)
            })),
            other => panic!("page {page} is a {other}"),
        }
    }

    assert!(seen.iter().all(|seen| *seen), "a page that nobody needs");
    assert_eq!(u64_at(16 + 40), seen.len() as u64, "the high-water mark");
}

fn buckets() -> impl Strategy<Value = Buckets> {
    let key = || prop_oneof![8 => vec(any::<u8>(), 1..40), 1 => vec(any::<u8>(), 1500..3000)];
    let value = prop_oneof![8 => vec(any::<u8>(), 0..200), 1 => vec(any::<u8>(), 0..20_000)];
    btree_map(vec(any::<u8>(), 1..12), btree_map(key(), value, 0..120), 0..4)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn bolt_file_round_trips(buckets in buckets()) {
        let bytes = file(&buckets);
        check_pages(&bytes);
        prop_assert_eq!(read(&bytes), Ok(buckets));
    }

    #[test]
    fn corrupt_bolt_file_does_not_panic(
        buckets in buckets(),
        flips in vec((any::<prop::sample::Index>(), any::<u8>()), 1..20),
        cut in any::<prop::sample::Index>(),
    ) {
        let mut bytes = file(&buckets);
        // Half of the flips go to page headers and element tables, where they matter most.
        for (place, flip) in flips {
            let place = place.index(2 * bytes.len());
            let head = place % bytes.len() / PAGE * PAGE + place % 64;
            let place = if place < bytes.len() { place } else { head };
            bytes[place] ^= flip;
        }
        let _ = read(&bytes);
        bytes.truncate(cut.index(bytes.len()));
        let _ = read(&bytes);
    }
}

#[test]
fn multi_level_bolt_tree_round_trips() {
    // Long keys make narrow branches.
    let pairs = (0..2000_u32).map(|n| ([&n.to_be_bytes()[..], &[7; 1400]].concat(), vec![1; 900]));
    let buckets = Buckets::from([(b"key".to_vec(), pairs.collect())]);
    let bytes = file(&buckets);
    check_pages(&bytes);
    assert_eq!(read(&bytes), Ok(buckets));
}

#[test]
fn cyclic_branch_page_is_rejected() {
    let pairs = (0..2000_u32).map(|n| (n.to_be_bytes().to_vec(), vec![1; 100])).collect();
    let mut bytes = file(&Buckets::from([(b"key".to_vec(), pairs)]));
    let branch = bytes.chunks(PAGE).position(|page| page[8] == 1).unwrap();
    let child = branch * PAGE + 16 + 8;
    bytes[child..child + 8].copy_from_slice(&(branch as u64).to_le_bytes());
    let refused = read(&bytes).unwrap_err();
    assert!(refused.contains("cyclic or too deep"), "{refused}");
}

#[test]
fn branch_pages_with_shared_children_are_rejected() {
    let mut bytes = file(&Buckets::from([(b"key".to_vec(), Pairs::new())]));

    // Forty branches, each pointing 200 times to the next and finally to an empty leaf:
    // exponentially many paths, without any key.
    let first = bytes.len() / PAGE;
    for page in first..first + 40 {
        let mut branch = [&page.to_le_bytes()[..], &[1, 0, 200, 0, 0, 0, 0, 0]].concat();
        for _ in 0..200 {
            branch.extend([0; 8]);
            branch.extend((page + 1).to_le_bytes());
        }
        branch.resize(PAGE, 0);
        bytes.extend(branch);
    }

    let mut leaf = [&(first + 40).to_le_bytes()[..], &[2, 0, 0, 0, 0, 0, 0, 0]].concat();
    leaf.resize(PAGE, 0);
    bytes.extend(leaf);

    // The root bucket is the last original page, and a bucket's root follows its name.
    let root = (first - 1) * PAGE + 16 + 16 + 3;
    bytes[root..root + 8].copy_from_slice(&(first as u64).to_le_bytes());

    let refused = read(&bytes).unwrap_err();
    assert!(refused.contains("cyclic or too deep"), "{refused}");
}

/// Appends a forged leaf, and makes it the bucket's root.
fn with_leaf(mut bytes: Vec<u8>, elements: u16, room: usize) -> Vec<u8> {
    let page = bytes.len() / PAGE;
    let data = 16 + 16 * usize::from(elements);
    let size = (data + 2 * usize::from(elements) + room).next_multiple_of(PAGE);
    let overflow_pages = u32::try_from(size / PAGE - 1).unwrap();

    let mut leaf = vec![0; size];
    leaf[..8].copy_from_slice(&(page as u64).to_le_bytes());
    leaf[8] = 2;
    leaf[10..12].copy_from_slice(&elements.to_le_bytes());
    leaf[12..16].copy_from_slice(&overflow_pages.to_le_bytes());

    // The keys ascend, and each value overlaps the rest of the page.
    for n in 0..usize::from(elements) {
        let entry = 16 + 16 * n;
        let key = data + 2 * n;
        let words = [0, key - entry, 2, size - key - 2].map(|word| u32::try_from(word).unwrap());
        let words: Vec<u8> = words.into_iter().flat_map(u32::to_le_bytes).collect();
        leaf[entry..entry + 16].copy_from_slice(&words);
        leaf[key..key + 2].copy_from_slice(&u16::try_from(n).unwrap().to_be_bytes());
    }
    bytes.extend(leaf);

    let root = (page - 1) * PAGE + 16 + 16 + 3;
    bytes[root..root + 8].copy_from_slice(&(page as u64).to_le_bytes());
    bytes
}

#[test]
fn overlapping_values_larger_than_the_file_are_rejected() {
    let empty = file(&Buckets::from([(b"key".to_vec(), Pairs::new())]));
    let one = with_leaf(empty.clone(), 1, 1 << 20);
    assert_eq!(read(&one).unwrap()[&b"key"[..]].len(), 1, "that alone is nothing to refuse");
    let refused = read(&with_leaf(empty, 10_000, 1 << 20)).unwrap_err();
    assert!(refused.contains("holds more data than the file"), "{refused}");
}

#[test]
fn unsorted_keys_are_rejected() {
    let pairs = [(b"a".to_vec(), vec![]), (b"b".to_vec(), vec![])];
    let mut bytes = file(&Buckets::from([(b"key".to_vec(), Pairs::from(pairs))]));
    let keys = 3 * PAGE + 16 + 2 * 16;
    assert_eq!(bytes[keys..keys + 2], *b"ab");
    bytes[keys] = b'b';
    assert_eq!(read(&bytes).unwrap_err(), "page 3 has its keys out of order");
}

#[test]
fn newer_meta_page_is_used_unless_corrupt() {
    let mut bytes = file(&Buckets::from([(b"key".to_vec(), Pairs::new())]));
    // Point the older meta page at a missing root.
    let root = 16 + 16;
    bytes[root..root + 8].copy_from_slice(&77_u64.to_le_bytes());
    let sum = fnv64a(&bytes[16..16 + 56]);
    bytes[16 + 56..16 + 64].copy_from_slice(&sum.to_le_bytes());
    assert!(read(&bytes).is_ok());
    bytes[PAGE + 16 + 20] ^= 1;
    assert_eq!(read(&bytes).unwrap_err(), "page 77 is beyond the end of the file");
    bytes[20] ^= 1;
    assert_eq!(read(&bytes).unwrap_err(), "page 0 is not a valid meta page");
}
