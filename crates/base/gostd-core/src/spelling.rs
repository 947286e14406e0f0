//! Suggestions for misspelled names, by the edit distance that cobra uses for commands.

use alloc::string::String;
use alloc::vec::Vec;

/// The Levenshtein distance, in bytes.
pub fn distance(a: &str, b: &str) -> usize {
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.bytes().enumerate() {
        let mut diagonal = core::mem::replace(&mut row[0], i + 1);
        for (j, y) in b.bytes().enumerate() {
            let cost = (diagonal + usize::from(x != y)).min(row[j] + 1).min(row[j + 1] + 1);
            diagonal = core::mem::replace(&mut row[j + 1], cost);
        }
    }
    row[b.len()]
}

/// The most similar known name, if at most a third of `name` differs, or one letter. Case, `-` and
/// `_` do not count.
pub fn nearest<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let letters = |name: &str| -> String { name.replace(['-', '_'], "").to_lowercase() };
    let name = letters(name);
    let distances = known.into_iter().map(|known| (distance(&name, &letters(known)), known));
    distances.min().filter(|(distance, _)| *distance <= (name.len() / 3).max(1)).map(|it| it.1)
}
