//! The mount points in an fstab(5), to detect a disk that should be mounted and is not.

use alloc::string::String;

/// The second field of each entry, unescaped.
pub fn mount_points(table: &str) -> impl Iterator<Item = String> {
    let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    let points = entries.filter_map(|line| line.split_ascii_whitespace().nth(1));
    let unescaped = |point: &str| point.replace("\\040", " ").replace("\\011", "\t");
    points.filter(|point| point.starts_with('/')).map(unescaped)
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    #[test]
    fn comments_and_swap_are_skipped() {
        let table = " # /old ext4\n\nUUID=1\t/mnt/a\\040b  xfs defaults 0 2\n/swap none swap\nx";
        assert_eq!(super::mount_points(table).collect::<Vec<_>>(), ["/mnt/a b"]);
    }
}
