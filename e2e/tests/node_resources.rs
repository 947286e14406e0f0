//! Node allocatable and the resource managers. Needs two CPUs.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use knarr_csi::pod_resources_wire::pod_resources_lister_client::PodResourcesListerClient;
use knarr_csi::pod_resources_wire::{AllocatableResourcesRequest, ListPodResourcesRequest};
use knarr_e2e::{Machine, Running, UP, alone};
use rustix::process::Signal;
use tonic::transport::Endpoint;

/// A Pod that keeps printing its allowed CPUs.
fn pod(name: &str, limits: &str) -> String {
    format!(
        "---
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: busybox:1
    imagePullPolicy: Never
    command: [sh, -c, 'while sleep 0.2; do grep Cpus_allowed_list /proc/self/status; done']
    resources: {{limits: {{{limits}}}}}
"
    )
}

fn up(machine: &Machine) -> Running {
    // The reserved memory equals the default of --eviction-hard.
    let flags = "--cpu-manager-policy static --reserved-cpus 0 --topology-manager-policy \
                 single-numa-node --memory-manager-policy Static --reserved-memory 0:memory=100Mi";
    let up = machine.start(&format!("{UP} {flags}"));
    up.line("Ready", |line| line.starts_with("Ready"));
    up
}

/// Parses the CPU list after a line's last tab, such as `0-1`.
fn cpus(line: &str) -> BTreeSet<u32> {
    let list = line.trim().rsplit('\t').next().unwrap();
    let range = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        first.parse::<u32>().unwrap()..=last.parse().unwrap()
    };
    list.split(',').flat_map(range).collect()
}

/// A container's current allowed CPUs.
fn allowed(machine: &Machine, pod: &str) -> BTreeSet<u32> {
    cpus(&machine.kubectl(&format!("exec {pod} -- grep Cpus_allowed_list /proc/self/status")))
}

/// From the PodResources API: exclusive CPUs, allocatable CPUs, assigned memory in bytes, and the
/// number of NUMA nodes with allocatable memory.
fn pod_resources(machine: &Machine) -> (Vec<i64>, Vec<i64>, Vec<u64>, usize) {
    let socket = machine.path("root/var/lib/kubelet/pod-resources/kubelet.sock");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display())).unwrap();
        let mut client = PodResourcesListerClient::new(endpoint.connect().await.unwrap());
        let pods = client.list(ListPodResourcesRequest {}).await.unwrap().into_inner();
        let containers = pods.pod_resources.into_iter().flat_map(|pod| pod.containers);
        let containers: Vec<_> = containers.collect();

        let allocatable =
            client.get_allocatable_resources(AllocatableResourcesRequest {}).await.unwrap();
        let allocatable = allocatable.into_inner();
        let memory = containers.iter().flat_map(|it| &it.memory).map(|it| it.size).collect();
        let nodes = allocatable.memory.iter().filter(|it| it.memory_type == "memory").count();
        (
            containers.into_iter().flat_map(|it| it.cpu_ids).collect(),
            allocatable.cpu_ids,
            memory,
            nodes,
        )
    })
}

#[test]
fn guaranteed_container_gets_an_exclusive_cpu() {
    alone(|machine| {
        let mut node = up(machine);
        machine.import("busybox");
        machine.apply(&pod("other", ""));
        machine.wait("pod/other", "condition=Ready");
        let all_cpus = allowed(machine, "other");
        assert!(all_cpus.contains(&0) && all_cpus.len() > 1, "{all_cpus:?}");

        machine.apply(&pod("own", "cpu: 1, memory: 64Mi"));
        machine.wait("pod/own", "condition=Ready");
        let exclusive = allowed(machine, "own");
        assert!(exclusive.len() == 1 && !exclusive.contains(&0), "{exclusive:?} of {all_cpus:?}");
        let others = machine.follow("logs other --follow");
        others.line("that it makes room", |line| cpus(line) == &all_cpus - &exclusive);

        let id = exclusive.iter().map(|cpu| i64::from(*cpu)).collect::<Vec<_>>();
        let allocatable: Vec<i64> = all_cpus.iter().skip(1).map(|cpu| i64::from(*cpu)).collect();
        assert_eq!(pod_resources(machine), (id, allocatable, vec![64 << 20], 1));
        let status = machine.kubectl("exec own -- grep Mems_allowed_list /proc/self/status");
        assert!(status.ends_with("\t0\n"), "{status}");

        // Exclusive CPUs cannot be resized in place.
        let half = r#"{"limits":{"cpu":"500m"},"requests":{"cpu":"500m"}}"#;
        let containers = format!(r#"[{{"name":"main","resources":{half}}}]"#);
        let patch = format!(r#"{{"spec":{{"containers":{containers}}}}}"#);
        machine.kubectl(&format!("patch pod own --subresource=resize --patch={patch}"));
        let reason = r#"jsonpath={.status.conditions[?(@.type=="PodResizePending")].reason}"#;
        machine.wait("pod/own", &format!("{reason}=Infeasible"));

        // The agent refuses to start with a policy that differs from the checkpoint.
        assert!(node.end(Signal::TERM).success());
        let mut refused = machine.start(&format!("{UP} --forget all"));
        refused.until_output("differs from state checkpoint policy", 1);
        assert!(refused.end(Signal::TERM).success());

        let _node = up(machine);
        assert_eq!(allowed(machine, "own"), exclusive);
        machine.kubectl("delete pod own --timeout=60s");
        let others = machine.follow("logs other --follow --tail=1");
        others.line("that it may run everywhere", |line| cpus(line) == all_cpus);
    });
}

/// A cgroup made as an administrator would, removed on drop.
struct Group {
    folders: Vec<PathBuf>,
}

impl Group {
    fn make(name: &str) -> Self {
        // One v2 hierarchy, or one per v1 controller; a controller may have a symlinked second
        // name.
        let root = Path::new("/sys/fs/cgroup");
        let below = fs::read_dir(root).unwrap().map(|entry| entry.unwrap().path());
        let mut points: BTreeSet<PathBuf> = match root.join("cgroup.procs").exists() {
            true => BTreeSet::from([root.to_owned()]),
            false => below.map(|point| point.canonicalize().unwrap()).collect(),
        };
        points.retain(|point| point.join("cgroup.procs").exists());
        let folders: Vec<PathBuf> = points.iter().map(|point| point.join(name)).collect();
        folders.iter().for_each(|folder| fs::create_dir(folder).unwrap());
        Self { folders }
    }

    /// Reads a cgroup file by its v2 or v1 name.
    fn limit(&self, names: [&str; 2]) -> String {
        let files = self.folders.iter().flat_map(|folder| names.map(|name| folder.join(name)));
        let text = files.into_iter().find_map(|file| fs::read_to_string(file).ok()).unwrap();
        text.trim().to_owned()
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        self.folders.iter().for_each(|folder| fs::remove_dir(folder).unwrap());
    }
}

#[test]
fn system_reserved_cgroup_limits_are_enforced() {
    alone(|machine| {
        let flags = "--enforce-node-allocatable pods,system-reserved --system-reserved \
                     cpu=500m,memory=64Mi --system-reserved-cgroup /knarr-e2e-system";
        let refused = machine.knarr(&format!("{UP} {flags}")).failure();
        assert!(refused.contains("limits of cgroup /knarr-e2e-system"), "{refused}");
        let group = Group::make("knarr-e2e-system");
        let up = machine.start(&format!("{UP} {flags}"));
        up.line("Ready", |line| line.starts_with("Ready"));
        assert_eq!(group.limit(["memory.max", "memory.limit_in_bytes"]), (64 << 20).to_string());
        // 500m are 512 shares, or a weight of 20.
        assert!(["512", "20"].contains(&&*group.limit(["cpu.weight", "cpu.shares"])));
    });
}

/// The node's capacity minus its allocatable memory, in bytes.
pub(crate) fn withheld_memory(machine: &Machine) -> u64 {
    let [capacity, allocatable] = ["capacity", "allocatable"].map(|field| {
        let amount = machine.value("node/node-1", &format!(".status.{field}.memory"));
        let (number, unit) = amount.split_at(amount.len() - 2);
        number.parse::<u64>().unwrap() << (10 * (1 + "KMG".find(&unit[..1]).unwrap()))
    });
    capacity - allocatable
}

#[test]
fn new_node_reserves_memory_and_limits_the_processes_of_a_pod() {
    alone(|machine| {
        let _up = machine.up();
        // The eviction threshold is 100 MiB.
        assert!(withheld_memory(machine) >= (100 + 64) << 20);

        machine.import("busybox");
        machine.apply(&pod("p", ""));
        machine.wait("pod/p", "condition=Ready");
        let uid = machine.value("pod/p", ".metadata.uid");
        let mut find = std::process::Command::new("find");
        find.args([
            "/sys/fs/cgroup",
            "-ignore_readdir_race",
            "-path",
            &format!("*pod{uid}/pids.max"),
        ]);
        let file = knarr_e2e::Outcome::of(&mut find).out;
        assert_eq!(fs::read_to_string(file.trim()).unwrap(), "4096\n");
    });
}
