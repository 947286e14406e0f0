"""The choice of victims, and nominations while the victims terminate."""

from typing import Any

from client import wait_until
from controller_scenarios import LABELS, PDB, SELECTOR, claim_volume, cpu

from .case import Case, corner_case
from .views import budgets, pods


def set_up(case: Case) -> None:
    case.create("PriorityClass", name="medium", value=100)
    case.create("PriorityClass", name="high", value=200)
    case.add_node()
    case.block_deletions()


def add_priority_pod(case: Case, priority: str, **spec: Any) -> None:
    """Creates a Pod that is named after its priority."""
    case.add_pod(priority, priorityClassName=case.full_name(priority), **spec)


@corner_case
def preempt_single_pod_claim(case: Case) -> None:
    set_up(case)
    case.add_bound_claim("c", accessModes=["ReadWriteOncePod"])
    case.add_pod("low", volumes=claim_volume("c"))
    case.step("claim in use", pods)

    add_priority_pod(case, "high", volumes=claim_volume("c"))
    case.step("preemptor created", pods)


@corner_case
def preempt_attach_limit(case: Case) -> None:
    set_up(case)
    case.limit_attachments(1)
    case.add_bound_claim("x")
    case.add_bound_claim("y")
    case.add_pod("low", volumes=claim_volume("x"))
    case.step("limit reached", pods)

    add_priority_pod(case, "high", volumes=claim_volume("y"))
    case.step("preemptor created", pods)


@corner_case
def preempt_budget(case: Case) -> None:
    """A budget protects the Pod with the lowest priority."""
    set_up(case)
    case.add_node("m")
    case.add_pod("low", LABELS, node="n", container=cpu("4"))
    case.create(PDB, {"selector": SELECTOR, "minAvailable": 1})
    case.step("protected", pods, budgets)

    add_priority_pod(case, "medium", node="m", container=cpu("4"))
    case.wait_for_running_pods(2)
    add_priority_pod(case, "high", container=cpu("4"))
    case.step("preemptor created", pods, budgets)


@corner_case
def nomination_holds_room(case: Case) -> None:
    set_up(case)
    for name in "x", "y":
        case.add_pod(name, container=cpu("2"))
    case.step("full", pods)

    add_priority_pod(case, "high", container=cpu("4"))
    case.step("preemptor created", pods)

    case.force_delete_pod("x")
    case.add_pod("low", container=cpu("1"))
    case.step("one victim gone", pods)

    case.force_delete_pod("y")
    case.step("both victims gone", pods, delay=10)


@corner_case
def nomination_taken_over(case: Case) -> None:
    set_up(case)
    case.add_pod("low", container=cpu("4"))
    case.step("full", pods)

    add_priority_pod(case, "medium", container=cpu("4"))
    case.step("preemptor created", pods)

    add_priority_pod(case, "high", container=cpu("4"))
    wait_until(
        "high is nominated", lambda: case.field("Pod", "high", "status", "nominatedNodeName")
    )
    case.force_delete_pod("low")
    case.step("second preemptor created and victim gone", pods, delay=10)
