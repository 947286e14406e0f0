//! A client with a limited credential that attempts unauthorized requests.

use std::io::Write;
use std::path::PathBuf;
use std::process::Stdio;

use knarr_e2e::{Machine, Outcome};

/// A user with a kubeconfig.
pub struct Attacker<'m> {
    machine: &'m Machine,
    kubeconfig: PathBuf,
}

impl<'m> Attacker<'m> {
    /// The user of this kubeconfig.
    pub fn holding(machine: &'m Machine, kubeconfig: PathBuf) -> Self {
        assert!(kubeconfig.exists(), "{}", kubeconfig.display());
        Self { machine, kubeconfig }
    }

    /// A service account of the namespace `default`, made for this, with a token of its own.
    pub fn account(machine: &'m Machine, name: &str) -> Self {
        machine.kubectl(&format!("create serviceaccount {name}"));
        let token = machine.kubectl(&format!("create token {name}"));

        let cluster_field = |field: &str| {
            let path = format!("jsonpath={{.clusters[0].cluster.{field}}}");
            machine.kubectl(&format!("config view --raw -o {path}"))
        };
        let server = cluster_field("server");
        let ca = cluster_field("certificate-authority-data");

        let config = serde_json::json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "it",
            "clusters": [{"name": "it",
                "cluster": {"server": server, "certificate-authority-data": ca}}],
            "users": [{"name": "it", "user": {"token": token.trim()}}],
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
        });
        let kubeconfig = machine.path(&format!("{name}.kubeconfig"));
        std::fs::write(&kubeconfig, config.to_string()).unwrap();
        Self { machine, kubeconfig }
    }

    /// Runs kubectl as them, with a text on its standard input.
    pub fn tries(&self, args: &str, input: &str) -> Outcome {
        let mut command = self.machine.kubectl_command(args);
        command.env("KUBECONFIG", &self.kubeconfig);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).ok();
        Outcome::from(child.wait_with_output().unwrap())
    }

    /// Asserts that a command is allowed, and returns its output.
    #[track_caller]
    pub fn may(&self, args: &str) -> String {
        self.tries(args, "").success()
    }

    /// Asserts that a command is refused with this message.
    #[track_caller]
    pub fn may_not(&self, args: &str, why: &str) {
        self.may_not_send(args, "", why);
    }

    /// The same for a command that reads a manifest.
    #[track_caller]
    pub fn may_not_send(&self, args: &str, input: &str, why: &str) {
        let refusal = self.tries(args, input).failure();
        assert!(refusal.contains(why), "kubectl {args}\nexpected: {why}\nanswered: {refusal}");
    }
}
