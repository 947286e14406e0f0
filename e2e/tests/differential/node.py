"""Runs the Pods of node_cases.py on a cluster of one node, and records or checks what they see.

usage: node.py record|replay KUBECONFIG PATTERN ROOT [DIRECTORY]

ROOT is the directory above the node's var/lib. The records in the repository hold only what is
equal on all machines. Those in DIRECTORY hold everything, for two runs on one machine.
"""

import json
import os
import re
import stat
import sys
import time
import traceback
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import records
from client import PATIENCE, SLOWDOWN, Client, spawn, status_message, wait_until
from node_cases import CASES, CLAIMS, COMMANDS, DESCRIBE, IMAGE, LOG_QUERIES, OBJECTS, PROCESS

# The areas that depend on the kernel, the cgroup version or the file system.
MACHINE_AREAS = "cgroup dev host kernel limit mount net sysctl".split()
# A recorded state has lasted this many seconds.
QUIET = 12 * SLOWDOWN
STRATEGIC_PATCH = {"Content-Type": "application/strategic-merge-patch+json"}
MASKS = [
    (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID"),
    (r"\b(containerd|knarr)://", "RUNTIME://"),
    (r"[0-9a-f]{32,64}", "ID"),
    (r"\d{4}-\d\d-\d\dT[\d:]{8}\.\d+(Z|[+-]\d\d:\d\d)", "TIME.N"),
    (r"\d{4}-\d\d-\d\dT[\d:]{8}Z", "TIME"),
    (r"\.\.\d{4}_[\d_]+\.\d+", "..TIME"),
    (r"(kube-api-access)-\w{5}", r"\1"),
    (r"\b10\.(42|88)\.\d+\.\d+", "POD_IP"),
    (r"\b10\.(43|9[6-9]|1[01]\d)\.\d+\.\d+", "SERVICE_IP"),
    (r"([ug]id)=\d{5,}", r"\1=MAPPED"),
    (r"(kube-\w+|ubelet)/v?1\.\d+", r"\1/VERSION"),
    (r"back-off \w+ ", "back-off N "),
    # The cases share the node, so its usage depends on their order.
    (r"used: \d+,", "used: N,"),
    (r"/knarr-[\w-]+/kubepods", "/kubepods"),
    (r"(/containers/[\w-]+/)[0-9a-f]{8}\b", r"\1ID"),
    (r"(?s)^(.{150}).{300,}(.{150})$", lambda m: f"{m[1]}[{len(m[0])} characters]{m[2]}"),
    (r"[ \t]+", " "),
    # The wording of v1.34 becomes that of v1.36.
    (r"^Created container: .*", "Container created"),
    (r"^Started container .*", "Container started"),
    (r"already present on machine$", r"\g<0> and can be accessed by the pod"),
    # What containerd and runc put before a cause.
    (r"rpc error: code = Unknown desc = ", ""),
    (r"failed to create containerd (task: .* during container init|container): ", ""),
    (r"failed to exec in container: (failed to start exec .* container process: )?", ""),
]


def flatten(value, path=""):
    """Yields the path and the text of each leaf. Items of a list go by their type or name."""
    if isinstance(value, dict) and value:
        for key, item in value.items():
            yield from flatten(item, f"{path}.{key}" if path else key)
    elif isinstance(value, list) and value and isinstance(value[0], dict):
        for item in value:
            item = dict(item)
            yield from flatten(item, f"{path}[{item.pop('type', None) or item.pop('name', '')}]")
    elif value is not None:
        yield path, value if isinstance(value, str) else json.dumps(value)


def printed(text):
    return re.findall(r"^(\w+)\|([^|\n]*)\|(.*?)\r?$", text, re.M)


def default_limits(allocatable: dict[str, str]) -> dict[str, str]:
    """By item, what the downward API gives a container without limits on this node."""
    units = {"": 1, "k": 10**3, "M": 10**6, "G": 10**9, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30}
    limits = {"/v/down/cpu content": f"{allocatable['cpu']}000"}
    for name in "cpu", "memory", "ephemeral-storage":
        unit = allocatable[name].lstrip("0123456789")
        limits[f"limits.{name}"] = str(int(allocatable[name].removesuffix(unit)) * units[unit])
    return limits


class Node:
    def __init__(self, kubeconfig, root, directory):
        self.client, self.root, self.is_complete = Client(kubeconfig), Path(root), bool(directory)
        self.records = Path(directory or records.HERE / "node")
        node = self.client.request("GET", "/api/v1/nodes")["items"][0]
        self.name = node["metadata"]["name"]
        # A Pod that is bound while the node still has the not-ready taint gets an extra Event.
        wait_until("the node has no taint", self.is_untainted)
        self.limits = {} if self.is_complete else default_limits(node["status"]["allocatable"])
        self.host_directory = f"{os.path.dirname(kubeconfig)}/host-{os.getpid()}"
        os.makedirs(f"{self.host_directory}/local")
        os.symlink("../device", f"{self.host_directory}/device")
        # By case: the Pod's statuses so far, its UID, and its Events by name.
        self.statuses, self.uids, self.events = defaultdict(list), {}, defaultdict(dict)
        self.deleted = set()
        spawn(self.watch_pods)
        spawn(self.watch_events)

    def is_untainted(self) -> bool:
        return not self.client.request("GET", f"/api/v1/nodes/{self.name}")["spec"].get("taints")

    def watch_pods(self):
        for event, pod in self.client.watch("/api/v1/pods"):
            self.uids[pod["metadata"]["namespace"]] = pod["metadata"]["uid"]
            self.statuses[pod["metadata"]["namespace"]].append(pod["status"])
            if event == "DELETED":
                self.deleted.add(pod["metadata"]["namespace"])

    def watch_events(self):
        for _, event in self.client.watch("/api/v1/events"):
            if event["involvedObject"]["kind"] == "Pod":
                self.events[event["metadata"]["namespace"]][event["metadata"]["name"]] = event

    def mask(self, text):
        text = text.replace(self.host_directory, "HOST_DIRECTORY")
        text = text.replace(f"{self.root}/var/", "/var/")
        if cpus := self.limits.get("limits.cpu"):
            text = text.replace(f"capacity: {cpus}000", "capacity: ALLOCATABLE")
        for pattern, replacement in MASKS:
            text = re.sub(pattern, replacement, text)
        return json.dumps(text.strip(" "))[1:-1].replace('\\"', '"')

    def state(self, observations):
        """The comparable form of (area, item, value) triples."""
        areas = defaultdict(lambda: defaultdict(set))
        for area, item, value in observations:
            if self.is_complete or area.split()[-1] not in MACHINE_AREAS:
                text = self.mask(str(value))
                is_default = text == self.limits.get(item)
                areas[area][self.mask(item)].add("ALLOCATABLE" if is_default else text)
        return {
            area: {item: " ; ".join(sorted(values)) for item, values in items.items()}
            for area, items in areas.items()
        }


class Run:
    """One case: the Pod `p` in a namespace of the case's name."""

    def __init__(self, node, name):
        self.node, self.client, self.name, self.case = node, node.client, name, CASES[name]
        self.namespace = f"/api/v1/namespaces/{name}"
        self.pod = f"{self.namespace}/pods/p"
        self.record_path = node.records / f"{name}.txt"

    def create(self, resource, name, body):
        body = {**body, "metadata": {"name": name, "labels": {"case": self.name}}}
        body = json.loads(json.dumps(body).replace("HOST_DIRECTORY", self.node.host_directory))
        is_cluster_scoped = resource in ("namespaces", "persistentvolumes")
        base = "/api/v1" if is_cluster_scoped else self.namespace
        self.client.request("POST", f"{base}/{resource}", body)

    def create_claim(self, source, mode):
        """The claim `data`, bound to a PersistentVolume of the case's name."""
        spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": "", "volumeMode": mode}
        size = {"storage": "1Mi"}
        self.create("persistentvolumes", self.name, {"spec": {**spec, **source, "capacity": size}})
        claim = {**spec, "volumeName": self.name, "resources": {"requests": size}}
        self.create("persistentvolumeclaims", "data", {"spec": claim})

    def start(self):
        self.create("namespaces", self.name, {})
        for resource, body, cases in OBJECTS:
            if cases is None or self.name in cases:
                self.create(resource, "data", body)
        if self.name in CLAIMS:
            self.create_claim(*CLAIMS[self.name])
        for path in "serviceaccounts/default", "configmaps/kube-root-ca.crt":
            url = f"{self.namespace}/{path}"
            wait_until(f"{path} exists", lambda url=url: self.client.send("GET", url)[0] == 200)
        spec = {"nodeName": self.node.name, **self.case["spec"]}
        for key in spec.keys() & {"containers", "initContainers"}:
            spec[key] = [{"image": IMAGE, **container} for container in spec[key]]
        self.create("pods", "p", {"spec": spec})

    def status(self, at=""):
        statuses = self.node.statuses[self.name][:]
        matches = (status for status in statuses if at and at in json.dumps(status))
        status = next(matches, statuses[-1] if statuses else {})
        yield from (("status", *leaf) for leaf in flatten(status))
        yield "status", "conditions", " ".join(c["type"] for c in status.get("conditions", []))

    def events(self, reasons=".*"):
        for event in list(self.node.events[self.name].values()):
            # A mount may be tried before the kubelet or its volume is ready.
            is_transient = event["reason"] == "FailedMount" and self.name != "no-volume"
            if is_transient or not re.fullmatch(reasons, event["reason"]):
                continue
            about = (
                f"{event['type']} {event['reason']} {event['involvedObject'].get('fieldPath', '')}"
            )
            yield "event", about, event.get("message")

    def logs(self):
        code, text = self.client.send("GET", f"{self.pod}/log?container=c")
        yield "logs", "response", code if code == 200 else f"{code} {status_message(text)}"
        yield from printed(text)

    def files_on_node(self):
        uid = self.node.uids[self.name]
        pod = self.node.root / "var/lib/kubelet/pods" / uid
        logs = self.node.root / "var/log"
        paths = [
            *pod.glob("*"),
            *pod.glob("*/*"),
            *pod.glob("*/*/*"),
            *pod.glob("volumes/*~csi/*/*"),
            *pod.parent.parent.glob(f"plugins/*/csi/volumeDevices/*/{self.name}"),
            *pod.parent.parent.glob(f"plugins/*/csi/volumeDevices/publish/{self.name}/*"),
            *logs.glob(f"pods/*_{uid}/*/*"),
        ]
        for path in [*paths, *logs.glob(f"containers/p_{self.name}_*")]:
            info = path.lstat()
            owner = ":".join(str(n) if n < 65536 else "MAPPED" for n in (info.st_uid, info.st_gid))
            yield "host", str(path), f"{stat.filemode(info.st_mode)} {owner}"

    def settled(self):
        yield from self.status(self.case["at"])
        yield from self.events()
        if not self.case["at"]:
            yield from self.logs()

    def through_exec(self, script):
        text, result = self.client.exec(self.pod, "c", ["sh", "-c", script])
        yield "exec", "result", result
        yield from ((f"exec {area}", item, value) for area, item, value in printed(text))

    def requests(self):
        yield from self.settled()
        yield from self.through_exec(PROCESS)
        yield from self.files_on_node() if self.node.is_complete else ()
        for command in COMMANDS if self.name == "plain" else ():
            yield "exec", " ".join(command), self.client.exec(self.pod, "c", command)
        for query in LOG_QUERIES if self.name == "logs" else ():
            code, text = self.client.send("GET", f"{self.pod}/log?{query}")
            yield "logs", f"?{query}", f"{code} {status_message(text)}"

    def changed(self):
        yield from self.status(self.case["changed_at"])
        yield from self.events()
        areas = "exec file", "exec cgroup"
        yield from (seen for seen in self.through_exec(DESCRIBE) if seen[0] in areas)

    def deleted(self):
        # The rest of upstream's last status, and its probes' Events, race with the deletion.
        outcome = r"phase|.*\.state\.terminated\.(exitCode|reason|message)"
        yield from (seen for seen in self.status() if re.fullmatch(outcome, seen[1]))
        yield from self.events("Killing|FailedPreStopHook")
        directory = self.node.root / "var/lib/kubelet/pods" / self.node.uids[self.name]
        yield "left", "directory", directory.exists()

    def play(self):
        self.start()
        self.step("settled", self.settled)
        if not self.case["at"]:
            self.step("requests", self.requests)
        if self.case["changes"]:
            data = {"data": {"a": "changed", "1st": None}}
            self.client.request("PATCH", f"{self.namespace}/configmaps/data", data, STRATEGIC_PATCH)
            for subresource, patch in self.case["changes"]:
                self.client.request("PATCH", self.pod + subresource, patch, STRATEGIC_PATCH)
            self.step("changed", self.changed)
        self.client.request("DELETE", self.pod)
        wait_until("the Pod is gone", lambda: self.name in self.node.deleted)
        if not self.case["at"]:
            self.step("deleted", self.deleted)


class Recording(Run):
    threads = 16

    def play(self):
        self.steps = {}
        super().play()
        records.write(self.record_path, self.steps)

    def has_run(self):
        time.sleep(1)
        has_ended = any(status["phase"] == "Failed" for status in self.node.statuses[self.name])
        return has_ended or ("out", "done", "yes") in self.logs()

    def step(self, name, observe):
        if at := self.case["changed_at" if name == "changed" else "at"]:
            # Upstream measures volumes only every one to two minutes.
            time.sleep(60 if "Evicted" in at else 0)
            wait_until(
                f"a status has {at}", lambda: at in json.dumps(self.node.statuses[self.name])
            )
        if name == "settled" and (self.name in CLAIMS or SLOWDOWN > 1):
            # A status also looks settled while upstream waits for a claim, or for a slow node.
            wait_until("the container has run its script", self.has_run)
        # A container has started, and its probes and its deadline have had their time.
        time.sleep(20 * SLOWDOWN if name == "settled" else 0)
        state = self.node.state(observe())
        while name != "requests" and state != self.steps.get(name):
            time.sleep(QUIET)
            self.steps[name], state = state, self.node.state(observe())
        self.steps[name] = state


class Replay(Run):
    threads = 8
    comparison = records.Comparison("node/accepted.txt")

    def play(self):
        self.steps = records.read(self.record_path)
        super().play()

    def step(self, name, observe):
        deadline = time.monotonic() + PATIENCE
        while differences := self.comparison.differences(
            self.name, self.steps[name], self.node.state(observe())
        ):
            if time.monotonic() > deadline:
                raise AssertionError("\n".join([f"step `{name}`, upstream => here", *differences]))
            time.sleep(1)


def main(mode, kubeconfig, pattern, root, directory=None):
    node, run = Node(kubeconfig, root, directory), {"record": Recording, "replay": Replay}[mode]

    def failure_of(name):
        try:
            run(node, name).play()
        except Exception:  # The other cases go on.
            return f"--- {name}\n{traceback.format_exc(-2)}"

    chosen = [name for name in CASES if re.fullmatch(pattern, name)]
    assert chosen, f"no case matches {pattern}"
    with ThreadPoolExecutor(run.threads) as pool:
        failed = list(filter(None, pool.map(failure_of, chosen)))
    # Even a whole run leaves out the cases that need a driver.
    if mode == "replay" and len(chosen) > len(CASES) / 2:
        Replay.comparison.report_unused_rules()
    print(*failed, f"{len(chosen) - len(failed)} of {len(chosen)} cases passed", sep="\n")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
