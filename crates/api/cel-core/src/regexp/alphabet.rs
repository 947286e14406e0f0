//! Alphabet reduction, which makes large Unicode classes cheap to compile.
//!
//! Our library expands a class to a UTF-8 automaton once for each repetition, which takes tens of
//! megabytes for `\pL{256}`. But a pattern can tell only a few groups of characters apart. So each
//! group gets one substitute, which replaces its characters in the text, and a large class keeps
//! only its substitutes. ASCII characters stay, and a substitute has the same length in UTF-8, so
//! assertions and the offsets of matches do not change.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, Hir, HirKind, Repetition};

/// Classes with at most this many ranges are cheap as they are.
const SMALL_CLASS: usize = 16;
/// The most distinct classes of a pattern that is reduced. The work grows with their square.
const MAX_CLASSES: usize = 256;

/// Inclusive ranges of characters.
type Ranges = Vec<(char, char)>;

#[derive(Clone, Debug)]
pub(super) struct Alphabet {
    /// The first character of each run of equivalent ones above ASCII, and their substitute.
    runs: Vec<(char, char)>,
}

impl Alphabet {
    /// `None` if the pattern is better compiled as it is.
    pub(super) fn of(pattern: &Hir) -> Option<Self> {
        let mut classes = BTreeSet::new();
        let mut literals = BTreeSet::new();
        collect(pattern, &mut classes, &mut literals);
        if classes.len() > MAX_CLASSES || classes.iter().all(|class| class.len() <= SMALL_CLASS) {
            return None;
        }
        classes.extend(literals.into_iter().map(|literal| Vec::from([(literal, literal)])));

        // A run starts where a range starts or ends, and where the UTF-8 length changes.
        let mut starts = BTreeSet::from(['\u{80}', '\u{800}', '\u{10000}']);
        for (first, last) in classes.iter().flatten() {
            starts.insert(*first);
            let after_last = (*last..=char::MAX).nth(1);
            starts.extend(after_last);
        }
        let starts: Vec<char> = starts.into_iter().filter(|start| !start.is_ascii()).collect();

        // Each class splits the groups into the runs inside and outside of it.
        let groups = group_runs(&starts, &classes);

        // The first character of a group stands for all its runs.
        let mut substitutes = BTreeMap::new();
        let runs = starts.into_iter().zip(groups);
        let runs = runs.map(|(start, group)| (start, *substitutes.entry(group).or_insert(start)));
        Some(Self { runs: runs.collect() })
    }

    pub(super) fn substitute(&self, character: char) -> char {
        let runs_before = self.runs.partition_point(|(start, _)| *start <= character);
        runs_before.checked_sub(1).map_or(character, |at| self.runs[at].1)
    }

    /// The equivalent pattern for texts of substitutes.
    pub(super) fn reduce(&self, pattern: Hir) -> Hir {
        let substitutes = self.runs.iter().filter(|(start, substitute)| start == substitute);
        let ranges = substitutes.copied().chain([('\0', '\x7f')]);
        let ranges = ranges.map(|(first, last)| ClassUnicodeRange::new(first, last));
        intersect(pattern, &ClassUnicode::new(ranges))
    }
}

/// The number of the class that last split a group, and a serial number within that split.
type GroupId = (usize, usize);

/// The group of each run. Runs share a group if they have the same UTF-8 length and classes.
fn group_runs(starts: &[char], classes: &BTreeSet<Ranges>) -> Vec<GroupId> {
    let mut groups: Vec<GroupId> = starts.iter().map(|start| (0, start.len_utf8())).collect();

    for (class_number, class) in (1..).zip(classes) {
        // The runs inside the class move to new groups, one for each old group.
        let mut new_groups = BTreeMap::new();
        for (first, last) in class {
            let from = starts.partition_point(|start| start < first);
            let to = starts.partition_point(|start| start <= last);
            for group in &mut groups[from..to] {
                let unused_id: GroupId = (class_number, new_groups.len());
                *group = *new_groups.entry(*group).or_insert(unused_id);
            }
        }
    }
    groups
}

/// Collects a pattern's classes and literal characters that are not ASCII.
fn collect(pattern: &Hir, classes: &mut BTreeSet<Ranges>, literals: &mut BTreeSet<char>) {
    match pattern.kind() {
        HirKind::Class(Class::Unicode(class)) if !class.is_ascii() => {
            classes.insert(class.iter().map(|range| (range.start(), range.end())).collect());
        }
        HirKind::Literal(literal) => {
            let characters = literal.0.utf8_chunks().flat_map(|chunk| chunk.valid().chars());
            literals.extend(characters.filter(|character| !character.is_ascii()));
        }
        kind => kind.subs().iter().for_each(|part| collect(part, classes, literals)),
    }
}

/// Restricts a pattern's large classes to an alphabet.
fn intersect(pattern: Hir, alphabet: &ClassUnicode) -> Hir {
    let intersect_each =
        |parts: Vec<Hir>| parts.into_iter().map(|part| intersect(part, alphabet)).collect();

    match pattern.into_kind() {
        HirKind::Class(Class::Unicode(mut class)) if class.ranges().len() > SMALL_CLASS => {
            class.intersect(alphabet);
            Hir::class(Class::Unicode(class))
        }
        HirKind::Class(class) => Hir::class(class),
        HirKind::Empty => Hir::empty(),
        HirKind::Literal(literal) => Hir::literal(literal.0),
        HirKind::Look(look) => Hir::look(look),
        HirKind::Capture(capture) => intersect(*capture.sub, alphabet),
        HirKind::Repetition(repetition) => {
            let sub = Box::new(intersect(*repetition.sub, alphabet));
            Hir::repetition(Repetition { sub, ..repetition })
        }
        HirKind::Concat(parts) => Hir::concat(intersect_each(parts)),
        HirKind::Alternation(parts) => Hir::alternation(intersect_each(parts)),
    }
}
