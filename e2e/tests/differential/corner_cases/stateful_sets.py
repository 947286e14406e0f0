"""StatefulSets whose claims are deleted."""

from controller_scenarios import PVC, STATEFUL_SET, workload

from .case import FINALIZER, Case, corner_case
from .views import claims, pods

FIRST_CLAIM = "data-a-0"


def add_stateful_set(case: Case, replicas: int, policy: str = "Parallel") -> None:
    spec = workload(replicas, case.template(), podManagementPolicy=policy)
    spec["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": case.claim_spec()}]
    case.create(STATEFUL_SET, spec)


@corner_case
def set_pending_claim_deleted(case: Case) -> None:
    case.add_class("WaitForFirstConsumer")
    case.add_node()
    add_stateful_set(case, 1, "OrderedReady")
    case.step("no volume", pods, claims)

    claim = case.field(PVC, FIRST_CLAIM)
    case.delete(PVC, FIRST_CLAIM)
    case.wait_for_removal(claim)

    case.add_volume("v")
    case.step("claim deleted and volume created", pods, claims, delay=30)


@corner_case
def set_claim_and_pod_deleted(case: Case) -> None:
    """The usual way to give a replica an empty volume, with a claim that outlasts the Pod."""
    case.add_class("WaitForFirstConsumer")
    case.add_node()
    case.add_available_volumes("first")
    add_stateful_set(case, 1, "OrderedReady")
    case.wait_for_running_pods(1)

    case.add_available_volumes("second")
    case.patch(PVC, FIRST_CLAIM, metadata={"finalizers": [FINALIZER]})
    case.delete(PVC, FIRST_CLAIM)
    case.step("claim deleted", pods, claims)

    case.force_delete_pod("a-0")
    case.step("Pod deleted", pods, claims)

    case.patch(PVC, FIRST_CLAIM, metadata={"finalizers": None})
    case.wait_for_running_pods(1)
    case.step("claim gone", pods, claims)
