//! Behavior of vendors' device plugins: dialing as grpc-go does, and naming devices in annotations.
//! Separate from `device_plugins`, whose tests also run on containerd.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use knarr_e2e::{PATIENCE, alone, eventually};

use crate::device_plugins::{offered, plugin, pod};

/// Whether a call with the socket's path as `:authority`, as grpc-go sends it, is answered.
fn answers_grpc_go(socket: &Path) -> bool {
    const HEADERS: u8 = 1;
    let authority = socket.to_str().unwrap().replace('/', "%2F");
    let authority = &authority.as_bytes()[..authority.len().min(126)];
    let block = [&[0x83, 0x86, 0x84, 0x41, authority.len() as u8], authority].concat();
    let frames = [0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, block.len() as u8, HEADERS, 5, 0, 0, 0, 1];

    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream
        .write_all(&[&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frames, &block].concat())
        .unwrap();

    loop {
        let mut header = [0; 9];
        stream.read_exact(&mut header).unwrap();
        if header[8] == 1 {
            return header[3] == HEADERS;
        }
        stream.read_exact(&mut vec![0; u16::from_be_bytes([header[1], header[2]]).into()]).unwrap();
    }
}

#[test]
fn grpc_go_clients_and_cdi_annotations_are_supported() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        let spec = r#"{"cdiVersion": "0.6.0", "kind": "test.io/thing",
            "devices": [{"name": "cdi", "containerEdits": {"env": ["BY_CDI=yes"]}}]}"#;
        fs::create_dir_all(machine.path("root/etc/cdi")).unwrap();
        fs::write(machine.path("root/etc/cdi/thing.json"), spec).unwrap();
        let _things = plugin(machine, "thing", &["cdi", "nvidia"]);
        offered(machine, 2, 2);
        machine.apply(&(pod("a", 1) + &pod("b", 1)));
        let environments = ["a", "b"].map(|name| {
            machine.wait(&format!("pod/{name}"), "condition=Ready");
            machine.kubectl(&format!("exec {name} -- env"))
        });
        for environment in environments {
            assert_eq!(environment.contains("BY_CDI=yes"), environment.contains("THINGS=cdi"));
        }
        let events = machine.follow("events --watch");
        events.line("the warning", |line| line.contains("UnsupportedDeviceListStrategy"));

        let kubelet =
            ["device-plugins", "pod-resources"].map(|dir| format!("kubelet/{dir}/kubelet.sock"));
        for socket in [&kubelet[0], &kubelet[1], "knarr/cri.sock"] {
            assert!(answers_grpc_go(&machine.path("root/var/lib").join(socket)), "{socket}");
        }
    });
}

/// Two GPUs, as `nvidia-ctk cdi generate` describes them. The test plugin offers the first.
const GPUS: &str = "
cdiVersion: 0.5.0
kind: nvidia.com/gpu
containerEdits:
  env: [NVIDIA_VISIBLE_DEVICES=void]
  hooks: [{hookName: createRuntime, path: /bin/true, args: [hook, apply-cuda-memory-limits]}]
devices:
- {name: nvidia, containerEdits: {deviceNodes: [{path: /dev/nvidia0, hostPath: /dev/zero}]}}
- name: all
  containerEdits:
    deviceNodes:
    - {path: /dev/nvidia0, hostPath: /dev/zero}
    - {path: /dev/nvidia1, hostPath: /dev/zero}
";

/// A Pod of a RuntimeClass that asks for all GPUs by the variable.
fn gpu_pod(name: &str, class: &str, count: u32) -> String {
    let env = "    env: [{name: NVIDIA_VISIBLE_DEVICES, value: all}]\n    resources:";
    pod(name, count).replace("    resources:", env) + &format!("  runtimeClassName: {class}\n")
}

#[test]
fn nvidia_handler_injects_only_allocated_gpus() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        let _gpus = plugin(machine, "thing", &["nvidia"]);
        offered(machine, 1, 1);
        for name in ["nvidia", "absent"] {
            let class = "apiVersion: node.k8s.io/v1, kind: RuntimeClass";
            machine.apply(&format!("{{{class}, metadata: {{name: {name}}}, handler: {name}}}"));
        }
        let events = machine.follow("events --watch");
        machine.apply(&gpu_pod("allocated", "nvidia", 1));
        events.line("the remedy", |line| line.contains("nvidia-ctk cdi generate"));

        fs::create_dir_all(machine.path("root/etc/cdi")).unwrap();
        fs::write(machine.path("root/etc/cdi/nvidia.yaml"), GPUS).unwrap();
        let plugins = machine.path("root/var/lib/kubelet/device-plugins");
        let mount = "    volumeMounts: [{name: v, mountPath: /plugins}]\n    resources:";
        let volume =
            format!("  volumes: [{{name: v, hostPath: {{path: {}}}}}]\n", plugins.display());
        machine.apply(&(gpu_pod("plugin", "nvidia", 0).replace("    resources:", mount) + &volume));
        machine.apply(&gpu_pod("tenant", "nvidia", 0));
        for (name, expected) in [("allocated", 1), ("plugin", 2), ("tenant", 0)] {
            machine.wait(&format!("pod/{name}"), "condition=Ready");
            let devices = machine.kubectl(&format!("exec {name} -- ls /dev"));
            assert_eq!(devices.matches("nvidia").count(), expected, "{name}: {devices}");
        }
        events.line("the warning", |line| line.contains("GPUNotAllocated"));

        // The attempts with an unknown handler are 1, 2 and 4 seconds apart.
        let began = Instant::now();
        machine.apply(&gpu_pod("absent", "absent", 0));
        eventually(PATIENCE, "the fourth attempt", || {
            let events = machine.json("get events --field-selector reason=FailedCreatePodSandBox");
            events["items"][0]["count"].as_u64() >= Some(4)
        });
        assert!(began.elapsed() >= Duration::from_secs(7));
    });
}
