//! Random nodes and Pods, from a seed.

use serde_json::{Value, json};

/// SplitMix64.
pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut word = self.0;
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (word ^ (word >> 31)) % end
    }

    pub fn one_in(&mut self, times: u64) -> bool {
        self.below(times) == 0
    }

    pub fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len() as u64) as usize]
    }

    pub fn node(&mut self, number: u64) -> Value {
        let mut node = json!({"kind": "Node", "metadata": {"name": format!("n{number}"), "labels": {
                "disk": self.pick(&["ssd", "hdd"]),
                "kubernetes.io/hostname": format!("n{number}"),
                "topology.kubernetes.io/zone": self.pick(&["a", "b", "c"])}},
            "spec": {},
            "status": {"allocatable": {
                "cpu": self.pick(&["1", "2500m", "4"]), "memory": self.pick(&["2Gi", "8Gi"]),
                "pods": self.pick(&["3", "6", "20"]), "example.com/gpu": self.pick(&["0", "2"])}}});
        if self.one_in(4) {
            let effect = self.pick(&["NoSchedule", "PreferNoSchedule", "PreferNoSchedule"]);
            node["spec"]["taints"] = json!([{"key": "k", "value": "v", "effect": effect}]);
        }
        if self.one_in(10) {
            node["spec"]["unschedulable"] = true.into();
        }
        node["status"]["images"] = self.images();
        node
    }

    /// The images that a node has.
    pub fn images(&mut self) -> Value {
        let size = self.pick(&[0, 300_000_000, 2_000_000_000_u64]);
        if size == 0 {
            return json!([]);
        }
        json!([{"names": ["i:latest"], "sizeBytes": size}, {"names": ["other"], "sizeBytes": 9}])
    }

    /// A Pod of one of a few templates, so that signatures repeat.
    pub fn pod(&mut self, number: u64) -> Value {
        let name = format!("p{number}");
        let mut template = Self(self.below(24));
        let mut requests = json!({});
        for (resource, amounts) in [
            ("cpu", ["0", "100m", "500m", "1"]),
            ("memory", ["0", "100Mi", "256Mi", "1Gi"]),
            ("example.com/gpu", ["0", "0", "0", "1"]),
        ] {
            if !template.one_in(4) {
                requests[resource] = template.pick(&amounts).into();
            }
        }
        let mut container = json!({"name": "c", "image": "i", "resources": {"requests": requests}});
        if template.one_in(4) {
            container["ports"] = json!([{"containerPort": 80, "hostPort": 80}]);
        }
        let mut spec = json!({"containers": [container], "priority": template.below(2)});
        if template.one_in(4) {
            spec["nodeSelector"] = json!({"disk": "ssd"});
        }
        if template.one_in(3) {
            let zone = json!([{"key": "topology.kubernetes.io/zone", "operator": "In",
                "values": ["a"]}]);
            spec["affinity"] = json!({"nodeAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution":
                    [{"weight": 5, "preference": {"matchExpressions": zone}}]}});
        }
        if template.one_in(3) {
            spec["tolerations"] = json!([{"key": "k", "operator": "Exists"}]);
        }
        let labels = json!({"app": template.pick(&["a", "b"])});
        if template.one_in(2) {
            template.constrain(&mut spec);
        }
        json!({"kind": "Pod", "metadata": {"name": name, "namespace": "x", "labels": labels},
            "spec": spec})
    }

    /// Adds a random inter-Pod constraint.
    fn constrain(&mut self, spec: &mut Value) {
        let key = self.pick(&["kubernetes.io/hostname", "topology.kubernetes.io/zone"]);
        let selector = json!({"matchLabels": {"app": self.pick(&["a", "b"])}});
        let term = json!({"topologyKey": key, "labelSelector": selector});
        let affinity = self.pick(&["podAffinity", "podAntiAffinity"]);
        match self.below(4) {
            0 => {
                spec["affinity"][affinity] =
                    json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]});
            }
            1 => {
                let preferred = json!([{"weight": 1 + self.below(9), "podAffinityTerm": term}]);
                spec["affinity"][affinity] =
                    json!({"preferredDuringSchedulingIgnoredDuringExecution": preferred});
            }
            _ => {
                let mut constraint = term;
                constraint["maxSkew"] = 1.into();
                constraint["whenUnsatisfiable"] =
                    self.pick(&["DoNotSchedule", "ScheduleAnyway"]).into();
                spec["topologySpreadConstraints"] = json!([constraint]);
            }
        }
    }
}
