//! The `knarr` binary. The code is in the library, so that a second link compiles only this file.

use knarr::Linkage;

fn main() -> std::process::ExitCode {
    knarr::run(if cfg!(target_feature = "crt-static") { Linkage::Static } else { Linkage::Dynamic })
}
