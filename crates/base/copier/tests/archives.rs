//! Archives, with GNU tar as a second reader, and hostile ones.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use knarr_copier::archive::{
    Encoded, Finding, Kind, Member, Sink, Unpacker, append, read_members, write_tree,
};
use knarr_copier::{Attributes, Limits, Mirror};
use knarr_random_core::Random;

use crate::trees::{describe, shell, tree};

struct Tar(tar::Builder<Vec<u8>>);

impl Sink for Tar {
    fn add(&mut self, member: &Member, data: &mut dyn Read) -> io::Result<()> {
        append(&mut self.0, member, &Encoded::of(member), data)
    }

    fn report(&mut self, finding: Finding, path: &Path) -> io::Result<()> {
        panic!("{finding:?} {path:?}")
    }
}

fn archive(dir: &Path) -> Vec<u8> {
    let mut tar = Tar(tar::Builder::new(Vec::new()));
    write_tree(&File::open(dir.join("source")).unwrap(), Path::new("v"), &mut tar).unwrap();
    tar.0.into_inner().unwrap()
}

fn unpack(archive: &[u8], into: &Path) -> io::Result<()> {
    let limits = Limits { max_bytes: Some(1 << 20), ..Limits::default() };
    let mut unpacker = Unpacker::new(Mirror::open(into, limits)?, "v".into());
    read_members(archive, |member, data| unpacker.add(&member, data))?;
    unpacker.finish().map(drop)
}

#[test]
fn archive_keeps_the_tree_and_gnu_tar_extracts_it() {
    let dir = tree();
    let source = dir.path().join("source");
    shell(&source, "mv sparse $(printf %0200d 0); touch -d 2001-02-03T04:05:06Z .");
    let archive = archive(dir.path());
    assert!(archive.len() < 1 << 20);

    unpack(&archive, &dir.path().join("ours")).unwrap();
    assert_eq!(describe(&dir.path().join("ours")), describe(&source));

    fs::write(dir.path().join("v.tar"), archive).unwrap();
    shell(dir.path(), "tar xf v.tar; rm v/fifo source/fifo; diff -r --no-dereference v source");
}

#[test]
fn archive_cannot_reach_out_of_its_directory() {
    let link = |target: &str| Kind::Symlink(target.into());
    for members in [
        [("v/up", link("..")), ("v/up/outside", Kind::file(0))],
        [("v/up", link("../outside")), ("v/up", Kind::file(0))],
        [("v/up", link("..")), ("v/up", Kind::Dir)],
        [("v/up", link("..")), ("v/hard", Kind::HardLink("v/up/outside".into()))],
        [("v/a", Kind::Dir), ("v/hard", Kind::HardLink("v/../outside".into()))],
        [("v/a", Kind::Dir), ("outside", Kind::file(0))],
    ] {
        let mut tar = tar::Builder::new(Vec::new());
        for (path, kind) in [("v", Kind::Dir)].into_iter().chain(members) {
            let attributes = Attributes { uid: 7, ..Attributes::default() };
            let member = Member { path: path.into(), kind, attributes };
            append(&mut tar, &member, &Encoded::of(&member), io::empty()).unwrap();
        }

        let dir = tree();
        unpack(&tar.into_inner().unwrap(), &dir.path().join("ours")).unwrap_err();
        assert_eq!(shell(dir.path(), "stat -c '%u %h %s' outside; stat -c %u ."), "0 1 7\n0\n");
    }
}

#[test]
fn damaged_archive_is_read_without_a_panic() {
    let dir = tree();
    let archive = archive(dir.path());
    let positions: Vec<usize> = (0..archive.len()).filter(|at| archive[*at] != 0).collect();

    for seed in 0..2000 {
        let mut random = Random(seed);
        let mut damaged = archive.clone();
        damaged[positions[random.index(positions.len())]] = b"09\n%= \xff"[random.index(7)];

        let check = |member: Member, data: &mut dyn Read| {
            assert!(
                member.path.is_relative()
                    && member.kind.extents().is_sorted_by(|a, b| a.end <= b.start)
            );
            assert!(io::copy(data, &mut io::sink())? <= member.kind.data_size(), "seed {seed}");
            Ok(())
        };
        read_members(&damaged[..], check).ok();
    }
}
