"""DaemonSets at their quota, and the tolerations of their Pods."""

from typing import Any

from controller_scenarios import DAEMON_SET, SELECTOR, no_execute

from .case import FINALIZER, Case, Json, corner_case
from .views import pods, view_of

NOT_READY = "node.kubernetes.io/not-ready"


@view_of("Pod")
def not_ready_tolerations(pod: Json) -> Json:
    tolerations = pod["spec"]["tolerations"]
    return {"tolerations": [entry for entry in tolerations if entry["key"] == NOT_READY]}


def add_daemon_set(case: Case, **spec: Any) -> Json:
    """Creates a DaemonSet and one Node, and returns the Pod."""
    case.add_node()
    case.create(DAEMON_SET, {"selector": SELECTOR, "template": case.template(**spec)})
    return case.wait_for_running_pods(1)[0]


def exceed_quota(case: Case) -> Json:
    """Creates a DaemonSet that is refused a Pod for its second Node, and returns the first Pod."""
    case.add_quota({"count/pods": "1"})
    pod = add_daemon_set(case)
    case.step("one node", pods)

    case.add_node("m")
    case.wait_for_event("FailedCreate")
    return pod


@corner_case
def daemon_quota_move(case: Case) -> None:
    case.block_deletions()
    exceed_quota(case)

    case.patch("Node", "n", metadata={"labels": {"in": None}})
    case.step("first node deselected", pods)


@corner_case
def daemon_quota_failed_pod(case: Case) -> None:
    pod = exceed_quota(case)
    # Keeps the quota full. Otherwise either node could get the next Pod.
    case.patch("Pod", pod["metadata"]["name"], metadata={"finalizers": [FINALIZER]})

    case.cluster.set_status(pod, "Failed", exit_code=1)
    case.step("Pod failed", pods)


@corner_case
def daemon_toleration_seconds(case: Case) -> None:
    add_daemon_set(case, tolerations=[no_execute(NOT_READY, tolerationSeconds=30)])
    case.step("created", not_ready_tolerations)
