//! kubectl without the rest of knarr, which builds much faster.

fn main() -> std::process::ExitCode {
    let args: Vec<_> = std::env::args_os().skip(1).collect();
    knarr_kubectl::main(&args, knarr_api_core::kubernetes_version!())
}
