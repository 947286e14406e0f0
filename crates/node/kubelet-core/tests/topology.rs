//! Tests NUMA alignment of CPUs, memory and devices on a machine with two NUMA nodes. Each has two
//! cores with two CPUs each, 4 GiB of memory and two devices.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use jiff::Timestamp;
use knarr_api_core::quantity::Quantity;
use knarr_json_core::{Value, json};
use knarr_kubelet_core::cpu_manager::{
    CpuInfo, CpuManager, CpuManagerConfig, CpuManagerPolicy, CpuTopology, cpu_list,
};
use knarr_kubelet_core::devices::{DeviceCheckpoint, DeviceManager, PluginDevice};
use knarr_kubelet_core::memory_manager::{
    MemoryManager, MemoryManagerConfig, MemoryManagerPolicy, reserved_memory,
};
use knarr_kubelet_core::node_resources::Reservations;
use knarr_kubelet_core::topology_manager::{
    NumaNode, TopologyManager, TopologyManagerConfig, TopologyManagerScope,
};
use knarr_typed_core::Pod;

const GIB: u64 = 1 << 30;
const GPU: &str = "test.io/gpu";

struct Machine {
    topology: TopologyManager,
    cpus: CpuManager,
    memory: MemoryManager,
    devices: DeviceManager,
}

fn nodes() -> [NumaNode; 2] {
    [0, 1].map(|id| NumaNode { id, memory: 4 * GIB, ..NumaNode::default() })
}

fn memory(reserved: &str) -> MemoryManager {
    let config = MemoryManagerConfig {
        policy: MemoryManagerPolicy::Static,
        reserved: reserved_memory(reserved).unwrap(),
    };
    MemoryManager::new(&config, &nodes(), &"1Gi".parse().unwrap()).unwrap()
}

impl Machine {
    fn new(policy: &str, scope: TopologyManagerScope) -> Self {
        let config = TopologyManagerConfig {
            policy: policy.parse().unwrap(),
            scope,
            ..TopologyManagerConfig::default()
        };

        let info = |cpu: u32| {
            let node = cpu / 4;
            (cpu, CpuInfo { numa_node: node, socket: node, core: cpu / 2 * 2, uncore_cache: node })
        };
        let kube = BTreeMap::from([("cpu".to_owned(), Quantity::from_units(1))]);
        let cpus = CpuManager::new(
            &CpuManagerConfig { policy: CpuManagerPolicy::Static, ..Default::default() },
            CpuTopology::new((0..8).map(info).collect()),
            &Reservations { kube, ..Reservations::default() },
        );

        let known = DeviceCheckpoint::default();
        let mut devices =
            DeviceManager::restore(known, [0, 1].into_iter().collect(), Timestamp::MIN);
        let device = |(id, node): (&str, i64)| {
            (id.to_owned(), PluginDevice { is_healthy: true, numa_nodes: vec![node] })
        };
        devices.update(GPU, [("a", 0), ("b", 0), ("c", 1), ("d", 1)].map(device).into());

        Self {
            topology: TopologyManager::new(&config, &nodes()).unwrap(),
            cpus: cpus.unwrap(),
            memory: memory("0:memory=512Mi;1:memory=512Mi"),
            devices,
        }
    }

    /// Admits a Pod, and returns its containers' allocations or the rejection.
    fn admit(&mut self, pod: &Pod) -> String {
        let Self { topology, cpus, memory, devices } = self;
        if let Err(refused) = topology.admit(pod, &mut [devices, cpus, memory]) {
            return format!("{}: {}", refused.reason, refused.message);
        }

        let uid = pod.metadata.uid.as_deref().unwrap();
        let mut summary = String::new();
        for container in &pod.spec.as_ref().unwrap().containers {
            let exclusive =
                cpus.of_container(uid, &container.name).map(cpu_list).unwrap_or_default();
            let nodes = memory.numa_nodes(uid, &container.name);
            let devices = devices.of_container(uid, &container.name).into_values().flatten();
            let devices: String = devices.collect();
            write!(summary, "{} cpus {exclusive} memory {nodes:?} {devices}; ", container.name)
                .unwrap();
        }
        summary.trim_end_matches([' ', ';']).to_owned()
    }
}

/// A Guaranteed Pod of containers with CPUs, GiB of memory, and devices.
fn pod(uid: &str, containers: &[(u32, u32, u32)]) -> Pod {
    let container = |(at, (cpu, memory, gpu)): (usize, &(u32, u32, u32))| -> Value {
        let amounts = json!({"cpu": cpu.to_string(), "memory": format!("{memory}Gi"),
            GPU: gpu.to_string()});
        json!({"name": format!("c{at}"), "resources": {"limits": amounts, "requests": amounts}})
    };

    let containers: Vec<Value> = containers.iter().enumerate().map(container).collect();
    let pod = json!({"metadata": {"uid": uid}, "spec": {"containers": containers},
        "status": {"qosClass": "Guaranteed"}});
    knarr_json_core::from_value(pod).unwrap()
}

const REFUSED: &str = "TopologyAffinityError: Resources cannot be allocated with Topology locality";

#[test]
fn single_numa_node_policy_aligns_cpus_memory_and_devices() {
    let mut machine = Machine::new("single-numa-node", TopologyManagerScope::Container);
    // CPU 0 is reserved, so only NUMA node 1 has four free CPUs.
    assert_eq!(machine.admit(&pod("a", &[(4, 1, 1)])), "c0 cpus 4-7 memory {1} c");
    assert_eq!(machine.admit(&pod("b", &[(2, 3, 2)])), "c0 cpus 2-3 memory {0} ab");
    // A CPU and a device are free, but on different NUMA nodes.
    assert_eq!(machine.admit(&pod("c", &[(1, 1, 1)])), REFUSED);
    assert_eq!(machine.admit(&pod("d", &[(0, 1, 1)])), "c0 cpus  memory {1} d");
    assert!(machine.devices.retain(|uid| uid != "b") && machine.cpus.retain(|uid| uid != "b"));
    assert!(machine.memory.retain(|uid| uid != "b"));
    assert_eq!(machine.admit(&pod("c", &[(1, 1, 1)])), "c0 cpus 1 memory {0} a");
}

#[test]
fn rejected_pod_leaves_no_allocations() {
    let mut machine = Machine::new("restricted", TopologyManagerScope::Container);
    let before = machine.memory.checkpoint();
    assert_eq!(machine.admit(&pod("a", &[(2, 1, 1), (4, 1, 1), (2, 1, 2)])), REFUSED);
    assert!(!machine.cpus.has("a") && !machine.devices.has("a") && !machine.memory.has("a"));
    assert_eq!(machine.memory.checkpoint(), before);
    // No NUMA node has 4 GiB free, as some is reserved.
    assert_eq!(machine.admit(&pod("a", &[(2, 4, 1)])), REFUSED);
    // A request that needs two nodes gets them.
    assert_eq!(machine.admit(&pod("a", &[(6, 6, 4)])), "c0 cpus 2-7 memory {0, 1} abcd");
}

#[test]
fn pod_scope_aligns_all_containers_on_one_numa_node() {
    let two = pod("a", &[(2, 1, 1), (2, 1, 1)]);
    let mut machine = Machine::new("single-numa-node", TopologyManagerScope::Pod);
    assert_eq!(machine.admit(&two), "c0 cpus 4-5 memory {1} c; c1 cpus 6-7 memory {1} d");
    assert_eq!(machine.admit(&pod("b", &[(2, 1, 1), (2, 1, 1)])), REFUSED);
    let mut machine = Machine::new("single-numa-node", TopologyManagerScope::Container);
    let each = "c0 cpus 2-3 memory {0} a; c1 cpus 4-5 memory {1} c";
    assert_eq!(machine.admit(&two), each, "none has to be where the other is");
}

#[test]
fn none_and_best_effort_policies_admit_unaligned_pods() {
    let mut machine = Machine::new("none", TopologyManagerScope::Container);
    assert_eq!(machine.admit(&pod("a", &[(4, 1, 1)])), "c0 cpus 4-7 memory {0} a");
    let mut machine = Machine::new("best-effort", TopologyManagerScope::Container);
    machine.admit(&pod("a", &[(4, 1, 1)]));
    machine.admit(&pod("b", &[(2, 1, 2)]));
    // The same request that is refused above.
    assert_eq!(machine.admit(&pod("c", &[(1, 1, 1)])), "c0 cpus 1 memory {0} d");
}

#[test]
fn memory_assignments_are_restored_from_the_checkpoint() {
    let mut machine = Machine::new("restricted", TopologyManagerScope::Container);
    machine.admit(&pod("a", &[(1, 3, 0)]));
    machine.admit(&pod("b", &[(1, 3, 0)]));

    let file = serde_json::to_string(&machine.memory.checkpoint()).unwrap();
    let file = serde_json::from_str(&file).unwrap();
    let mut next = memory("0:memory=512Mi;1:memory=512Mi");
    next.restore(&file).unwrap();
    assert_eq!(next.checkpoint(), machine.memory.checkpoint());

    let mut other = memory("0:memory=1Gi");
    let why = "[memorymanager] the expected machine state is different from the real one";
    assert_eq!(other.restore(&file), Err(why.into()));

    assert!(next.retain(|_| false));
    assert_eq!(next.checkpoint(), memory("0:memory=512Mi;1:memory=512Mi").checkpoint());
}

/// The totals are those of upstream's `TestStaticPolicyAllocateWithInitContainers`.
#[test]
fn init_container_memory_is_reused() {
    for (inits, apps, taken) in
        [([1, 2], [3, 4], 7), ([4, 3], [2, 1], 4), ([7, 4], [4, 3], 7), ([7, 4], [5, 2], 7)]
    {
        let container = |name: String, size: u64| {
            // This machine has no such pages, and the request is zero.
            let amounts =
                json!({"cpu": "100m", "memory": format!("{size}Gi"), "hugepages-2Mi": "0"});
            json!({"name": name, "resources": {"limits": amounts, "requests": amounts}})
        };
        let list = |kind: &str, sizes: [u64; 2]| -> Vec<Value> {
            (0..).zip(sizes).map(|(at, size)| container(format!("{kind}{at}"), size)).collect()
        };
        let spec = json!({"initContainers": list("i", inits), "containers": list("c", apps)});
        let pod = json!({"metadata": {"uid": "a"}, "spec": spec,
            "status": {"qosClass": "Guaranteed"}});

        let node = NumaNode { memory: 8 * GIB, ..NumaNode::default() };
        let config = MemoryManagerConfig {
            policy: MemoryManagerPolicy::Static,
            reserved: reserved_memory("0:memory=512Mi").unwrap(),
        };
        let kept = "512Mi".parse().unwrap();
        let mut memory = MemoryManager::new(&config, &[node], &kept).unwrap();

        let pod: Pod = knarr_json_core::from_value(pod).unwrap();
        TopologyManager::default().admit(&pod, &mut [&mut memory]).unwrap();

        let state =
            knarr_json_core::to_value(memory.checkpoint()).unwrap()["machineState"]["0"].take();
        let reserved = &state["memoryMap"]["memory"]["reserved"];
        assert_eq!((reserved, &state["numberOfAssignments"]), (&json!(taken * GIB), &json!(4)));
    }
}

#[test]
fn reserved_memory_must_match_the_node_reservations() {
    let new = |text: &str, kept: &str| {
        let policy = MemoryManagerPolicy::Static;
        let config = MemoryManagerConfig { policy, reserved: reserved_memory(text)? };
        MemoryManager::new(&config, &nodes(), &kept.parse().unwrap()).map(drop)
    };

    assert_eq!(new("0:memory=1Gi;1:memory=100Mi", "1124Mi"), Ok(()));
    for (text, kept, why) in [
        ("0:memory=1Gi", "1124Mi", "the total amount \"1Gi\" of type \"memory\" is not equal to"),
        ("2:memory=1Gi", "1Gi", "the reserved memory configuration references a NUMA node 2 that"),
        ("0:memory=1Gi,hugepages-2Mi=2Mi", "1Gi", "the total amount \"2Mi\" of type \"hugepages-"),
        ("", "0", "[memorymanager] you should specify the system reserved memory"),
        ("0:cpu=1", "1", "memory type conversion error, unknown type: \"cpu\""),
        ("memory=1Gi", "1Gi", "the reserved memory has incorrect format, expected"),
        ("0:memory=1Gi;0:memory=1Gi", "2Gi", "\"memory\" of NUMA node 0 has a duplicate value"),
    ] {
        let refused = new(text, kept).unwrap_err();
        assert!(refused.message.starts_with(why), "{text}: {refused}");
    }
}
