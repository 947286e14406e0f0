//! A standalone shim binary, for this crate's tests and benchmark.

use std::process::ExitCode;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    knarr_sandbox::shim_main(&args)
}
