"""What a case can create, change and wait for. Each has its own namespace, Nodes and volumes."""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from client import wait_until
from control_plane import CLUSTER_SCOPED
from controller_scenarios import PV, PVC, claim, template, volume
from controllers import Run

Json = dict[str, Any]
State = dict[str, dict[str, str]]
View = Callable[["Case"], State]
Script = Callable[["Case"], None]
Item = TypeVar("Item")
Result = TypeVar("Result")

CASES: list[Script] = []
DRIVER = "example.com"
FINALIZER = "example.com/hold"
HOSTNAME = "kubernetes.io/hostname"


def corner_case(script: Script) -> Script:
    CASES.append(script)
    return script


def concurrently(function: Callable[[Item], Result], items: Sequence[Item]) -> list[Result]:
    with ThreadPoolExecutor(len(items)) as pool:
        return list(pool.map(function, items))


def conditions(item: Json) -> dict[str, str]:
    return {entry["type"]: entry["status"] for entry in item["status"].get("conditions") or []}


class Case(Run, ABC):
    """Reads come from watches, so they can lag behind the case's own writes."""

    @abstractmethod
    def step(self, name: str, *views: View, delay: int = 0) -> None:
        """Records or checks `views`. After `delay` seconds a timer of upstream's has fired."""

    def outcomes(self, views: Sequence[View]) -> Iterator[tuple[State, float]]:
        """Yields what `views` show several times a second, and how long it has lasted."""
        previous = None
        since = time.monotonic()
        while True:
            state = {subject: fields for view in views for subject, fields in view(self).items()}
            if state != previous:
                previous = state
                since = time.monotonic()

            yield state, time.monotonic() - since
            time.sleep(0.25)

    def all(self, kind: str) -> list[Json]:
        return [item for (its_kind, _), item in sorted(self.objects().items()) if its_kind == kind]

    def field(self, kind: str, name: str, *keys: str) -> Any:
        """Returns None if the object or the field does not exist."""
        value = self.objects().get((kind, self.full_name(name) if kind in CLUSTER_SCOPED else name))
        for key in keys:
            value = None if value is None else value.get(key)
        return value

    def wait_for_phase(self, kind: str, name: str, phase: str) -> None:
        wait_until(
            f"{kind} {name} is {phase}", lambda: self.field(kind, name, "status", "phase") == phase
        )

    def wait_for_running_pods(self, count: int) -> list[Json]:
        wait_until(f"{count} Pods run", lambda: len(self.running_pods()) == count)
        # The simulated kubelet may still be writing a status, which would overwrite the case's.
        self.cluster.pods.join()
        return list(self.running_pods())

    def wait_for_removal(self, item: Json) -> None:
        """Waits for the end of an object that a read returned. Another may take its name."""
        kind = item["kind"]
        metadata = item["metadata"]
        wait_until(
            f"{kind} {metadata['name']} is gone",
            lambda: all(other["metadata"]["uid"] != metadata["uid"] for other in self.all(kind)),
        )

    def wait_for_event(self, reason: str) -> None:
        wait_until(
            f"there is an Event {reason}",
            lambda: any(event["reason"] == reason for event in self.all("Event")),
        )

    def add_node(self, name: str = "n") -> None:
        """Creates a Node with 4 CPUs, and waits until it has lost its initial taint."""
        self.create_node(name)
        wait_until(
            f"Node {name} is schedulable",
            lambda: self.field("Node", name) and not self.field("Node", name, "spec", "taints"),
        )

    def limit_attachments(self, count: int) -> None:
        driver = {"name": DRIVER, "nodeID": "n", "allocatable": {"count": count}}
        body = {"metadata": {"name": self.full_name("n")}, "spec": {"drivers": [driver]}}
        self.client.request("POST", "/apis/storage.k8s.io/v1/csinodes", body)

    def template(self, node: str = "", **spec: Any) -> Json:
        """A template for Pods that are bound to `node`, or else scheduled to the case's Nodes."""
        defaults = {
            "nodeName": node and self.full_name(node),
            "nodeSelector": {"in": self.namespace},
            # A quota stops counting a terminating Pod after this time.
            "terminationGracePeriodSeconds": 3600,
        }
        return dict(template(**defaults | spec))

    def add_pod(self, name: str, labels: Json | None = None, **spec: Any) -> None:
        self.create("Pod", self.template(**spec)["spec"], name, {"labels": labels})

    def force_delete_pod(self, name: str) -> None:
        self.client.request("DELETE", self.path("Pod", name), {"gracePeriodSeconds": 0})

    def evict(self, name: str) -> int:
        """Returns the HTTP status."""
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        code, _ = self.client.send("POST", self.path("Pod", name) + "/eviction", body)
        return int(code)

    def add_quota(self, hard: dict[str, str]) -> None:
        self.create("ResourceQuota", {"hard": hard})
        wait_until("the quota applies", lambda: self.field("ResourceQuota", "a", "status", "used"))

    def add_class(self, mode: str, provisioner: str = "kubernetes.io/no-provisioner") -> None:
        """Creates the class of all volumes and claims. Without it they bind immediately."""
        self.create("StorageClass", name="c", provisioner=provisioner, volumeBindingMode=mode)

    def add_volume(self, name: str, size: str = "1Gi", node: str = "", **spec: Any) -> None:
        if node:
            expression = {"key": HOSTNAME, "operator": "In", "values": [self.full_name(node)]}
            terms = [{"matchExpressions": [expression]}]
            spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": terms}}

        source = {"driver": DRIVER, "volumeHandle": self.full_name(name)}
        self.create(PV, volume(self, size, csi=source, **spec), name)

    def add_available_volumes(self, *names: str, **spec: Any) -> None:
        for name in names:
            self.add_volume(name, **spec)
        for name in names:
            self.wait_for_phase(PV, name, "Available")

    def claim_spec(self, **spec: Any) -> Json:
        return dict(claim(storageClassName=self.full_name("c"), **spec))

    def add_claim(self, name: str, **spec: Any) -> None:
        self.create(PVC, self.claim_spec(**spec), name)

    def add_bound_claim(self, name: str, **spec: Any) -> None:
        """Creates a claim and a volume of the same name."""
        self.add_available_volumes(name, **spec)
        self.add_claim(name, volumeName=self.full_name(name), **spec)
        self.wait_for_phase(PVC, name, "Bound")
