"""Watches a control plane without nodes, and plays the kubelets of the Nodes that tests create."""

import itertools
import json
import queue
import re
import time
from collections import Counter, defaultdict

from client import Client, spawn

GROUPS = {
    "api/v1": "Pod Service Endpoints Event ConfigMap Secret ServiceAccount ResourceQuota "
    "ReplicationController PersistentVolumeClaim PersistentVolume Node Namespace",
    "apis/apps/v1": "Deployment ReplicaSet StatefulSet DaemonSet ControllerRevision",
    "apis/autoscaling/v2": "HorizontalPodAutoscaler",
    "apis/batch/v1": "Job CronJob",
    "apis/discovery.k8s.io/v1": "EndpointSlice",
    "apis/policy/v1": "PodDisruptionBudget",
    "apis/scheduling.k8s.io/v1": "PriorityClass",
    "apis/storage.k8s.io/v1": "StorageClass VolumeAttachment",
}
API = {kind: group for group, kinds in GROUPS.items() for kind in kinds.split()}
# An object of these kinds belongs to a scenario by its name, NAMESPACE.NAME.
CLUSTER_SCOPED = {"PersistentVolume", "Node", "Namespace", "StorageClass", "PriorityClass"}
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
HASH_LABELS = "pod-template-hash", "controller-revision-hash", "controller.kubernetes.io/hash"
MERGE_PATCH = {"Content-Type": "application/merge-patch+json"}
STRATEGIC_PATCH = {"Content-Type": "application/strategic-merge-patch+json"}

# Fields that are not compared, at any depth.
SKIPPED = {
    # Random, or the cluster's own.
    *"managedFields resourceVersion uid ca.crt token podCIDR podCIDRs kubernetes.io/description".split(),
    # Equal in all objects, or already in the subject.
    *"apiVersion creationTimestamp namespace".split(),
    # The API server's defaults for a Pod.
    *"dnsPolicy enableServiceLinks imagePullPolicy preemptionPolicy schedulerName".split(),
    *"securityContext serviceAccount terminationMessagePath terminationMessagePolicy".split(),
    # Written by the kubelets here.
    *"containerStatuses podIP podIPs lastHeartbeatTime".split(),
}
MASKS = [
    (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID"),
    (r"\d{4}-\d\d-\d\dT[\d:.]+Z?", "TIME"),
    (r'"schedule": "0 \d+ \* \* \*"', '"schedule": "DAILY"'),
    (r"\b10\.\d+\.\d+\.\d+", "IP"),
    # The suffix of a generateName, and of a CronJob's Job.
    (r"-[bcdfghjklmnpqrstvwxz24-9]{5}\b(?!-)", "-*"),
    (r"-\d{8}\b", "-MINUTE"),
    # The steps of a rollout depend on when its Pods become Ready.
    (r"(Scaled \w+ replica set \S+) from \d+ to \d+", r"\1"),
    # knarr names a Pod that was refused by its generateName, so that its Events merge.
    (r'(\(combined from similar events\): )?(Error creating: )?(pods \\"[\w-]+-)\*', r"\2\3"),
    # v1.34 writes a StatefulSet's Events in lower case.
    (r'"(create|delete|update) (?=Pod|Claim)', lambda match: match[0].title()),
]


def path(kind, namespace=None, name=""):
    plural = kind.lower() + ("es" if kind.endswith("ss") else "" if kind.endswith("s") else "s")
    scope = namespace and kind not in CLUSTER_SCOPED and "namespaces/" + namespace
    return "/".join(filter(None, ["/" + API[kind], scope, plural, name]))


def timestamp(offset=0):
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + offset))


def scenario_of(kind, item):
    if kind == "VolumeAttachment":
        return item["spec"]["nodeName"].split(".")[0]
    metadata = item["involvedObject" if kind == "Event" else "metadata"]
    return metadata.get("namespace") or metadata.get("name", "").split(".")[0]


class ControlPlane:
    """A bound Pod becomes Running, and Ready unless its image is `bad`. A deleted Pod stops."""

    def __init__(self, kubeconfig):
        self.client = Client(kubeconfig)
        # By namespace: the objects by kind and name, and the template hashes in order.
        self.objects = defaultdict(dict)
        self.hashes = defaultdict(list)
        # The namespaces whose deleted Pods keep running, and the Nodes whose Leases are renewed.
        self.blocked = set()
        self.live_nodes = set()
        self.load_millicores = {}
        self.started = int(time.time()) + 0.5
        self.pods = queue.Queue()
        self.addresses = itertools.count(256)
        for kind in API:
            spawn(self.watch, kind)
        spawn(self.run_kubelet)
        spawn(self.renew_leases)

    def watch(self, kind):
        for event, item in self.client.watch(path(kind)):
            metadata, namespace = item["metadata"], scenario_of(kind, item)
            if event == "DELETED":
                self.objects[namespace].pop((kind, metadata["name"]), None)
                continue
            for label in HASH_LABELS if kind != "Pod" else ():
                value = metadata.get("labels", {}).get(label)
                if value and value not in self.hashes[namespace]:
                    self.hashes[namespace].append(value)
            self.objects[namespace][kind, metadata["name"]] = item
            if kind == "Pod":
                self.pods.put((namespace, metadata["name"]))

    def renew_leases(self):
        while True:
            for node in list(self.live_nodes):
                spec = {"holderIdentity": node, "renewTime": timestamp()[:-1] + ".000000Z"}
                code, _ = self.client.send("PATCH", f"{LEASES}/{node}", {"spec": spec}, MERGE_PATCH)
                if code == 404:
                    self.client.send("POST", LEASES, {"metadata": {"name": node}, "spec": spec})
            time.sleep(5)

    def run_kubelet(self):
        while True:
            namespace, name = self.pods.get()
            pod = self.objects[namespace].get(("Pod", name))
            if pod and pod["spec"].get("nodeName") in self.live_nodes:
                self.sync_pod(pod)
            self.pods.task_done()

    def sync_pod(self, pod):
        metadata, phase = pod["metadata"], pod["status"]["phase"]
        if "deletionTimestamp" not in metadata:
            if phase == "Pending":
                self.set_status(pod, "Running", pod["spec"]["containers"][0]["image"] != "bad")
        elif metadata["namespace"] in self.blocked or not metadata["deletionGracePeriodSeconds"]:
            pass
        elif phase in ("Pending", "Running"):
            self.set_status(pod, "Failed", exit_code=143)
        else:
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}}
            self.client.send(
                "DELETE", path("Pod", metadata["namespace"], metadata["name"]), options
            )

    def set_status(self, pod, phase, is_ready=False, exit_code=0, restarts=0, age=0):
        # Equal ages give equal times.
        at = timestamp(self.started - time.time() - age if age else 0)
        metadata = pod["metadata"]
        address = pod["status"].get("podIP") or "10.42.{}.{}".format(
            *divmod(next(self.addresses), 250)
        )
        terminated = {"exitCode": exit_code, "startedAt": at, "finishedAt": at}
        state = {"running": {"startedAt": at}}
        if phase != "Running":
            state = {"running": None, "terminated": terminated}
        container = {"imageID": "", "ready": is_ready, "restartCount": restarts, "state": state}
        status = {
            "phase": phase,
            "podIP": address,
            "podIPs": [{"ip": address}],
            "startTime": pod["status"].get("startTime", at),
            "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": at}],
            "containerStatuses": [
                {"name": spec["name"], "image": spec["image"], **container}
                for spec in pod["spec"]["containers"]
            ],
        }
        patch = {"metadata": {"uid": metadata["uid"]}, "status": status}
        # It fails if the Pod is gone.
        url = path("Pod", metadata["namespace"], metadata["name"]) + "/status"
        self.client.send("PATCH", url, patch, STRATEGIC_PATCH)

    def mask(self, namespace, text):
        for number, value in enumerate(self.hashes[namespace], 1):
            text = text.replace(value, f"H{number}")
        for pattern, replacement in MASKS:
            text = re.sub(pattern, replacement, text)
        return text

    def state(self, namespace, objects):
        """The comparable form of objects. Those with the same masked name share a subject."""
        values = defaultdict(lambda: defaultdict(Counter))
        for (kind, _), item in objects.items():
            item = json.loads(self.mask(namespace, json.dumps(item)))
            if kind == "Event":
                values.setdefault(describe_event(item), {})
                continue
            del item["kind"]
            fields = values[f"{kind} {item['metadata'].pop('name')}"]
            for field, value in flatten(kind, "", item):
                fields[field][value] += 1
        return {
            subject: {field: tally(counts) for field, counts in fields.items()}
            for subject, fields in values.items()
        }


def describe_event(event):
    source = event.get("source", {}).get("component") or event.get("reportingComponent")
    about = event["involvedObject"]
    subject = f"{about.get('kind')} {about.get('name')}"
    message = json.dumps(event.get("message"))
    return f"Event {subject} {event['type']} {event['reason']} from {source} {message}"


def flatten(kind, field, value):
    """Yields the path and the JSON of each leaf. Items of a list are told apart by `type` only."""
    if isinstance(value, dict) and value:
        for key in value.keys() - SKIPPED:
            yield from flatten(kind, f"{field}.{key}", value[key])
    elif isinstance(value, list) and value and isinstance(value[0], dict):
        for item in value:
            item = dict(item)
            yield from flatten(kind, f"{field}[{item.pop('type', '')}]", item)
    elif value is not None:
        yield field, json.dumps(value)


def tally(counts):
    return " | ".join(f"{v} x{n}" if n > 1 else v for v, n in sorted(counts.items()))
