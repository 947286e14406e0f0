"""Changes of other objects after which the scheduler must try an unschedulable Pod again."""

from controller_scenarios import LABELS, SELECTOR, cpu

from .case import HOSTNAME, Case, corner_case
from .views import pods

TERM = {"topologyKey": HOSTNAME, "labelSelector": SELECTOR}
REQUIRED = {"requiredDuringSchedulingIgnoredDuringExecution": [TERM]}
# The longest back-off of upstream's scheduler.
BACKOFF = 10


@corner_case
def wake_pod_label(case: Case) -> None:
    case.add_node()
    case.add_pod("other", node="n")
    case.add_pod("p", affinity={"podAffinity": REQUIRED})
    case.step("no match", pods)

    case.patch("Pod", "other", metadata={"labels": LABELS})
    case.step("other Pod labelled", pods, delay=BACKOFF)


@corner_case
def wake_pod_ends(case: Case) -> None:
    case.add_node()
    case.add_pod("other", LABELS)
    [other] = case.wait_for_running_pods(1)
    case.add_pod("p", affinity={"podAntiAffinity": REQUIRED})
    case.step("conflict", pods)

    case.cluster.set_status(other, "Succeeded")
    case.step("other Pod succeeded", pods, delay=BACKOFF)


@corner_case
def wake_spread_node_deleted(case: Case) -> None:
    """The only domain that keeps the skew is a node that is too small."""
    case.add_node("small")
    case.patch("Node", "small", "/status", status={"allocatable": {"cpu": "1"}})
    case.add_node()
    case.add_pod("other", LABELS, container=cpu("2"), nodeSelector={HOSTNAME: case.full_name("n")})
    case.wait_for_running_pods(1)

    constraint = {**TERM, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
    case.add_pod("p", LABELS, container=cpu("2"), topologySpreadConstraints=[constraint])
    case.step("skewed", pods)

    case.delete("Node", "small")
    case.step("node deleted", pods, delay=BACKOFF)
