//! Runners for golden tests and seeded simulations. Used only as a dev-dependency.

pub mod golden;
pub mod seeds;

/// The path of a file or directory in the calling crate's `tests` directory.
#[macro_export]
macro_rules! test_path {
    ($name:expr) => {
        ::std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests").join($name)
    };
}
