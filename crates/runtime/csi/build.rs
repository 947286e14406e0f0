//! Generates messages, clients and servers from `proto/`. Does not need `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let files = [
        "csi.proto",
        "deviceplugin.proto",
        "dra.proto",
        "dra_health.proto",
        "dra_health_v1.proto",
        "dra_v1beta1.proto",
        "pluginregistration.proto",
        "podresources.proto",
    ];

    let files = protox::compile(files, ["proto"])?;
    tonic_prost_build::configure()
        .btree_map(".")
        .skip_debug(SECRET)
        .message_attribute(".csi.v1", AS_JSON)
        .compile_fds(files)?;
    Ok(())
}

/// CSI messages travel as JSON when a driver is called through its node. Unknown fields are
/// refused, as they would be lost.
const AS_JSON: &str = "#[derive(serde::Serialize, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]";

/// Messages with secrets get no `Debug`, to keep them out of logs.
const SECRET: [&str; 9] = [
    "csi.v1.CreateVolumeRequest",
    "csi.v1.DeleteVolumeRequest",
    "csi.v1.ControllerPublishVolumeRequest",
    "csi.v1.ControllerUnpublishVolumeRequest",
    "csi.v1.ControllerExpandVolumeRequest",
    "csi.v1.ControllerModifyVolumeRequest",
    "csi.v1.NodeStageVolumeRequest",
    "csi.v1.NodePublishVolumeRequest",
    "csi.v1.NodeExpandVolumeRequest",
];
