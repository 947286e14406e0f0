//! Rows of data tables that only some Kubernetes versions have.

use crate::KubernetesVersion;

/// A line of a table, which may end in ` since=VERSION`, ` until=VERSION` or both, in that order.
/// Both bounds are inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionedRow {
    /// The line without its markers.
    pub text: &'static str,
    /// The first and the last version that have it.
    pub versions: (KubernetesVersion, KubernetesVersion),
}

impl VersionedRow {
    /// The lines of an embedded table that are not comments. Panics on an unsupported version.
    pub fn all(table: &'static str) -> impl Iterator<Item = Self> + Clone {
        table.lines().filter(|line| !line.starts_with('#')).map(Self::parse)
    }

    /// The texts of the rows that a version has.
    pub fn of_version(
        table: &'static str,
        version: KubernetesVersion,
    ) -> impl Iterator<Item = &'static str> + Clone {
        Self::all(table).filter(move |row| row.is_in(version)).map(|row| row.text)
    }

    /// Whether a version has the row.
    pub fn is_in(self, version: KubernetesVersion) -> bool {
        let (first, last) = self.versions;
        (first..=last).contains(&version)
    }

    fn parse(line: &'static str) -> Self {
        let (line, last) = split_marker(line, " until=");
        let (text, first) = split_marker(line, " since=");

        let first = first.unwrap_or(KubernetesVersion::ALL[0]);
        Self { text, versions: (first, last.unwrap_or(KubernetesVersion::LATEST)) }
    }
}

/// Looks only at the end of the line, because thousands of rows are read when a server starts.
fn split_marker(line: &'static str, marker: &str) -> (&'static str, Option<KubernetesVersion>) {
    let rest = line.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.');
    let Some(text) = rest.strip_suffix(marker) else { return (line, None) };

    let version = line[rest.len()..].parse().expect("tables name only supported versions");
    (text, Some(version))
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    #[test]
    fn version_has_the_rows_that_its_markers_include() {
        let table = "# Comment\n a 1.5\nold until=1.36\nnew since=1.37\nb since=1.36 until=1.37\n";
        let rows = |version| Vec::from_iter(VersionedRow::of_version(table, version));

        assert_eq!(rows(KubernetesVersion::V1_36), [" a 1.5", "old", "b"]);
        assert_eq!(rows(KubernetesVersion::V1_37), [" a 1.5", "new", "b"]);
    }
}
