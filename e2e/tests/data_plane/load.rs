//! Steady traffic through the data plane, with real clients.

use std::process::Command;
use std::time::Duration;

use knarr_e2e::{Machine, Running, eventually};

pub(crate) const GATEWAY_AND_DNS: &str = "http keep-alive grpc websocket dns dns-tcp";

const ROUTES: &str = "
apiVersion: v1
kind: Service
metadata: {name: echo}
spec:
  ports:
  - {name: grpc, port: 9001, appProtocol: kubernetes.io/h2c}
  - {name: ws, port: 9002}
  - {name: silent, port: 9003}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: echo, labels: {kubernetes.io/service-name: echo}}
addressType: IPv4
ports: [{name: grpc, port: 9001}, {name: ws, port: 9002}, {name: silent, port: 9003}]
endpoints: [{addresses: [ADDRESS]}]
";

/// Starts `backend.py` with `python`, which runs at `address`, and creates its Ingress.
pub(crate) fn backend(machine: &Machine, mut python: Command, address: &str) -> Running {
    let backend = Running::start("backend", python.args(["-c", include_str!("backend.py")]));
    backend.line("listening", |line| line == "listening");

    machine.apply(&ROUTES.replace("ADDRESS", address));
    machine.kubectl(
        "create ingress echo --rule grpc.example/*=echo:9001 --rule ws.example/*=echo:9002 \
         --rule silent.example/*=echo:9003",
    );
    backend
}

/// A running `load.py`.
pub(crate) struct Load {
    process: Running,
    patience: Duration,
    /// The length of the output that has been checked.
    checked: usize,
}

impl Load {
    /// Returns once all probes succeed.
    pub(crate) fn start(gateway: &str, probes: &str, patience: Duration) -> Self {
        let mut python = Command::new("/usr/bin/python3");
        python.args(["-c", include_str!("load.py"), gateway]).args(probes.split(' '));

        let mut load = Self { process: Running::start("load", &mut python), patience, checked: 0 };
        load.until_recovered("at first");
        load
    }

    fn rounds(&self) -> usize {
        self.process.output().matches("round\n").count()
    }

    /// The failures since the last recovery.
    pub(crate) fn failures(&self) -> Vec<String> {
        let output = self.process.output();
        let lines = output[self.checked..].lines();
        lines.filter(|line| line.starts_with("failed")).map(str::to_owned).collect()
    }

    /// Waits until every probe succeeds again, and forgets the failures until then.
    #[track_caller]
    pub(crate) fn until_recovered(&mut self, when: &str) {
        let wanted = self.rounds() + 2;
        eventually(self.patience, &format!("traffic flows {when}"), || self.rounds() >= wanted);
        self.checked = self.process.output().len();
    }

    /// Waits until every probe has run again, and asserts that none has failed.
    #[track_caller]
    pub(crate) fn assert_no_failure(&self, when: &str) {
        let wanted = self.rounds() + 2;
        eventually(self.patience, &format!("traffic flows {when}"), || {
            self.rounds() >= wanted || !self.failures().is_empty()
        });
        assert_eq!(self.failures(), [""; 0], "{when}");
    }
}
