//! Runs the Pod tests again on nodes that use containerd.
//!
//! `.config/nextest.toml` excludes those where containerd behaves differently.
#![allow(clippy::duplicate_mod, reason = "the same tests, on another runtime")]

#[path = "changes.rs"]
mod changes;
#[path = "csi.rs"]
mod csi;
#[path = "device_plugins.rs"]
mod device_plugins;
#[path = "dra.rs"]
mod dra;
#[path = "eviction.rs"]
mod eviction;
#[path = "life.rs"]
mod life;
#[path = "node_resources.rs"]
mod node_resources;
#[path = "node_server.rs"]
mod node_server;
#[path = "static_pods.rs"]
mod static_pods;
#[path = "storage.rs"]
mod storage;
#[path = "streams.rs"]
mod streams;
#[path = "volumes.rs"]
mod volumes;
#[path = "workloads.rs"]
mod workloads;

use knarr_e2e::alone;

const OWN_USERS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: NAME}
spec:
  hostUsers: false
  terminationGracePeriodSeconds: 0
  volumes: [{name: data, emptyDir: {}}]
  containers:
  - name: main
    image: busybox:1
    imagePullPolicy: Never
    command: [sh, -c, 'touch /data/x; stat -c %u /data/x; cat /proc/self/uid_map; exec sleep 1000']
    volumeMounts: [{name: data, mountPath: /data}]
";

#[test]
fn userns_ranges_are_unique() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");

        let ids = ["a", "b"].map(|name| {
            machine.apply(&OWN_USERS.replace("NAME", name));
            machine.wait(&format!("pod/{name}"), "condition=Ready");
            let log = machine.logs(name, 2);
            let words: Vec<u32> =
                log.split_whitespace().map(|word| word.parse().unwrap()).collect();
            // The file belongs to root in the Pod, whose user IDs map to other IDs on the host.
            let [0, 0, first, 65536] = words[..] else { panic!("{log}") };
            first
        });
        assert!(ids[0] != 0 && ids[1] != 0 && ids[0] != ids[1], "{ids:?}");
    });
}

#[test]
fn pod_facts_name_those_that_need_the_embedded_runtime() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        crate::pod_facts::external_runtime_gives_some_facts(machine);
    });
}
