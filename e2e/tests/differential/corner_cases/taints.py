"""Eviction by NoExecute taints, and the Pods of nodes that are down."""

import itertools
import time

from client import wait_until
from control_plane import timestamp
from controller_scenarios import condition, no_execute

from .case import Case, corner_case
from .views import names, pods

# By the status of the Node's Ready condition.
TAINTS = {"False": "node.kubernetes.io/not-ready", "Unknown": "node.kubernetes.io/unreachable"}


def set_taint(case: Case, key: str, **fields: str) -> None:
    case.patch("Node", "n", spec={"taints": [{"key": key, "effect": "NoExecute", **fields}]})


def add_failing_node(case: Case) -> None:
    # Taints are rate-limited by zone, and none is added while all nodes are down.
    case.add_node("healthy")
    case.add_node()
    case.patch("Node", "n", metadata={"labels": {"topology.kubernetes.io/zone": case.namespace}})
    case.block_deletions()


def report_unready(case: Case, status: str) -> None:
    """Sets the Ready condition, and waits for its taint."""

    def is_tainted() -> bool:
        taints = case.field("Node", "n", "spec", "taints") or []
        keys = [taint["key"] for taint in taints if taint["effect"] == "NoExecute"]
        return keys == [TAINTS[status]]

    case.patch("Node", "n", "/status", status={"conditions": [condition("Ready", status)]})
    wait_until(f"the Node has the taint {TAINTS[status]}", is_tainted)


@corner_case
def taint_by_hand(case: Case) -> None:
    """`kubectl taint` sets no `timeAdded`."""
    case.add_node()
    case.add_pod("p", node="n", tolerations=[no_execute("t", tolerationSeconds=3)])
    case.step("running", pods)

    set_taint(case, "t")
    case.step("tainted", pods, delay=5)


@corner_case
def taint_older_than_pod(case: Case) -> None:
    case.add_node()
    set_taint(case, "t", timeAdded=timestamp(-7200))

    case.add_pod("p", node="n", tolerations=[no_execute("t", tolerationSeconds=3600)])
    case.step("Pod created", pods)


@corner_case
def taint_two_tolerations(case: Case) -> None:
    """The eviction of `brief` shows that the second toleration of `both` has expired."""
    case.add_node()
    brief = no_execute("t", tolerationSeconds=2)
    case.add_pod("both", node="n", tolerations=[{"operator": "Exists"}, brief])
    case.add_pod("brief", node="n", tolerations=[brief])
    case.step("running", pods)

    set_taint(case, "t", timeAdded=timestamp())
    case.step("tainted", pods, delay=5)


@corner_case
def node_flaps(case: Case) -> None:
    """A node alternates between NotReady and Unknown faster than its Pod's tolerations expire."""
    add_failing_node(case)
    tolerations = [no_execute(key, tolerationSeconds=15) for key in TAINTS.values()]
    case.add_pod("p", node="n", tolerations=tolerations)
    case.wait_for_running_pods(1)

    statuses = itertools.cycle(TAINTS)

    def flap_evicts() -> bool:
        report_unready(case, next(statuses))
        time.sleep(1)  # The shortest time between two changes.
        return bool(case.field("Pod", "p", "metadata", "deletionTimestamp"))

    wait_until("the Pod of the flapping node is evicted", flap_evicts)
    case.step("flapped", names("Pod"))


@corner_case
def out_of_service(case: Case) -> None:
    add_failing_node(case)
    case.add_pod("p", node="n")
    case.wait_for_running_pods(1)
    report_unready(case, "Unknown")
    case.step("unreachable", pods)

    set_taint(case, "node.kubernetes.io/out-of-service")
    case.step("out of service", pods, delay=25)
