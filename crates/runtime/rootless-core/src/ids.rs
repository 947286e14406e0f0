//! Builds the ID map of a user namespace from subuid(5) or subgid(5).

use alloc::format;
use alloc::string::{String, ToString as _};
use alloc::vec::Vec;

/// The most ranges that are mapped. A map must fit one page.
const MAX_RANGES: usize = 32;

/// The map in which `id` is root, and the subordinate IDs of the user `name` or `uid` in `file`
/// follow from 1. It has the format of `/proc/PID/uid_map`.
pub fn map(id: u32, file: &str, (name, uid): (&str, u32)) -> String {
    let uid = uid.to_string();
    let mut taken = Vec::from([(id, id)]);
    let mut text = format!("0 {id} 1\n");
    let mut next = 1;

    for (first, last) in file.lines().filter_map(|line| range(line, [name, &uid])) {
        // The kernel refuses overlaps, as of one range that is listed by name and by number.
        if taken.len() <= MAX_RANGES && taken.iter().all(|it| last < it.0 || it.1 < first) {
            taken.push((first, last));
            text += &format!("{next} {first} {}\n", last - first + 1);
            next += last - first + 1;
        }
    }
    text
}

/// The first and last ID of a line that belongs to one of `owners`.
fn range(line: &str, owners: [&str; 2]) -> Option<(u32, u32)> {
    let mut fields = line.trim().split(':');
    fields.next().filter(|owner| !owner.is_empty() && owners.contains(owner))?;
    let mut number = || fields.next()?.parse::<u32>().ok();
    let first = number()?;
    let count = number().filter(|count| *count > 0)?;
    Some((first, first.checked_add(count)? - 1))
}

/// Whether a map has subordinate IDs.
pub fn has_ranges(map: &str) -> bool {
    map.lines().count() > 1
}

#[cfg(test)]
mod tests {
    use knarr_random_core::Random;

    use super::*;

    #[test]
    fn ranges_of_the_user_follow_root() {
        let file = "ann:100000:65536\nbob:165536:65536\n1000:100000:65536\n1000:300000:10\n\
                    ann:999:2\nann:1:0\nann:4294967290:9\n# ann:5:5\n";
        assert_eq!(map(1000, file, ("ann", 1000)), "0 1000 1\n1 100000 65536\n65537 300000 10\n");
        assert!(!has_ranges(&map(1001, file, ("", 1001))));
    }

    #[test]
    fn mapped_ranges_never_overlap() {
        for seed in 0..200 {
            let mut random = Random(seed);
            let mut number = || random.draw() as u32 >> (seed % 32);
            let file: String = (0..50).map(|_| format!("a:{}:{}\n", number(), number())).collect();
            let parse = |line: &str| {
                let numbers: Vec<u64> = line.split(' ').map(|it| it.parse().unwrap()).collect();
                (numbers[1], numbers[1] + numbers[2])
            };
            let mut ranges: Vec<_> = map(7, &file, ("a", 7)).lines().map(parse).collect();
            ranges.sort_unstable();
            assert!(ranges.windows(2).all(|pair| pair[0].1 <= pair[1].0), "seed {seed}");
        }
    }
}
