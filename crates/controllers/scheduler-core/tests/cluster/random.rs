//! Random nodes and Pods, from a seed.

use knarr_json_core::{Value, json};
use knarr_random_core::Random;

pub struct Generator(pub Random);

impl Generator {
    pub fn new(seed: u64) -> Self {
        Self(Random(seed))
    }

    pub fn node(&mut self, number: u64) -> Value {
        let mut node = json!({"kind": "Node", "metadata": {"name": format!("n{number}"), "labels": {
                "disk": self.0.pick(&["ssd", "hdd"]),
                "kubernetes.io/hostname": format!("n{number}"),
                "topology.kubernetes.io/zone": self.0.pick(&["a", "b", "c"])}},
            "spec": {},
            "status": {"allocatable": {
                "cpu": self.0.pick(&["1", "2500m", "4"]), "memory": self.0.pick(&["2Gi", "8Gi"]),
                "pods": self.0.pick(&["3", "6", "20"]),
                "example.com/gpu": self.0.pick(&["0", "2"])}}});

        if self.0.one_in(4) {
            let effect = self.0.pick(&["NoSchedule", "PreferNoSchedule", "PreferNoSchedule"]);
            node["spec"]["taints"] = json!([{"key": "k", "value": "v", "effect": effect}]);
        }
        if self.0.one_in(10) {
            node["spec"]["unschedulable"] = true.into();
        }
        node["status"]["images"] = self.images();
        node
    }

    /// A random list of node images.
    pub fn images(&mut self) -> Value {
        let size = self.0.pick(&[0, 300_000_000, 2_000_000_000_u64]);
        if size == 0 {
            return json!([]);
        }
        json!([{"names": ["i:latest"], "sizeBytes": size}, {"names": ["other"], "sizeBytes": 9}])
    }

    /// A Pod of one of a few templates, so that signatures repeat.
    pub fn pod(&mut self, number: u64) -> Value {
        let name = format!("p{number}");
        let mut template = Self::new(self.0.below(24));
        let mut requests = json!({});
        for (resource, amounts) in [
            ("cpu", ["0", "100m", "500m", "1"]),
            ("memory", ["0", "100Mi", "256Mi", "1Gi"]),
            ("example.com/gpu", ["0", "0", "0", "1"]),
        ] {
            if !template.0.one_in(4) {
                requests[resource] = template.0.pick(&amounts).into();
            }
        }

        let mut container = json!({"name": "c", "image": "i", "resources": {"requests": requests}});
        if template.0.one_in(4) {
            container["ports"] = json!([{"containerPort": 80, "hostPort": 80}]);
        }

        let mut spec = json!({"containers": [container], "priority": template.0.below(2)});
        if template.0.one_in(4) {
            spec["nodeSelector"] = json!({"disk": "ssd"});
        }
        if template.0.one_in(3) {
            let zone = json!([{"key": "topology.kubernetes.io/zone", "operator": "In",
                "values": ["a"]}]);
            spec["affinity"] = json!({"nodeAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution":
                    [{"weight": 5, "preference": {"matchExpressions": zone}}]}});
        }
        if template.0.one_in(3) {
            spec["tolerations"] = json!([{"key": "k", "operator": "Exists"}]);
        }

        let labels = json!({"app": template.0.pick(&["a", "b"])});
        if template.0.one_in(2) {
            template.constrain(&mut spec);
        }
        json!({"kind": "Pod", "metadata": {"name": name, "namespace": "x", "labels": labels},
            "spec": spec})
    }

    /// Adds a random inter-Pod constraint.
    fn constrain(&mut self, spec: &mut Value) {
        let key = self.0.pick(&["kubernetes.io/hostname", "topology.kubernetes.io/zone"]);
        let selector = json!({"matchLabels": {"app": self.0.pick(&["a", "b"])}});
        let term = json!({"topologyKey": key, "labelSelector": selector});
        let affinity = self.0.pick(&["podAffinity", "podAntiAffinity"]);

        match self.0.below(4) {
            0 => {
                spec["affinity"][affinity] =
                    json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]});
            }
            1 => {
                let preferred = json!([{"weight": 1 + self.0.below(9), "podAffinityTerm": term}]);
                spec["affinity"][affinity] =
                    json!({"preferredDuringSchedulingIgnoredDuringExecution": preferred});
            }
            _ => {
                let mut constraint = term;
                constraint["maxSkew"] = 1.into();
                constraint["whenUnsatisfiable"] =
                    self.0.pick(&["DoNotSchedule", "ScheduleAnyway"]).into();
                spec["topologySpreadConstraints"] = json!([constraint]);
            }
        }
    }
}
