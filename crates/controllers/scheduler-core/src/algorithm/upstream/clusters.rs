//! Generates random clusters and pending Pods that exercise all plugins.

use alloc::string::String;
use alloc::vec::Vec;

use knarr_json_core::{Value, json};

use super::random::Generator;

const HOSTNAME: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
const APPS: [&str; 3] = ["a", "b", "c"];

/// A cluster's objects, and Pods that are each scheduled independently.
pub(super) struct Cluster {
    pub(super) objects: Vec<Value>,
    pub(super) pods: Vec<Value>,
}

impl Cluster {
    pub(super) fn random(seed: u64) -> Self {
        let mut random = Generator::new(seed);
        let nodes = 1 + random.0.below(10);
        let mut objects: Vec<Value> = (0..nodes).map(|number| random.full_node(number)).collect();
        objects.extend(random.storage(nodes));
        objects.extend(random.selecting());
        let pods = random.0.below(4 * nodes);
        for number in 0..pods {
            let mut pod = random.full_pod(format!("old{number}"));
            random.place(&mut pod, nodes);
            objects.push(pod);
        }
        Self { objects, pods: (0..8).map(|at| random.full_pod(format!("new{at}"))).collect() }
    }
}

impl Generator {
    fn full_node(&mut self, number: u64) -> Value {
        let name = format!("n{number}");
        let mut node = json!({"apiVersion": "v1", "kind": "Node",
            "metadata": {"name": name, "labels": {"disk": self.0.pick(&["ssd", "hdd"]),
                "size": self.0.pick(&["1", "5", "20"]), HOSTNAME: name}},
            "spec": {},
            "status": {"allocatable": {
                "cpu": self.0.pick(&["1", "2500m", "4", "16"]),
                "memory": self.0.pick(&["2Gi", "8Gi", "7900M"]),
                "ephemeral-storage": self.0.pick(&["10Gi", "100Gi"]),
                "pods": self.0.pick(&["4", "10", "110", "110"]),
                "example.com/gpu": self.0.pick(&["0", "2"])}}});
        if !self.0.one_in(8) {
            node["metadata"]["labels"][ZONE] = self.0.pick(&["a", "b", "c"]).into();
        }

        let taints = (0..self.0.below(6).saturating_sub(3)).map(|_| {
            json!({"key": self.0.pick(&["k1", "k2"]), "value": self.0.pick(&["", "v"]),
                "effect": self.0.pick(&["NoSchedule", "PreferNoSchedule", "NoExecute"])})
        });
        let mut taints: Vec<Value> = taints.collect();
        if self.0.one_in(12) {
            node["spec"]["unschedulable"] = true.into();
            taints.push(json!({"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}));
        }
        if !taints.is_empty() {
            node["spec"]["taints"] = taints.into();
        }

        let images =
            [("i:latest", 300_000_000_u64), ("big:1", 2_000_000_000), ("r.io/s:2", 40 << 20)];
        let images = images.into_iter().filter(|_| self.0.one_in(2));
        let images = images.map(|(name, size)| json!({"names": [name], "sizeBytes": size}));
        node["status"]["images"] = images.collect();
        node
    }

    /// StorageClasses, volumes and claims. Claims 0 to 2 are bound, the last for one Pod only. The
    /// volume of claim 8 is missing, and claim 9 does not exist.
    fn storage(&mut self, nodes: u64) -> Vec<Value> {
        let class = |name: &str, provisioner: &str, mode: &str| {
            json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
                "metadata": {"name": name}, "provisioner": provisioner, "volumeBindingMode": mode})
        };
        let mut objects = Vec::from([
            class("late", "csi.example.com", "WaitForFirstConsumer"),
            class("near", "csi.example.com", "WaitForFirstConsumer"),
            class("local", "kubernetes.io/no-provisioner", "WaitForFirstConsumer"),
            class("now", "csi.example.com", "Immediate"),
        ]);
        objects[1]["allowedTopologies"] = json!([{"matchLabelExpressions":
            [{"key": ZONE, "values": ["a", "b"]}]}]);

        objects.extend((0..6).map(|number| self.volume(number, nodes)));
        let classes = ["now", "now", "now", "late", "near", "local", "local", "now", "now"];
        objects.extend((0..).zip(classes).map(|(number, class)| self.claim(number, class)));

        objects.extend((0..nodes).map(|number| {
            let count = self.0.pick(&[1, 2, 9]);
            json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSINode",
                "metadata": {"name": format!("n{number}")},
                "spec": {"drivers": [{"name": "csi.example.com", "nodeID": "n",
                    "allocatable": {"count": count}}]}})
        }));
        objects
    }

    fn volume(&mut self, number: u64, nodes: u64) -> Value {
        let name = format!("v{number}");
        let mut volume = json!({"apiVersion": "v1", "kind": "PersistentVolume",
                "metadata": {"name": name, "uid": format!("uid-{name}"), "labels": {}},
                "spec": {"capacity": {"storage": self.0.pick(&["1Gi", "5Gi"])},
                    "accessModes": ["ReadWriteOnce", "ReadWriteOncePod"],
                    "volumeMode": "Filesystem",
                    "persistentVolumeReclaimPolicy": "Retain", "storageClassName": "local"},
                "status": {"phase": "Available"}});

        let spec = &mut volume["spec"];
        if number < 3 {
            let name = format!("c{number}");
            spec["claimRef"] = json!({"kind": "PersistentVolumeClaim", "namespace": "x",
                    "name": name, "uid": format!("uid-{name}")});
            spec["storageClassName"] = "now".into();
        }
        if self.0.one_in(2) {
            spec["csi"] = json!({"driver": "csi.example.com", "volumeHandle": name});
        } else {
            spec["local"] = json!({"path": "/v"});
        }

        if number > 3 || self.0.one_in(3) {
            let node = format!("n{}", self.0.below(nodes));
            let expression = json!({"key": HOSTNAME, "operator": "In", "values": [node]});
            spec["nodeAffinity"] = json!({"required": {"nodeSelectorTerms":
                    [{"matchExpressions": [expression]}]}});
        }
        if number < 3 && self.0.one_in(3) {
            volume["status"]["phase"] = "Bound".into();
            volume["metadata"]["labels"][ZONE] = self.0.pick(&["a", "b", "a__b"]).into();
        }
        volume
    }

    fn claim(&mut self, number: u64, class: &str) -> Value {
        let name = format!("c{number}");
        let mode = if number == 2 { "ReadWriteOncePod" } else { "ReadWriteOnce" };
        let mut claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
                "metadata": {"name": name, "namespace": "x", "uid": format!("uid-{name}")},
                "spec": {"accessModes": [mode], "storageClassName": class,
                    "volumeMode": "Filesystem",
                    "resources": {"requests": {"storage": self.0.pick(&["1Gi", "2Gi"])}}},
                "status": {"phase": "Pending"}});

        if number < 3 || number == 8 {
            claim["metadata"]["annotations"] = json!({"pv.kubernetes.io/bind-completed": "yes"});
            claim["spec"]["volumeName"] = format!("v{number}").into();
            claim["status"]["phase"] = "Bound".into();
        }
        claim
    }

    /// The objects that affect Pod selection: Namespaces, Services and PodDisruptionBudgets.
    fn selecting(&mut self) -> Vec<Value> {
        let mut objects = Vec::new();
        for name in ["x", "y"] {
            objects.push(json!({"apiVersion": "v1", "kind": "Namespace",
                "metadata": {"name": name, "labels": {"team": name}}}));
        }

        for app in APPS.into_iter().filter(|_| self.0.one_in(2)) {
            objects.push(json!({"apiVersion": "v1", "kind": "Service",
                "metadata": {"name": app, "namespace": "x"}, "spec": {"selector": {"app": app}}}));
        }

        for app in APPS {
            if !self.0.one_in(3) {
                continue;
            }
            objects.push(json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
                "metadata": {"name": app, "namespace": "x"},
                "spec": {"selector": {"matchLabels": {"app": app}}},
                "status": {"disruptionsAllowed": self.0.below(2), "currentHealthy": 1,
                    "desiredHealthy": 1, "expectedPods": 1}}));
        }
        objects
    }

    /// Binds or nominates a Pod to a node.
    fn place(&mut self, pod: &mut Value, nodes: u64) {
        let node = format!("n{}", self.0.below(nodes));
        // Upstream ignores the anti-affinity of nominated Pods, so do not generate those.
        if self.0.one_in(12) && pod["spec"]["affinity"]["podAntiAffinity"].is_null() {
            pod["status"] = json!({"phase": "Pending", "nominatedNodeName": node});
            return;
        }
        pod["spec"]["nodeName"] = node.into();
        let started = format!("2026-01-01T00:00:{:02}Z", self.0.below(60));
        pod["status"] = json!({"phase": "Running", "startTime": started});
        if self.0.one_in(15) {
            pod["metadata"]["deletionTimestamp"] = "2026-01-01T00:01:00Z".into();
        }
    }

    fn full_pod(&mut self, name: String) -> Value {
        let namespace = if self.0.one_in(5) { "y" } else { "x" };
        let image = self.0.pick(&["i", "big:1", "r.io/s:2", "no"]);
        let mut container = json!({"name": "c", "image": image,
            "resources": {"requests": self.requests()}});
        if self.0.one_in(6) {
            let port = self.0.pick(&[80, 81]);
            container["ports"] = json!([{"containerPort": port, "hostPort": port,
                "hostIP": self.0.pick(&["", "10.0.0.1", "10.0.0.2"]),
                "protocol": self.0.pick(&["TCP", "TCP", "UDP"])}]);
        }

        let mut spec = json!({"containers": [container], "schedulerName": "default-scheduler",
            "priority": self.0.pick(&[0, 0, 5, 10])});
        if self.0.one_in(6) {
            let mut first = json!({"name": "i", "image": "i",
                "resources": {"requests": self.requests()}});
            if self.0.one_in(2) {
                first["restartPolicy"] = "Always".into();
            }
            spec["initContainers"] = json!([first]);
        }

        if self.0.one_in(12) {
            spec["overhead"] = json!({"cpu": "50m", "memory": "30Mi"});
        }
        if self.0.one_in(10) {
            spec["resources"] = json!({"requests": {"cpu": "1200m"}});
        }
        if self.0.one_in(10) {
            spec["preemptionPolicy"] = "Never".into();
        }
        if self.0.one_in(3) {
            spec["tolerations"] = (0..1 + self.0.below(2)).map(|_| self.toleration()).collect();
        }

        if self.0.one_in(6) && namespace == "x" {
            let claims =
                [self.0.below(10), self.0.below(20)].into_iter().filter(|claim| *claim < 10);
            let volumes = claims.map(|claim| {
                json!({"name": format!("v{claim}"),
                    "persistentVolumeClaim": {"claimName": format!("c{claim}")}})
            });
            spec["volumes"] = volumes.collect();
        }

        self.choose_nodes(&mut spec);
        self.choose_neighbours(&mut spec);
        if self.0.one_in(4) {
            let constraints = (0..1 + self.0.below(2)).map(|_| self.spread_constraint());
            let mut constraints: Vec<Value> = constraints.collect();
            constraints
                .dedup_by_key(|one| (one["topologyKey"].clone(), one["whenUnsatisfiable"].clone()));
            spec["topologySpreadConstraints"] = constraints.into();
        }

        let labels = json!({"app": self.0.pick(&APPS), "tier": self.0.pick(&["1", "2"])});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name,
            "namespace": namespace, "uid": format!("uid-{name}"), "labels": labels}, "spec": spec})
    }

    fn requests(&mut self) -> Value {
        let mut requests = json!({});
        for (resource, amounts) in [
            ("cpu", ["0", "100m", "500m", "1", "2"]),
            ("memory", ["0", "100Mi", "256M", "1Gi", "3Gi"]),
            ("ephemeral-storage", ["0", "0", "1Gi", "1Gi", "20Gi"]),
            ("example.com/gpu", ["0", "0", "0", "1", "1"]),
        ] {
            if !self.0.one_in(3) {
                requests[resource] = self.0.pick(&amounts).into();
            }
        }
        requests
    }

    fn toleration(&mut self) -> Value {
        let mut toleration = json!({"key": self.0.pick(&["k1", "k2"]),
            "operator": self.0.pick(&["Exists", "Equal"])});
        if toleration["operator"] == "Equal" {
            toleration["value"] = self.0.pick(&["", "v"]).into();
        } else if self.0.one_in(5) {
            toleration["key"] = "".into();
        }
        let effect = self.0.pick(&["", "NoSchedule", "PreferNoSchedule", "NoExecute"]);
        if !effect.is_empty() {
            toleration["effect"] = effect.into();
        }
        toleration
    }

    fn node_term(&mut self) -> Value {
        match self.0.below(7) {
            0 => json!({"matchFields":
                [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]}),
            1 => {
                json!({"matchExpressions": [{"key": "size", "operator": self.0.pick(&["Gt", "Lt"]),
                "values": ["4"]}]})
            }
            2 => json!({"matchExpressions": [{"key": ZONE,
                "operator": self.0.pick(&["Exists", "DoesNotExist"])}]}),
            3 => json!({"matchExpressions": [{"key": ZONE, "operator": "NotIn", "values": ["a"]},
                {"key": "disk", "operator": "In", "values": ["ssd"]}]}),
            _ => json!({"matchExpressions": [{"key": ZONE, "operator": "In",
                "values": [self.0.pick(&["a", "b"]), "c"]}]}),
        }
    }

    fn choose_nodes(&mut self, spec: &mut Value) {
        if self.0.one_in(8) {
            spec["nodeSelector"] = json!({"disk": "ssd"});
        }
        if self.0.one_in(6) {
            let terms: Value = (0..1 + self.0.below(2)).map(|_| self.node_term()).collect();
            spec["affinity"]["nodeAffinity"][REQUIRED] = json!({"nodeSelectorTerms": terms});
        }
        if self.0.one_in(4) {
            let terms = (0..1 + self.0.below(2))
                .map(|_| json!({"weight": 1 + self.0.below(50), "preference": self.node_term()}));
            spec["affinity"]["nodeAffinity"][PREFERRED] = terms.collect();
        }
    }

    fn selector(&mut self) -> Value {
        match self.0.below(6) {
            0 => {
                json!({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["a"]}]})
            }
            1 => json!({"matchLabels": {"tier": "1"}}),
            2 => json!({}),
            _ => json!({"matchLabels": {"app": self.0.pick(&APPS)}}),
        }
    }

    fn pod_term(&mut self) -> Value {
        let mut term = json!({"topologyKey": self.0.pick(&[HOSTNAME, ZONE]),
            "labelSelector": self.selector()});
        match self.0.below(6) {
            0 => term["namespaces"] = json!(["y"]),
            1 => term["namespaceSelector"] = json!({"matchLabels": {"team": "y"}}),
            2 => term["namespaceSelector"] = json!({}),
            _ => {}
        }
        term
    }

    fn choose_neighbours(&mut self, spec: &mut Value) {
        for (kind, times) in [("podAffinity", 10), ("podAntiAffinity", 8)] {
            if self.0.one_in(times) {
                spec["affinity"][kind][REQUIRED] =
                    (0..1 + self.0.below(2)).map(|_| self.pod_term()).collect();
            }
            if self.0.one_in(times) {
                let terms = (0..1 + self.0.below(2)).map(
                    |_| json!({"weight": 1 + self.0.below(99), "podAffinityTerm": self.pod_term()}),
                );
                spec["affinity"][kind][PREFERRED] = terms.collect();
            }
        }
    }

    fn spread_constraint(&mut self) -> Value {
        let mut constraint = json!({"maxSkew": 1 + self.0.below(2),
            "topologyKey": self.0.pick(&[HOSTNAME, ZONE]),
            "whenUnsatisfiable": self.0.pick(&["DoNotSchedule", "ScheduleAnyway"]),
            "labelSelector": self.selector()});

        if constraint["whenUnsatisfiable"] == "DoNotSchedule" && self.0.one_in(3) {
            constraint["minDomains"] = (1 + self.0.below(4)).into();
        }
        for policy in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            if self.0.one_in(3) {
                constraint[policy] = self.0.pick(&["Honor", "Ignore"]).into();
            }
        }
        constraint
    }
}
