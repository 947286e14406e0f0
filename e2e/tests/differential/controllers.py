"""Plays the scenarios of controller_scenarios.py, and records or checks the state after each step.

usage: controllers.py record|replay KUBECONFIG PATTERN
"""

import os
import re
import sys
import time
import traceback

import metrics_server
import records
from client import PATIENCE, spawn, wait_until
from control_plane import API, CLUSTER_SCOPED, MERGE_PATCH, ControlPlane, path
from controller_scenarios import LABELS, SCENARIOS, condition, template

# A state counts after it has lasted this many seconds.
QUIET_RECORDING = 8
QUIET_REPLAYING = 0.5
OBSERVED_GENERATION = ".status.observedGeneration"


class Run:
    """One scenario, in a namespace of its name. Most objects are named `a`."""

    def __init__(self, cluster, namespace):
        self.cluster, self.client, self.namespace = cluster, cluster.client, namespace
        self.record_path = records.HERE / "controllers" / f"{namespace}.txt"

    def full_name(self, name):
        return f"{self.namespace}.{name}"

    def path(self, kind, name):
        return path(kind, self.namespace, self.full_name(name) if kind in CLUSTER_SCOPED else name)

    def objects(self):
        return dict(self.cluster.objects[self.namespace])

    def create(self, kind, spec=None, name="a", metadata=None, **fields):
        name = self.full_name(name) if kind in CLUSTER_SCOPED else name
        body = {"apiVersion": API[kind].split("/", 1)[1], "kind": kind, **fields}
        body["metadata"] = {"name": name, **(metadata or {})}
        body |= {"spec": spec} if spec else {}
        return self.client.request("POST", path(kind, self.namespace), body)

    def patch(self, kind, name="a", subresource="", **body):
        self.client.request("PATCH", self.path(kind, name) + subresource, body, MERGE_PATCH)

    def set_spec(self, kind, **spec):
        self.patch(kind, spec=spec)

    def set_image(self, kind, image):
        self.set_spec(kind, template={"spec": {"containers": [{"name": "c", "image": image}]}})

    def delete(self, kind, name="a", policy="Background"):
        self.client.request("DELETE", self.path(kind, name), {"propagationPolicy": policy})

    def create_pod(self, name, metadata=None, **spec):
        self.create("Pod", template(**spec)["spec"], name, {"labels": LABELS, **(metadata or {})})

    def create_node(self, name, taints=()):
        resources = {"cpu": "4", "memory": "8Gi", "pods": "500"}
        status = {"capacity": resources, "allocatable": resources}
        status["conditions"] = [condition("Ready", "True")]
        labels = {"in": self.namespace, "kubernetes.io/hostname": self.full_name(name)}
        labels["kubernetes.io/os"] = "linux"
        self.cluster.live_nodes.add(self.full_name(name))
        self.create("Node", {"taints": list(taints)}, name, {"labels": labels}, status=status)

    def running_pods(self, prefix=""):
        pods = (item for (kind, _), item in sorted(self.objects().items()) if kind == "Pod")
        running = (pod for pod in pods if pod["status"]["phase"] == "Running")
        return [pod for pod in running if pod["metadata"]["name"].startswith(prefix)]

    def finish_pods(self, exit_code, prefix="", count=1):
        phase = "Failed" if exit_code else "Succeeded"
        for pod in self.running_pods(prefix)[:count]:
            # So long ago that no back-off applies.
            self.cluster.set_status(pod, phase, exit_code=exit_code, age=700)

    def set_load(self, millicores):
        self.cluster.load_millicores[self.namespace] = millicores

    def block_deletions(self):
        self.cluster.blocked.add(self.namespace)

    def finish_deletions(self):
        self.cluster.blocked.discard(self.namespace)
        for pod in self.running_pods():
            self.cluster.pods.put((self.namespace, pod["metadata"]["name"]))

    def states(self):
        """Yields the state several times a second, and how long it has lasted."""
        objects, state, since = None, None, None
        while True:
            if objects != (objects := self.objects()):
                if state != (state := self.cluster.state(self.namespace, objects)):
                    since = time.monotonic()
            if self.cluster.pods.unfinished_tasks:
                since = time.monotonic()
            yield state, time.monotonic() - since
            time.sleep(0.25)

    def play(self, scenario):
        self.client.request("POST", path("Namespace"), {"metadata": {"name": self.namespace}})
        ready = {("ServiceAccount", "default"), ("ConfigMap", "kube-root-ca.crt")}
        wait_until("the namespace is set up", lambda: ready <= self.objects().keys())
        scenario(self)


class Recording(Run):
    def play(self, scenario):
        self.steps = {}
        super().play(scenario)
        records.write(self.record_path, self.steps)

    def step(self, name, delay=0):
        """Ends a step. `delay` is the time after which a timer of upstream's has fired."""
        time.sleep(delay)
        self.steps[name] = next(state for state, age in self.states() if age >= QUIET_RECORDING)


def relative_generations(state):
    """A ReplicaSet's generation counts its writes, which vary. Its status must have the latest."""
    state = dict(state)
    for subject, fields in state.items():
        generation = fields.get(".metadata.generation")
        if subject.startswith("ReplicaSet ") and fields.get(OBSERVED_GENERATION) == generation:
            state[subject] = {**fields, OBSERVED_GENERATION: "the latest"}
    return state


class Replay(Run):
    comparison = None

    def play(self, scenario):
        self.steps = records.read(self.record_path)
        super().play(scenario)
        assert not self.steps, f"recorded but not played: {list(self.steps)}"

    def step(self, name, delay=0):
        recorded, deadline = self.steps.pop(name), time.monotonic() + delay + PATIENCE
        for state, age in self.states():
            differences = self.comparison.differences(
                self.namespace, relative_generations(recorded), relative_generations(state)
            )
            if not differences and age >= QUIET_REPLAYING:
                return
            if time.monotonic() > deadline:
                raise AssertionError("\n".join([f"step `{name}`, upstream => here", *differences]))


def main(mode, kubeconfig, pattern):
    cluster, failed = ControlPlane(kubeconfig), []
    accepted = ["controllers/accepted.txt"]
    if os.environ.get("REPLAY_ON_UPSTREAM"):
        accepted.append("controllers/accepted-on-upstream.txt")
    Replay.comparison = records.Comparison(*accepted)

    def play(scenario):
        name = scenario.__name__.replace("_", "-")
        try:
            {"record": Recording, "replay": Replay}[mode](cluster, name).play(scenario)
        except Exception:  # The other scenarios go on.
            failed.append(f"--- {name}\n{traceback.format_exc(-2)}")

    metrics_server.start(cluster)
    Run(cluster, "shared").create_node("n")
    chosen = [scenario for scenario in SCENARIOS if re.fullmatch(pattern, scenario.__name__)]
    assert chosen, f"no scenario matches {pattern}"
    # The scheduler's messages count all Nodes, so the scenarios that add some come second.
    for adds_nodes in False, True:
        for thread in [spawn(play, s) for s in chosen if s.adds_nodes == adds_nodes]:
            thread.join()
    if mode == "replay" and chosen == SCENARIOS:
        Replay.comparison.report_unused_rules()
    print(*failed, f"{len(chosen) - len(failed)} of {len(chosen)} scenarios passed", sep="\n")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
