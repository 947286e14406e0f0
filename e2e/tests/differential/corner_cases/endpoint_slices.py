"""EndpointSlices whose labels and owner disagree."""

from collections import Counter
from typing import Any

from control_plane import tally
from controller_scenarios import LABELS, owner

from .case import Case, Json, State, corner_case

MANAGED_BY = "endpointslice.kubernetes.io/managed-by"


def endpoints(case: Case) -> State:
    """The Pods or addresses in each manager's slices, however they are packed."""
    managers: dict[str, Counter[str]] = {}
    for item in case.all("EndpointSlice"):
        targets = managers.setdefault(item["metadata"]["labels"][MANAGED_BY], Counter())
        for endpoint in item.get("endpoints") or []:
            targets[endpoint.get("targetRef", {}).get("name") or endpoint["addresses"][0]] += 1

    return {
        f"EndpointSlices of {manager}": {"endpoints": tally(targets) or "none"}
        for manager, targets in managers.items()
    }


def add_service(case: Case) -> Json:
    return dict(case.create("Service", {"selector": LABELS, "ports": [{"port": 80}]}))


def add_slice(case: Case, manager: str, **metadata: Any) -> None:
    case.create(
        "EndpointSlice",
        metadata={"labels": {"kubernetes.io/service-name": "a", MANAGED_BY: manager}, **metadata},
        addressType="IPv4",
        ports=[{"name": "", "port": 80}],
        endpoints=[{"addresses": ["192.0.2.9"]}],
    )


@corner_case
def slice_from_backup(case: Case) -> None:
    add_slice(case, "endpointslice-controller.k8s.io")
    case.step("slice restored", endpoints)

    add_service(case)
    case.step("Service restored", endpoints)


@corner_case
def slice_service_orphaned(case: Case) -> None:
    case.add_node()
    case.add_pod("p", LABELS, node="n")
    case.wait_for_running_pods(1)
    add_service(case)
    case.step("created", endpoints)

    service = case.field("Service", "a")
    case.delete("Service", policy="Orphan")
    case.wait_for_removal(service)

    add_service(case)
    case.force_delete_pod("p")
    case.step("Service created again and Pod deleted", endpoints)


@corner_case
def slice_of_other_manager(case: Case) -> None:
    service = add_service(case)
    add_slice(case, "mesh.example", ownerReferences=[owner(service, controller=True)])

    # Its endpoint shows that the controller has synced the Service since.
    case.add_node()
    case.add_pod("p", LABELS, node="n")
    case.step("created", endpoints)
