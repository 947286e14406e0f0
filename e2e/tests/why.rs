//! `knarr why` names the cause, and its suggested remedy works.

use std::process::Command;

use knarr_e2e::{Machine, Outcome, alone};

use crate::manifests::busybox;

/// Does what an answer proposes last, as somebody at a shell would.
fn take_the_advice(machine: &Machine, answer: &str) {
    let advice = answer.lines().filter_map(|line| line.trim().strip_prefix("try: ")).next_back();
    let kubectl = machine.kubectl_command("");
    let mut shell = Command::new("sh");
    shell.args(["-ec", &advice.unwrap().replace("kubectl", "\"$0\"")]).arg(kubectl.get_program());
    shell.envs(kubectl.get_envs().filter_map(|(name, value)| Some((name, value?))));
    Outcome::of(&mut shell).success();
}

#[test]
fn what_is_in_the_way_is_named_and_the_advice_helps() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        let why = |what: &str| {
            machine.knarr(&format!("why {what} --kubeconfig @admin.kubeconfig")).success()
        };
        let spec = "spec:\n  nodeSelector: {disk: nvme}";
        machine.apply(&busybox("app", "sleep 1000").replace("spec:", spec));
        let answer = why("pod/app");
        let wanted = "pod/app is not scheduled\n  node/node-1: labels do not match disk=nvme\n";
        assert!(answer.starts_with(wanted), "{answer}");
        take_the_advice(machine, &answer);
        machine.wait("pod/app", "condition=Ready");
        assert_eq!(why("pod app"), "pod/app has no known problems\n");

        let refusal = machine.try_kubectl("get pods --as=jane").failure();
        let mut line = machine.command("why denied --kubeconfig @admin.kubeconfig");
        let answer = Outcome::of(line.arg(refusal)).success();
        assert!(answer.starts_with("no RBAC rule allows jane to list pods in namespace default\n"));
        take_the_advice(machine, &answer);
        machine.kubectl("get pods --as=jane");

        let nobody = machine.knarr("why pod/nobody --kubeconfig @admin.kubeconfig").failure();
        assert!(nobody.contains("pod/nobody does not exist"), "{nobody}");
        machine.kubectl("delete pod app --now");
    });
}
