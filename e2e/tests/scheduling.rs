//! Priority and preemption with real Pods.

use knarr_e2e::alone;

use crate::metrics::positive_sample;

/// An extended resource with a capacity of one.
const SLOT: &str = r#"{"status":{"capacity":{"example.com/slot":"1"},
    "allocatable":{"example.com/slot":"1"}}}"#;

/// A Pod that requests it. A finalizer keeps the object after deletion.
fn pod(name: &str, spec: &str) -> String {
    format!(
        "---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, finalizers: [example.com/seen]}}
spec:
  {spec}
  terminationGracePeriodSeconds: 1
  containers:
  - name: c
    image: busybox:1
    imagePullPolicy: Never
    command: [sleep, '1000']
    resources: {{limits: {{example.com/slot: 1}}}}
"
    )
}

#[test]
fn higher_priority_pod_preempts_a_lower_priority_pod() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        let patch =
            format!("patch node node-1 --subresource=status -p {}", SLOT.replace("\n    ", ""));
        machine.kubectl(&patch);
        machine.kubectl("create priorityclass urgent --value=1000");
        machine.apply(&pod("victim", "priority: 0"));
        machine.wait("pod/victim", "condition=Ready");

        machine.apply(&pod("urgent", "priorityClassName: urgent"));
        machine.wait("pod/urgent", "condition=Ready");
        let condition = r#".status.conditions[?(@.type=="DisruptionTarget")].reason"#;
        assert_eq!(machine.value("pod/victim", condition), "PreemptionByScheduler");
        let events = machine.kubectl("get events --field-selector reason=Preempted");
        assert!(events.contains("pod/victim"), "{events}");

        let sample = |name| positive_sample(machine, 10259, name);
        sample("scheduler_preemption_attempts_total");
        // Each preemption selected one victim.
        let preemptions = sample("scheduler_preemption_victims_count");
        assert_eq!(sample("scheduler_preemption_victims_sum"), preemptions);

        // A Pod with `nodeName` bypasses the scheduler, so the kubelet rejects it.
        machine.apply(&pod("pushy", "nodeName: node-1"));
        machine.wait("pod/pushy", "jsonpath={.status.phase}=Failed");
        assert_eq!(machine.value("pod/pushy", ".status.reason"), "OutOfexample.com/slot");
        for name in ["victim", "urgent", "pushy"] {
            machine.kubectl(&format!(
                "patch pod {name} --type=merge -p {{\"metadata\":{{\"finalizers\":null}}}}"
            ));
        }
    });
}
