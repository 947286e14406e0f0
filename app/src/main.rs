//! The `knarr` binary. The code is in the library, so that a second link compiles only this file.

use knarr::Linkage;
use knarr_process::version::COMMIT;

fn main() -> std::process::ExitCode {
    if let Some(commit) = option_env!("KNARR_COMMIT") {
        COMMIT.get_or_init(|| commit);
    }
    knarr::run(if cfg!(target_feature = "crt-static") { Linkage::Static } else { Linkage::Dynamic })
}
