//! A released client of Kubernetes 1.37, which `scripts/fetch-python-client` provides.

use std::process::Command;

use knarr_e2e::{Outcome, UP, alone, cached};

#[test]
fn python_client_37_creates_and_lists_the_new_kinds() {
    alone(|machine| {
        let packages = cached("").parent().unwrap().join("python-client");
        assert!(packages.join("stamp").exists(), "run scripts/fetch-python-client first");

        let up = machine.start(&format!("{UP} --emulated-version 1.37"));
        up.line("Ready", |line| line.starts_with("Ready"));

        let mut python = Command::new("python3");
        python.env("PYTHONPATH", packages).env("KUBECONFIG", machine.kubeconfig());
        python.env_remove("HTTPS_PROXY").env_remove("https_proxy");
        python.args(["-c", include_str!("client.py")]).arg(machine.path("data/pki/ca.crt"));
        Outcome::of(&mut python).success();
    });
}
