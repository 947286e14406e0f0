//! Behavior of vendors' device plugins: dialing as grpc-go does, and naming devices in annotations.
//! Separate from `device_plugins`, whose tests also run on containerd.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use knarr_e2e::{PATIENCE, alone};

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
