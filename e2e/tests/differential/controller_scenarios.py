"""What users do to the controllers and the scheduler. The state is compared at each `step`."""

import time

from control_plane import MERGE_PATCH, path, timestamp

LABELS = {"app": "a"}
SELECTOR = {"matchLabels": LABELS}
DAEMON_SET = "DaemonSet"
DEPLOYMENT = "Deployment"
HPA = "HorizontalPodAutoscaler"
PDB = "PodDisruptionBudget"
PV = "PersistentVolume"
PVC = "PersistentVolumeClaim"
REPLICA_SET = "ReplicaSet"
STATEFUL_SET = "StatefulSet"
SCENARIOS = []


def scenario(function, adds_nodes=False):
    function.adds_nodes = adds_nodes
    SCENARIOS.append(function)


def scenario_with_nodes(function):
    scenario(function, adds_nodes=True)


def template(image="v1", container=None, **spec):
    containers = [{"name": "c", "image": image, **(container or {})}]
    spec = {"nodeName": "shared.n", "automountServiceAccountToken": False, **spec}
    return {"metadata": {"labels": LABELS}, "spec": {"containers": containers, **spec}}


def workload(replicas, pods=None, **spec):
    return {"replicas": replicas, "selector": SELECTOR, "template": pods or template(), **spec}


def job(**spec):
    return {"template": template(restartPolicy="Never"), **spec}


def daemon_set(run, **spec):
    pods = template(nodeName="", nodeSelector={"in": run.namespace})
    return {"selector": SELECTOR, "template": pods, **spec}


def claim(size="1Gi", **spec):
    return {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}, **spec}


def volume(run, size, **spec):
    return {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": size},
        "storageClassName": run.full_name("c"),
        "csi": {"driver": "example.com", "volumeHandle": size},
        **spec,
    }


def condition(kind, status):
    now = timestamp()
    return {"type": kind, "status": status, "lastHeartbeatTime": now, "lastTransitionTime": now}


def rolling(**parameters):
    return {"type": "RollingUpdate", "rollingUpdate": parameters}


def cpu(request):
    return {"resources": {"requests": {"cpu": request}}}


def ports(*pairs):
    return {"ports": [{"name": name, "containerPort": port} for name, port in pairs]}


def claim_volume(name):
    return [{"name": "v", "persistentVolumeClaim": {"claimName": name}}]


def owner(item, **fields):
    reference = {key: item["metadata"][key] for key in ("name", "uid")}
    return {"apiVersion": item["apiVersion"], "kind": item["kind"], **reference, **fields}


@scenario
def deployment_proportional(run):
    run.create(DEPLOYMENT, workload(10, strategy=rolling(maxSurge=3, maxUnavailable=2)))
    run.step("up")
    run.set_image(DEPLOYMENT, "bad")
    run.step("stuck")
    for n in (15, 4, 0):
        run.set_spec(DEPLOYMENT, replicas=n)
        run.step(f"to {n}")


@scenario
def deployment_shrink_stuck(run):
    run.create(DEPLOYMENT, workload(12, strategy=rolling(maxSurge=1, maxUnavailable=0)))
    run.step("up")
    run.set_image(DEPLOYMENT, "bad")
    run.step("stuck")
    run.set_spec(DEPLOYMENT, replicas=4)
    run.step("to 4")


@scenario
def deployment_pause(run):
    run.create(DEPLOYMENT, workload(2, paused=True))
    run.step("created paused")
    run.set_spec(DEPLOYMENT, paused=False)
    run.step("resumed")
    run.set_spec(DEPLOYMENT, paused=True)
    run.set_image(DEPLOYMENT, "v2")
    run.step("paused")
    run.set_spec(DEPLOYMENT, replicas=3)
    run.step("scaled")
    run.set_spec(DEPLOYMENT, paused=False)
    run.step("rolled")


@scenario
def deployment_rollback(run):
    run.create(
        DEPLOYMENT,
        workload(1),
        metadata={"annotations": {"kubernetes.io/change-cause": "one", "x": "y"}},
    )
    run.step("up")
    for i, image in enumerate(["v2", "v1", "v2"]):
        run.set_image(DEPLOYMENT, image)
        run.step(f"{i} {image}")
    run.patch(DEPLOYMENT, metadata={"annotations": {"x": None, "z": "1"}})
    run.set_spec(DEPLOYMENT, minReadySeconds=1)
    run.step("annotated")


@scenario
def deployment_deadline(run):
    run.create(DEPLOYMENT, workload(2, template("bad"), progressDeadlineSeconds=3))
    run.step("exceeded", 5)
    run.set_spec(DEPLOYMENT, replicas=3)
    run.step("scaled", 5)
    run.set_image(DEPLOYMENT, "v2")
    run.step("fixed")


@scenario
def deployment_history(run):
    run.create(DEPLOYMENT, workload(1, revisionHistoryLimit=1))
    run.step("up")
    for image in ("v2", "bad", "v4"):
        run.set_image(DEPLOYMENT, image)
        run.step(image)
    run.set_spec(DEPLOYMENT, revisionHistoryLimit=0)
    run.step("no history")


@scenario
def deployment_recreate(run):
    run.create(DEPLOYMENT, workload(2, strategy={"type": "Recreate"}))
    run.step("up")
    run.block_deletions()
    run.set_image(DEPLOYMENT, "v2")
    run.step("terminating")
    run.finish_deletions()
    run.step("done")


@scenario
def deployment_adopt(run):
    run.create(REPLICA_SET, workload(2), "old", {"labels": LABELS})
    run.step("bare")
    run.create(DEPLOYMENT, workload(3))
    run.step("adopted")
    run.delete(DEPLOYMENT, policy="Orphan")
    run.step("orphaned")
    run.create(DEPLOYMENT, workload(1, template("v2")))
    run.step("again")


@scenario
def deployment_collision(run):
    run.create(DEPLOYMENT, workload(1))
    run.step("up")
    run.patch(
        REPLICA_SET,
        "a-" + run.cluster.hashes[run.namespace][0],
        spec={"template": {"spec": {"hostname": "edited"}}},
    )
    run.step("collided")


@scenario
def deployment_quota(run):
    run.create("ResourceQuota", {"hard": {"pods": "2"}})
    run.step("quota")
    run.create(DEPLOYMENT, workload(3))
    run.step("short")
    run.set_spec(DEPLOYMENT, replicas=2)
    run.step("fits")


@scenario
def replica_set_order(run):
    for i in range(5):
        cost = {"controller.kubernetes.io/pod-deletion-cost": "-5" if i == 3 else "0"}
        run.create_pod(f"p{i}", {"annotations": cost})
    run.create_pod("unbound", nodeName="", schedulerName="none")
    run.step("pods")
    states = (True, 0, 99000), (False, 0, 9000), (True, 3, 99000), (True, 0, 99000), (True, 0, 300)
    for pod, (is_ready, restarts, age) in zip(run.running_pods(), states, strict=True):
        run.cluster.set_status(pod, "Running", is_ready, restarts=restarts, age=age)
    run.step("aged")
    run.create(REPLICA_SET, workload(6))
    run.step("adopted")
    for n in (4, 3, 2, 1):
        run.set_spec(REPLICA_SET, replicas=n)
        run.step(f"to {n}")


@scenario
def replica_set_release(run):
    run.create(REPLICA_SET, workload(2))
    run.step("up")
    run.patch("Pod", run.running_pods()[0]["metadata"]["name"], metadata={"labels": {"app": "b"}})
    run.step("released")
    run.create(
        "ReplicationController",
        {
            "selector": {"app": "b"},
            "replicas": 2,
            "template": {**template(), "metadata": {"labels": {"app": "b"}}},
        },
        "b",
    )
    run.step("rc")


@scenario
def stateful_set_partition(run):
    run.create(STATEFUL_SET, workload(3, serviceName="h", updateStrategy=rolling(partition=2)))
    run.step("up")
    run.set_image(STATEFUL_SET, "v2")
    run.step("canary")
    run.delete("Pod", "a-0")
    run.step("old again")
    run.set_spec(STATEFUL_SET, updateStrategy=rolling(partition=0))
    run.step("all")
    run.set_image(STATEFUL_SET, "v1")
    run.step("back")


@scenario
def stateful_set_stuck(run):
    run.create(STATEFUL_SET, workload(2))
    run.step("up")
    run.set_image(STATEFUL_SET, "bad")
    run.step("stuck")
    run.set_image(STATEFUL_SET, "v1")
    run.step("reverted")
    run.set_spec(STATEFUL_SET, replicas=1)
    run.step("down")


@scenario
def stateful_set_ordinals(run):
    run.create(
        STATEFUL_SET,
        workload(
            2,
            ordinals={"start": 5},
            podManagementPolicy="Parallel",
            updateStrategy={"type": "OnDelete"},
        ),
    )
    run.step("up")
    run.set_spec(STATEFUL_SET, ordinals={"start": 6})
    run.step("moved")
    run.set_image(STATEFUL_SET, "v2")
    run.step("waits")
    run.delete("Pod", "a-6")
    run.delete("Pod", "a-7")
    run.step("updated")
    run.finish_pods(1)
    run.step("failed")


@scenario
def stateful_set_claims(run):
    run.create(
        STATEFUL_SET,
        workload(
            2,
            volumeClaimTemplates=[
                {
                    "metadata": {"name": "d", "labels": {"x": "y"}},
                    "spec": claim(storageClassName=""),
                }
            ],
            persistentVolumeClaimRetentionPolicy={"whenScaled": "Delete", "whenDeleted": "Delete"},
        ),
    )
    run.step("up")
    run.block_deletions()
    run.set_spec(STATEFUL_SET, replicas=1)
    run.step("scaling")
    run.finish_deletions()
    run.step("scaled")
    run.set_spec(STATEFUL_SET, persistentVolumeClaimRetentionPolicy={"whenDeleted": "Retain"})
    run.step("retain")
    run.delete(STATEFUL_SET)
    run.step("gone")


@scenario
def stateful_set_min_ready(run):
    run.create(STATEFUL_SET, workload(2, minReadySeconds=3000))
    run.step("one")
    run.cluster.set_status(run.running_pods()[0], "Running", True, age=4000)
    run.step("two")
    run.delete(STATEFUL_SET, policy="Orphan")
    run.step("orphaned")
    run.create(STATEFUL_SET, workload(2))
    run.step("adopted")


@scenario
def job_backoff(run):
    run.create("Job", job(backoffLimit=1, parallelism=2, completions=3))
    run.step("up")
    run.finish_pods(1)
    run.step("one")
    run.block_deletions()
    run.finish_pods(1)
    run.step("target")
    run.finish_deletions()
    run.step("failed")


@scenario
def job_restarts(run):
    run.create("Job", {"backoffLimit": 2, "template": template(restartPolicy="OnFailure")})
    run.step("up")
    run.cluster.set_status(run.running_pods()[0], "Running", restarts=2)
    run.step("failed")


@scenario
def job_failure_policy(run):
    run.create(
        "Job",
        job(
            podFailurePolicy={
                "rules": [
                    {"action": a, "onExitCodes": {"operator": "In", "values": [v]}}
                    for a, v in [("Ignore", 1), ("Count", 2), ("FailJob", 3)]
                ]
            }
        ),
    )
    run.step("up")
    for code in (1, 2, 3):
        run.finish_pods(code)
        run.step(f"exit {code}")


@scenario
def job_indexed(run):
    run.create(
        "Job",
        job(
            completionMode="Indexed",
            completions=4,
            parallelism=3,
            backoffLimitPerIndex=1,
            maxFailedIndexes=2,
        ),
    )
    run.step("up")
    run.finish_pods(0, "a-0")
    run.finish_pods(1, "a-1")
    run.step("retry")
    run.finish_pods(1, "a-1")
    run.step("index failed")
    run.finish_pods(0, count=9)
    run.step("end")


@scenario
def job_elastic(run):
    run.create(
        "Job",
        job(
            completionMode="Indexed",
            completions=4,
            parallelism=4,
            successPolicy={"rules": [{"succeededIndexes": "0"}]},
        ),
    )
    run.step("up")
    run.finish_pods(0, "a-3")
    run.step("one")
    run.set_spec("Job", completions=2, parallelism=2)
    run.step("shrunk")
    run.finish_pods(0, "a-0")
    run.step("success")


@scenario
def job_suspend(run):
    run.create("Job", job(suspend=True, parallelism=2))
    run.step("created suspended")
    for i, on in enumerate((False, True, False)):
        run.set_spec("Job", suspend=on)
        run.step(f"{i} {on}")
    run.finish_pods(0)
    run.step("queue empty")
    run.finish_pods(1)
    run.step("done")


@scenario
def job_deadline_ttl(run):
    run.create("Job", job(activeDeadlineSeconds=8))
    run.create("Job", job(completions=0), "zero")
    run.step("exceeded", 10)
    run.set_spec("Job", ttlSecondsAfterFinished=1)
    run.step("expired")


@scenario
def job_replacement(run):
    run.create("Job", job(podReplacementPolicy="Failed"))
    run.step("up")
    run.block_deletions()
    run.delete("Pod", run.running_pods()[0]["metadata"]["name"])
    run.step("terminating")
    run.finish_deletions()
    run.step("replaced", 16)
    run.delete("Job", policy="Orphan")
    run.step("orphaned")


@scenario
def cron_job(run):
    def daily(hours_ago):
        return f"0 {time.gmtime(time.time() - hours_ago * 3600).tm_hour} * * *"

    template = {"metadata": {"annotations": {"x": "y"}}, "spec": job()}
    common = {"schedule": daily(12), "timeZone": "UTC", "suspend": True, "jobTemplate": template}
    for name, spec in {
        "forbid": {"concurrencyPolicy": "Forbid"},
        "replace": {"concurrencyPolicy": "Replace"},
        "history": {"successfulJobsHistoryLimit": 0},
        "late": {"startingDeadlineSeconds": 5},
        "zone": {"timeZone": "Asia/Kathmandu"},
        "many": {},
        "never": {"schedule": "0 0 31 2 *"},
    }.items():
        run.create("CronJob", common | spec, name)
        last = timestamp(-86400 * (400 if name == "many" else 2))
        run.patch("CronJob", name, "/status", status={"lastScheduleTime": last})
        run.patch("CronJob", name, spec={"suspend": False})
    run.step("missed")
    run.finish_pods(0, "history")
    run.delete("Job", next(n for k, n in run.objects() if k == "Job" and n.startswith("zone")))
    run.step("ended")
    for name in "forbid", "replace":
        run.patch("CronJob", name, spec={"schedule": daily(6)})
    run.step("edited")


@scenario
def endpoints_ports(run):
    run.create(
        "Service",
        {
            "selector": LABELS,
            "ports": [
                {"name": "web", "port": 80, "targetPort": "web", "appProtocol": "http"},
                {"name": "u", "port": 53, "protocol": "UDP"},
            ],
        },
        metadata={"labels": {"x": "y"}},
    )
    run.step("empty")
    run.create_pod("p0", container=ports(("web", 81)))
    run.create_pod("p1", container=ports(("web", 82)))
    run.create_pod("p2", image="bad")
    run.step("pods")
    run.block_deletions()
    run.delete("Pod", "p0")
    run.step("terminating")
    run.set_spec("Service", publishNotReadyAddresses=True, trafficDistribution="PreferClose")
    run.step("published")
    run.set_spec("Service", selector=None)
    run.step("no selector")


@scenario
def endpoints_headless(run):
    run.create("Service", {"selector": LABELS, "clusterIP": "None"})
    run.create_pod("p0", hostname="h", subdomain="a")
    run.create_pod("p1", hostname="h", subdomain="b", restartPolicy="Never")
    run.step("up")
    run.finish_pods(0, "p1")
    run.step("ended")
    run.set_spec(
        "Service", type="ExternalName", externalName="example.com", clusterIP=None, clusterIPs=None
    )
    run.step("external")
    run.delete("Service")
    run.step("gone")


@scenario
def endpoints_mirror(run):
    run.create(
        "Endpoints",
        metadata={"labels": {"x": "y"}, "annotations": {"p": "q"}},
        subsets=[
            {
                "addresses": [{"ip": "192.0.2.1", "hostname": "h"}, {"ip": "2001:db8::1"}],
                "notReadyAddresses": [{"ip": "192.0.2.2"}],
                "ports": [{"port": 80}],
            }
        ],
    )
    run.step("alone")
    run.create("Service", {"ports": [{"port": 80}]})
    run.step("mirrored")
    run.set_spec("Service", selector=LABELS)
    run.step("selector")


@scenario
def pdb(run):
    for step, change in {
        "none": list,
        "up": lambda: run.create(DEPLOYMENT, workload(3)),
        "bare": lambda: run.create_pod("bare"),
        "job": lambda: run.create("Job", job(), "j"),
    }.items():
        change()
        run.step("pods " + step)
        budgets = {
            "min": {"minAvailable": "50%"},
            "max": {"maxUnavailable": 1},
            "int": {"minAvailable": 1},
            "neither": {},
        }
        for name, spec in budgets.items():
            run.create(
                PDB, {"selector": SELECTOR, **spec}, f"{step}.{name}"
            )  # after the Pods: upstream wakes only one budget for each
        run.step(step)
        [run.delete(PDB, f"{step}.{name}") for name in budgets]


@scenario
def quota(run):
    counted = "pods count/pods requests.cpu services.nodeports services configmaps"
    counted += " count/deployments.apps persistentvolumeclaims count/nothings.example.com"
    hard = dict.fromkeys(counted.split(), "9") | {"requests.storage": "9Gi"}
    run.create("ResourceQuota", {"hard": hard})
    run.create("ResourceQuota", {"hard": {"pods": "9"}, "scopes": ["Terminating"]}, "scoped")
    run.step("empty")
    run.set_spec("ResourceQuota", hard={"count/nothings.example.com": None})
    run.step("known")
    run.create_pod("p0", container=cpu("1500m"), activeDeadlineSeconds=9999, restartPolicy="Never")
    run.create_pod("p1", container=cpu(".25"))
    run.create(PVC, claim("1500Mi", storageClassName=""))
    run.step("used")
    run.finish_pods(0, "p0")
    run.delete(PVC)
    run.step("freed")


@scenario
def garbage_collector(run):
    a, b = run.create("ConfigMap"), run.create("ConfigMap", name="b")
    for name, meta in {
        "blocks": {
            "ownerReferences": [owner(a, blockOwnerDeletion=True)],
            "finalizers": ["example.com/x"],
        },
        "shared": {"ownerReferences": [owner(a), owner(b)]},
        "dangling": {"ownerReferences": [{**owner(a), "uid": "gone"}]},
        "unknown": {"ownerReferences": [{**owner(a), "kind": "Nothing", "uid": "x"}]},
    }.items():
        run.create("ConfigMap", None, name, meta)
    run.create(PV, volume(run, "1Gi"), metadata={"ownerReferences": [owner(b)]})
    run.step("made")
    run.delete("ConfigMap", policy="Foreground")
    run.step("blocked")
    run.patch("ConfigMap", "blocks", metadata={"finalizers": None})
    run.step("freed")


@scenario
def namespace_stuck(run):
    run.create("ConfigMap", metadata={"finalizers": ["example.com/x"]})
    run.create(PVC, claim(storageClassName=""), metadata={"finalizers": ["example.com/y"]})
    run.client.request("DELETE", path("Namespace", name=run.namespace))
    run.step("stuck", 20)


@scenario
def volume_binding(run):
    for name, size in [("big", "9Gi"), ("fit", "2Gi"), ("tiny", "1Mi")]:
        run.create(PV, volume(run, size), name)
    run.step("free")
    c = run.full_name("c")
    run.create(PVC, claim(storageClassName=c))
    run.create(PVC, claim("99Gi", storageClassName=c), "huge")
    run.create(PVC, claim(storageClassName=c, volumeName=run.full_name("tiny")), "named")
    run.step("bound")
    run.create_pod("p", volumes=claim_volume("a"))
    run.step("used")
    run.delete(PVC)
    run.delete(PV, "fit")
    run.step("protected")
    run.delete("Pod", "p")
    run.step("gone")


@scenario
def volume_classes(run):
    for name, mode in [("c", "Immediate"), ("w", "WaitForFirstConsumer")]:
        run.create("StorageClass", None, name, provisioner="example.com", volumeBindingMode=mode)
    run.step("classes")
    for name in "c", "w":
        run.create(PVC, claim(storageClassName=f"{run.namespace}.{name}"), name)
    run.create_pod(
        "p",
        volumes=[
            {
                "name": "e",
                "ephemeral": {"volumeClaimTemplate": {"spec": claim(storageClassName="")}},
            }
        ],
    )
    run.step("waiting")
    run.create(PV, volume(run, "1Gi", claimRef={"namespace": run.namespace, "name": "c"}))
    run.step("bound", 18)
    run.delete(PV)
    run.patch(PV, metadata={"finalizers": None})
    run.step("lost", 18)


@scenario
def service_account(run):
    run.create("ServiceAccount")
    run.create(
        "Secret",
        metadata={"annotations": {"kubernetes.io/service-account.name": "a"}},
        type="kubernetes.io/service-account-token",
    )
    run.step("token")
    run.delete("ServiceAccount")
    run.delete("ServiceAccount", "default")
    run.patch("ConfigMap", "kube-root-ca.crt", data={"x": "y"})
    run.step("deleted")
    run.create(DEPLOYMENT, workload(1, template(serviceAccountName="none")))
    run.step("no account")


@scenario
def hpa_without_metrics(run):
    run.create(DEPLOYMENT, workload(1))
    run.create(DEPLOYMENT, workload(0), "zero")
    run.step("targets")
    for name in ("a", "zero", "none"):
        run.create(
            HPA,
            {
                "minReplicas": 2,
                "maxReplicas": 3,
                "scaleTargetRef": {"apiVersion": "apps/v1", "kind": DEPLOYMENT, "name": name},
            },
            name,
        )
    run.step("no metrics", 38)


@scenario
def scheduler_messages(run):
    run.create(PVC, claim(storageClassName=""), "unbound")
    term = [
        {"labelSelector": {"matchLabels": {"no": "pod"}}, "topologyKey": "kubernetes.io/hostname"}
    ]
    host = {"ports": [{"containerPort": 80, "hostPort": 80}]}
    run.create_pod("holder", container=host)
    run.step("port in use")
    for name, spec in {
        "big": {"container": cpu("99")},
        "selector": {"nodeSelector": {"no": "node"}},
        "noclaim": {"volumes": claim_volume("none")},
        "unbound": {"volumes": claim_volume("unbound")},
        "port": {"container": host},
        "gated": {"schedulingGates": [{"name": "g"}]},
        "affinity": {
            "affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": term}}
        },
        "spread": {
            "topologySpreadConstraints": [
                {"maxSkew": 1, "topologyKey": "none", "whenUnsatisfiable": "DoNotSchedule"}
            ]
        },
        "fits": {},
    }.items():
        run.create_pod(name, nodeName="", **spec)
    run.step("pending")


@scenario_with_nodes
def scheduler_preempt(run):
    run.create_node("n")
    run.create("PriorityClass", value=9)
    here = {"nodeName": "", "nodeSelector": {"in": run.namespace}}
    run.step("node")
    run.create_pod("low", container=cpu("3"), **here)
    run.create_pod("small", container=cpu("1"), **here)
    run.step("full")
    run.block_deletions()
    run.create_pod("high", container=cpu("2"), priorityClassName=run.full_name("a"), **here)
    run.step("nominated")
    run.finish_deletions()
    run.step("placed")


@scenario_with_nodes
def daemon_set_surge(run):
    run.create_node("n")
    run.step("node")
    run.create(
        DAEMON_SET,
        daemon_set(
            run, updateStrategy=rolling(maxSurge=1, maxUnavailable=0), revisionHistoryLimit=1
        ),
    )
    run.step("up")
    for i, image in enumerate(("bad", "v3", "v1")):
        # The status counts a node's oldest Pod. Within one second, random names decide the order.
        time.sleep(1 - time.time() % 1)
        run.set_image(DAEMON_SET, image)
        run.step(f"{i} {image}")


@scenario_with_nodes
def rich_templates(run):
    c = {
        "resources": {"limits": {"cpu": "0.5", "memory": "1.5Gi"}},
        "args": ["<a&b>"],
        "readinessProbe": {"httpGet": {"port": "web"}},
        "securityContext": {},
        **ports(("web", 80)),
        "env": [
            {"name": "E", "value": ""},
            {"name": "N", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
        ],
    }
    t = template(
        container=c,
        nodeName="",
        nodeSelector={"in": run.namespace},
        serviceAccountName="default",
        volumes=[{"name": "e", "emptyDir": {}}, {"name": "s", "secret": {"secretName": "s"}}],
    )
    run.create_node("n")
    run.step("node")
    for kind, name, count in [
        (DEPLOYMENT, "d", {"replicas": 1}),
        (STATEFUL_SET, "s", {"replicas": 2}),
        (DAEMON_SET, "n", {}),
    ]:
        run.create(
            kind,
            {
                "selector": {"matchLabels": {"app": name}},
                "template": {**t, "metadata": {"labels": {"app": name}}},
                **count,
            },
            name,
        )
        run.step(kind)


@scenario_with_nodes
def daemon_set_taints(run):
    run.create_node("n")
    run.create_node("m")
    run.create_node("t", [{"key": "k", "effect": "NoSchedule"}])
    run.step("nodes")
    run.create(DAEMON_SET, daemon_set(run))
    run.step("up")
    run.patch("Node", "n", spec={"taints": [{"key": "k", "effect": "NoSchedule"}]})
    run.step("tainted")
    run.patch("Node", "m", metadata={"labels": {"in": None}})
    run.step("relabelled")
    run.finish_pods(1)
    run.step("failed")


@scenario_with_nodes
def node_taints(run):
    run.create_node("n")
    run.step("node")
    run.create_pod("p", nodeName=run.full_name("n"))
    run.create_pod("stays", nodeName=run.full_name("n"), tolerations=[{"operator": "Exists"}])
    run.patch("Node", "n", spec={"unschedulable": True})
    run.step("cordoned")
    run.block_deletions()
    run.patch("Node", "n", spec={"taints": [{"key": "k", "effect": "NoExecute"}]})
    run.step("evicting")
    run.patch(
        "Node",
        "n",
        "/status",
        status={"conditions": [condition("Ready", "False"), condition("DiskPressure", "True")]},
    )
    run.step("not ready", 14)


@scenario
def hpa_cpu(run):
    run.create(DEPLOYMENT, workload(2, template(container=cpu("100m"))))
    run.step("target")
    run.set_load(100)
    metric = {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}
    target = {"apiVersion": "apps/v1", "kind": DEPLOYMENT, "name": "a"}
    run.create(
        HPA,
        {
            "maxReplicas": 4,
            "scaleTargetRef": target,
            "metrics": [{"type": "Resource", "resource": metric}],
        },
    )
    run.step("on target", 20)
    run.set_load(108)
    run.step("within tolerance", 20)
    run.set_load(600)
    run.step("at maximum", 35)
    run.set_load(20)
    run.step("stabilised", 20)
    run.set_spec(HPA, behavior={"scaleDown": {"stabilizationWindowSeconds": 0}})
    run.step("at minimum", 35)


@scenario_with_nodes
def node_heartbeat(run):
    run.create_node("n")
    run.step("node")
    unreachable = {
        "key": "node.kubernetes.io/unreachable",
        "operator": "Exists",
        "effect": "NoExecute",
    }
    run.create_pod(
        "evicted",
        nodeName=run.full_name("n"),
        tolerations=[{**unreachable, "tolerationSeconds": 1}],
    )
    run.create_pod("stays", nodeName=run.full_name("n"))
    run.step("running")
    run.cluster.live_nodes.remove(run.full_name("n"))
    run.step("lost", 75)
    run.cluster.live_nodes.add(run.full_name("n"))
    conditions = [condition("Ready", "True"), condition("MemoryPressure", "False")]
    run.patch("Node", "n", "/status", status={"conditions": conditions})
    run.finish_deletions()
    run.step("back", 10)


@scenario_with_nodes
def volume_attachment(run):
    run.create_node("n")
    run.patch(
        "Node",
        "n",
        metadata={
            "annotations": {"volumes.kubernetes.io/controller-managed-attach-detach": "true"}
        },
    )
    run.create(PV, volume(run, "1Gi"))
    run.step("volume")
    run.create(PVC, claim(storageClassName=run.full_name("c")))
    run.step("bound")
    run.create_pod("p", nodeName=run.full_name("n"), volumes=claim_volume("a"))
    run.step("attaching")
    name = next(name for kind, name in run.objects() if kind == "VolumeAttachment")
    run.client.request(
        "PATCH",
        path("VolumeAttachment", name=name) + "/status",
        {"status": {"attached": True}},
        MERGE_PATCH,
    )
    run.step("attached", 10)
    run.delete("Pod", "p")
    run.step("detached", 10)


@scenario
def pdb_during_rollout(run):
    run.create(DEPLOYMENT, workload(3, strategy=rolling(maxSurge=1, maxUnavailable=0)))
    run.step("up")
    run.create(PDB, {"selector": SELECTOR, "maxUnavailable": 1})
    run.step("budget")
    run.set_image(DEPLOYMENT, "bad")
    run.step("stuck")


@scenario
def cron_job_manual_run(run):
    cron_job = run.create("CronJob", {"schedule": "0 0 29 2 *", "jobTemplate": {"spec": job()}})
    run.step("idle")
    run.create("Job", job(), "manual", {"ownerReferences": [owner(cron_job, controller=True)]})
    run.step("running")
    run.finish_pods(0)
    run.step("complete")


def no_execute(key, **fields):
    return {"key": key, "operator": "Exists", "effect": "NoExecute", **fields}


@scenario_with_nodes
def node_tolerations(run):
    run.create_node("n", [{"key": "k", "effect": "NoExecute", "timeAdded": timestamp(-7200)}])
    run.step("node")
    node = run.full_name("n")
    hour = no_execute("k", tolerationSeconds=3600)
    run.create_pod("new", nodeName=node, tolerations=[hour, no_execute("other")])
    first = [{"operator": "Exists"}, no_execute("k", tolerationSeconds=1)]
    run.create_pod("first-counts", nodeName=node, tolerations=first)
    brief = [no_execute("k"), no_execute("other", tolerationSeconds=2)]
    run.create_pod("brief", nodeName=node, tolerations=brief)
    run.step("tolerated")
    taints = [{"key": key, "effect": "NoExecute"} for key in ("k", "other")]
    run.patch("Node", "n", spec={"taints": taints})
    run.step("no time added", 5)


@scenario
def pod_cleanup(run):
    run.create_pod("held", {"finalizers": ["example.com/x"]}, nodeName="", schedulerName="none")
    run.create_pod("spared")
    run.step("created")
    run.delete("Pod", "held")
    disruption = {"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"}
    disruption["lastTransitionTime"] = timestamp(-600)
    run.patch("Pod", "spared", "/status", status={"conditions": [disruption]})
    run.step("cleaned up", 25)


@scenario
def job_restarts_unready(run):
    pods = template("bad", restartPolicy="OnFailure")
    run.create("Job", {"backoffLimit": 2, "template": pods})
    run.step("up")
    container = run.running_pods()[0]["status"]["containerStatuses"][0]
    name = run.running_pods()[0]["metadata"]["name"]
    run.patch(
        "Pod", name, "/status", status={"containerStatuses": [container | {"restartCount": 2}]}
    )
    run.step("failed")


@scenario
def job_long_name(run):
    run.create("Job", job(completions=1, completionMode="Indexed"), "j" * 60)
    run.step("up")


@scenario
def endpoints_leftover_slices(run):
    def create_slice(name, manager, **metadata):
        labels = {
            "kubernetes.io/service-name": "a",
            "endpointslice.kubernetes.io/managed-by": manager,
        }
        fields = {"addressType": "IPv4", "endpoints": [{"addresses": ["192.0.2.9"]}]}
        run.create("EndpointSlice", name=name, metadata={"labels": labels, **metadata}, **fields)

    create_slice("restored", "endpointslice-controller.k8s.io")
    run.step("restored")
    service = run.create("Service", {"selector": LABELS, "ports": [{"port": 80}]})
    create_slice("mesh", "mesh.example", ownerReferences=[owner(service, controller=True)])
    run.step("replaced")
