//! kubectl without the rest of knarr, which builds much faster.

fn main() -> std::process::ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    knarr_kubectl::main(&args, "v1.36.2")
}
