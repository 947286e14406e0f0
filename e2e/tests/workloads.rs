//! StatefulSets, DaemonSets, Jobs and CronJobs run real Pods; disruption budgets and quotas are
//! enforced.

use knarr_e2e::{PATIENCE, alone, eventually};

use crate::metrics::positive_sample;

const SETS: &str = "\
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {clusterIP: None, selector: {app: db}, ports: [{port: 80}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  replicas: 2
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: c, image: 'busybox:1', imagePullPolicy: Never, command: [sleep, '1000']}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: agent}
spec:
  selector: {matchLabels: {app: agent}}
  template:
    metadata: {labels: {app: agent}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: c, image: 'busybox:1', imagePullPolicy: Never, command: [sleep, '1000']}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: db}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: db}}}
";

const JOBS: &str = "\
apiVersion: batch/v1
kind: Job
metadata: {name: sum}
spec:
  completionMode: Indexed
  completions: 3
  parallelism: 2
  template:
    spec:
      restartPolicy: Never
      containers:
      - name: c
        image: busybox:1
        imagePullPolicy: Never
        command: [sh, -c, 'echo index $JOB_COMPLETION_INDEX']
---
apiVersion: batch/v1
kind: Job
metadata: {name: fails}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      containers: [{name: c, image: 'busybox:1', imagePullPolicy: Never, command: ['false']}]
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: nightly}
spec:
  schedule: '0 3 * * *'
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: c, image: 'busybox:1', imagePullPolicy: Never, command: ['true']}]
";

#[test]
fn stateful_set_and_daemon_set_roll_out_and_drain_honours_the_pdb() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        machine.apply(SETS);
        machine.kubectl("rollout status statefulset/db --timeout=60s");
        machine.kubectl("rollout status daemonset/agent --timeout=60s");
        assert_eq!(machine.values("pods -l app=db", ".items[*].metadata.name"), ["db-0", "db-1"]);
        // Each Pod has its name in the cluster's DNS.
        let found = machine.kubectl("exec db-1 -- nslookup db-0.db.default.svc.cluster.local");
        assert!(found.contains(&machine.value("pod/db-0", ".status.podIP")), "{found}");

        machine.kubectl("set env statefulset/db COLOUR=red");
        machine.kubectl("rollout status statefulset/db --timeout=60s");
        assert!(machine.kubectl("exec db-0 -- env").contains("COLOUR=red"));
        machine.kubectl("rollout undo statefulset/db");
        machine.kubectl("rollout status statefulset/db --timeout=60s");
        assert!(!machine.kubectl("exec db-0 -- env").contains("COLOUR"));
        machine.kubectl("set env daemonset/agent COLOUR=red");
        machine.kubectl("rollout status daemonset/agent --timeout=60s");
        let agent = machine.value("pods -l app=agent", ".items[0].metadata.name");
        assert!(machine.kubectl(&format!("exec {agent} -- env")).contains("COLOUR=red"));
        machine.kubectl("rollout undo daemonset/agent");
        machine.kubectl("rollout status daemonset/agent --timeout=60s");

        // Only one Pod may be evicted at a time, so the drain waits for the first to be replaced,
        // which cannot happen on the cordoned node.
        machine.wait("pdb/db", "jsonpath={.status.disruptionsAllowed}=1");
        let drain = "drain node-1 --ignore-daemonsets --pod-selector=app=db --timeout=5s";
        let refused = machine.try_kubectl(drain);
        let budget = "Cannot evict pod as it would violate the pod's disruption budget.";
        assert!(refused.err.contains(budget), "{}", refused.err);
        machine.wait("pdb/db", "jsonpath={.status.disruptionsAllowed}=0");
        machine.kubectl("uncordon node-1");
        machine.kubectl("rollout status statefulset/db --timeout=60s");
    });
}

#[test]
fn jobs_complete_or_fail_and_quotas_are_enforced() {
    alone(|machine| {
        let _up = machine.up();
        machine.import("busybox");
        machine.apply(JOBS);
        machine.wait("job/sum", "condition=Complete");
        let status = machine.json("get job sum")["status"].clone();
        assert_eq!((&status["succeeded"], &status["completedIndexes"]), (&3.into(), &"0-2".into()));
        let said = machine.kubectl("logs -l batch.kubernetes.io/job-name=sum");
        for index in 0..3 {
            assert!(said.contains(&format!("index {index}")), "{said}");
        }
        machine.wait("job/fails", "condition=Failed");
        machine.kubectl("create job by-hand --from=cronjob/nightly");
        machine.wait("job/by-hand", "condition=Complete");

        // A missed run starts at once, and is late by less than the schedule's period.
        let missed = r#"{"status":{"lastScheduleTime":"2025-01-01T03:00:00Z"}}"#;
        machine.kubectl(&format!("patch cronjob nightly --subresource=status -p {missed}"));
        let metric = "cronjob_controller_job_creation_skew_duration_seconds_sum";
        let skew: f64 = positive_sample(machine, 10257, metric).parse().unwrap();
        assert!(skew < 25.0 * 3600.0, "{skew}");

        machine.kubectl("delete job sum");
        let left = "pods -l batch.kubernetes.io/job-name=sum";
        eventually(PATIENCE, "the Job's Pods are deleted", || {
            machine.values(left, ".items[*].metadata.name").is_empty()
        });

        machine.kubectl("create quota few --hard=count/configmaps=2");
        machine.wait("quota/few", "jsonpath={.status.used.count/configmaps}=1");
        machine.kubectl("create configmap one");
        let refused = machine.try_kubectl("create configmap two").failure();
        let exceeded = "exceeded quota: few, requested: count/configmaps=1, used: \
                        count/configmaps=2, limited: count/configmaps=2";
        assert!(refused.contains(exceeded), "{refused}");
        machine.kubectl("delete configmap one");
        machine.wait("quota/few", "jsonpath={.status.used.count/configmaps}=1");
        machine.kubectl("create configmap two");
    });
}

#[test]
fn pod_gc_deletes_evicted_pods_first_beyond_the_threshold() {
    alone(|machine| {
        let server = machine.start("server @data @kubeconfig --terminated-pod-gc-threshold 2");
        server.line("Ready", |line| line.starts_with("Ready"));
        machine.wait("serviceaccount/default", "create");

        for (name, status) in [
            ("pending", r#"{"phase":"Pending"}"#),
            ("older", r#"{"phase":"Succeeded"}"#),
            ("evicted", r#"{"phase":"Failed","reason":"Evicted"}"#),
            ("newer", r#"{"phase":"Failed"}"#),
        ] {
            machine.kubectl(&format!("run {name} --image none"));
            let patch = format!(r#"--subresource status -p {{"status":{status}}}"#);
            machine.kubectl(&format!("patch pod {name} {patch}"));
        }

        machine.wait("pod/evicted", "delete");
        assert_eq!(
            machine.values("pods", ".items[*].metadata.name"),
            ["newer", "older", "pending"]
        );
    });
}
