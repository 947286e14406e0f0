//! Per-version settings of a CustomResourceDefinition, other than the schema.

use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Ordering;

/// One version of a custom kind. Empty for built-in kinds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DefinitionVersion {
    /// `apiVersion` of the version in which objects are stored.
    pub storage_version: String,
    /// The revision of the last schema change. Objects written later conform to the schema.
    pub since: u64,
    /// Columns of tables, beside the name.
    pub columns: Vec<PrinterColumn>,
    /// The paths of the `scale` subresource, if it is enabled.
    pub scale: Option<ScalePaths>,
    /// The warning returned to clients of a deprecated version.
    pub deprecation_warning: Option<String>,
    /// The CRD is being deleted, so no new objects can be created.
    pub is_terminating: bool,
    /// Whether versions are converted by a conversion webhook.
    pub has_webhook: bool,
}

/// An entry of `additionalPrinterColumns`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrinterColumn {
    /// Its heading.
    pub name: String,
    /// `string`, `integer`, `number`, `boolean` or `date`.
    pub column_type: String,
    /// OpenAPI's format, or empty.
    pub format: String,
    /// A human-readable description.
    pub description: String,
    /// Columns above 0 are shown in wide tables only.
    pub priority: i64,
    /// JSONPath of the value.
    pub json_path: String,
}

/// `subresources.scale`: field paths, split into segments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScalePaths {
    /// The path of the Scale's `spec.replicas`.
    pub spec_replicas: Vec<String>,
    /// The path of the Scale's `status.replicas`.
    pub status_replicas: Vec<String>,
    /// The path of the Scale's `status.selector`; empty if unset.
    pub label_selector: Vec<String>,
}

/// Orders versions as discovery does: `v2`, `v1`, `v2beta1`, `v1alpha1`, then other names.
pub fn compare_versions(one: &str, other: &str) -> Ordering {
    match (stability(one), stability(other)) {
        (Some(one), Some(other)) => other.cmp(&one),
        (Some(_), None) => Ordering::Less,
        (None, Some(_)) => Ordering::Greater,
        (None, None) => one.cmp(other),
    }
}

/// A version's stability level (2 is GA), and its numbers.
fn stability(version: &str) -> Option<(u8, u32, u32)> {
    let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let number = |text: &str| text.parse().ok().filter(|_| digits(text));
    let rest = version.strip_prefix('v')?;
    for (word, stability) in [("alpha", 0), ("beta", 1)] {
        if let Some((major, minor)) = rest.split_once(word) {
            return Some((stability, number(major)?, number(minor)?));
        }
    }
    Some((2, number(rest)?, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crd_versions_sort_by_kubernetes_version_priority() {
        let ordered = [
            "v10",
            "v2",
            "v1",
            "v11beta2",
            "v10beta3",
            "v3beta1",
            "v12alpha1",
            "v11alpha2",
            "foo1",
            "foo10",
        ];

        let mut versions = ordered;
        versions.reverse();
        versions.sort_by(|one, other| compare_versions(one, other));
        assert_eq!(versions, ordered);
    }
}
