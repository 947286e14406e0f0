//! The version of Kubernetes that knarr implements.

/// The Kubernetes version as a literal, for use in `concat!`: the whole version (`v1.2.3`),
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
