"""PodDisruptionBudgets and ResourceQuotas, with concurrent requests and stale status."""

from http import HTTPStatus

from client import wait_until
from control_plane import STRATEGIC_PATCH, timestamp
from controller_scenarios import LABELS, PDB, REPLICA_SET, SELECTOR, workload

from .case import Case, Json, concurrently, corner_case
from .views import budgets, pods, result, view_of


@view_of("ResourceQuota")
def quotas(quota: Json) -> Json:
    return {"used": quota["status"].get("used")}


@corner_case
def budget_scale_without_pods(case: Case) -> None:
    """A ReplicaSet is scaled down to the Pods that it has, so no Pod is deleted."""
    case.add_node()
    case.add_quota({"pods": "2"})
    case.create(REPLICA_SET, workload(3, case.template("n")))
    name = case.wait_for_running_pods(2)[0]["metadata"]["name"]
    case.create(PDB, {"selector": SELECTOR, "maxUnavailable": 1})
    case.step("one Pod missing", budgets)

    case.set_spec(REPLICA_SET, replicas=2)
    wait_until(
        "the scale is observed",
        lambda: case.field(REPLICA_SET, "a", "status", "observedGeneration") == 2,
    )
    case.patch("Pod", name, metadata={"annotations": {"a": "b"}})
    case.step("scaled and Pod annotated", budgets)

    case.step("evicted", result("Eviction", code=case.evict(name)))


@corner_case
def evictions_at_once(case: Case) -> None:
    names = list("pqrs")
    case.add_node()
    for name in names:
        case.add_pod(name, LABELS, node="n")
    case.wait_for_running_pods(len(names))
    case.create(PDB, {"selector": SELECTOR, "minAvailable": 3})
    case.step("running", budgets)

    codes = sorted(concurrently(case.evict, names))
    case.step("evicted", budgets, result("Evictions", codes=codes))


@corner_case
def stale_disruption_target(case: Case) -> None:
    """A Pod was marked for preemption ten minutes ago, and never deleted."""
    case.add_node()
    case.add_pod("p", node="n")
    case.wait_for_running_pods(1)

    condition = {
        "type": "DisruptionTarget",
        "status": "True",
        "reason": "PreemptionByScheduler",
        "lastTransitionTime": timestamp(-600),
    }
    patch = {"status": {"conditions": [condition]}}
    case.client.request("PATCH", case.path("Pod", "p") + "/status", patch, STRATEGIC_PATCH)
    case.step("marked", pods)


@corner_case
def quota_at_once(case: Case) -> None:
    case.add_quota({"pods": "3"})
    case.step("empty", quotas)

    def create_pod(name: str) -> int:
        body = {"metadata": {"name": name}, "spec": case.template()["spec"]}
        # Admission gives up after a few conflicts on the quota's status, and the client retries.
        for _ in range(10):
            code, _ = case.client.send("POST", case.path("Pod", ""), body)
            if code != HTTPStatus.CONFLICT:
                break
        return int(code)

    codes = sorted(concurrently(create_pod, list("pqrstuvw")))
    case.step("Pods created", quotas, result("Creations", codes=codes))
