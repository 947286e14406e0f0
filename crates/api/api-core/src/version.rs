//! The versions of Kubernetes that knarr implements.

use alloc::borrow::ToOwned;
use alloc::string::{String, ToString};
use core::fmt;
use core::str::FromStr;

/// The default Kubernetes version as a literal, for use in `concat!`: the whole version (`v1.2.3`),
/// `short` (`1.2`), or the number `minor`.
#[macro_export]
macro_rules! kubernetes_version {
    (minor) => {
        36
    };
    (short) => {
        concat!("1.", $crate::kubernetes_version!(minor))
    };
    () => {
        concat!("v", $crate::kubernetes_version!(short), ".2")
    };
}

/// A minor version of Kubernetes that a cluster can serve. It displays as `1.37`.
///
/// What differs between versions is data: ask [`Features`](crate::Features), and do not compare
/// versions to choose a behaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KubernetesVersion {
    /// Kubernetes 1.36.
    V1_36,
    /// Kubernetes 1.37.
    V1_37,
}

impl KubernetesVersion {
    /// Every version, oldest first.
    pub const ALL: [Self; 2] = [Self::V1_36, Self::V1_37];
    /// The version of a cluster that has not chosen one, and of [`kubernetes_version!`].
    pub const DEFAULT: Self = Self::V1_36;
    /// The newest version.
    pub const LATEST: Self = Self::ALL[Self::ALL.len() - 1];

    /// The number after `1.`.
    pub const fn minor(self) -> u32 {
        match self {
            Self::V1_36 => 36,
            Self::V1_37 => 37,
        }
    }

    /// The upstream release that knarr follows, such as `v1.36.2`.
    pub const fn release(self) -> &'static str {
        match self {
            Self::V1_36 => "v1.36.2",
            Self::V1_37 => "v1.37.0",
        }
    }
}

impl Default for KubernetesVersion {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl fmt::Display for KubernetesVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "1.{}", self.minor())
    }
}

/// A text that is not a version in [`KubernetesVersion::ALL`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unsupported Kubernetes version {0:?}: expected {names}", names = supported())]
pub struct UnsupportedVersion(String);

fn supported() -> String {
    KubernetesVersion::ALL.map(|version| version.to_string()).join(" or ")
}

impl FromStr for KubernetesVersion {
    type Err = UnsupportedVersion;

    /// Reads `1.37`, `v1.37.0` or `v1.37.1+k3s1`. The patch version is ignored.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let minor = parse_minor(text);
        let version = Self::ALL.into_iter().find(|version| Some(version.minor()) == minor);
        version.ok_or_else(|| UnsupportedVersion(text.to_owned()))
    }
}

fn parse_minor(text: &str) -> Option<u32> {
    let numbers = text.split(['-', '+']).next()?;
    let numbers = numbers.strip_prefix('v').unwrap_or(numbers).strip_prefix("1.")?;
    let (minor, patch) = numbers.split_once('.').unwrap_or((numbers, "0"));

    patch.parse::<u32>().and(minor.parse()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read_with_or_without_a_patch_version() {
        for text in ["1.37", "v1.37", "1.37.3", "v1.37.0", "v1.37.1+k3s1", "v1.37.0-rc.1"] {
            assert_eq!(text.parse(), Ok(KubernetesVersion::V1_37), "{text}");
        }
        for text in ["", "37", "1.3", "1.370", "2.37", "1.37.", "1.37.x", "1.37.0.1", "1.+37"] {
            assert!(text.parse::<KubernetesVersion>().is_err(), "{text}");
        }

        let error = "1.35".parse::<KubernetesVersion>().unwrap_err().to_string();
        assert_eq!(error, r#"unsupported Kubernetes version "1.35": expected 1.36 or 1.37"#);
    }

    #[test]
    fn names_of_a_version_agree() {
        for (index, version) in KubernetesVersion::ALL.into_iter().enumerate() {
            assert_eq!(version as usize, index);
            assert_eq!(version.to_string().parse(), Ok(version));
            assert_eq!(version.release().parse(), Ok(version));
        }
        assert_eq!(KubernetesVersion::DEFAULT.release(), kubernetes_version!());
    }
}
