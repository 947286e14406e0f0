//! Generates messages, clients and servers from `proto/`. Does not need `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let files = protox::compile(["runtime.proto"], ["proto"])?;
    // Messages with secrets get no `Debug`, to keep them out of logs.
    let secret = ["runtime.v1.AuthConfig", "runtime.v1.PullImageRequest"];
    tonic_prost_build::configure().btree_map(".").skip_debug(secret).compile_fds(files)?;
    Ok(())
}
