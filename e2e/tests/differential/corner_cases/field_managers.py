"""The field managers of applied objects, and of their dependents, after the controllers' writes."""

import re
from functools import partial
from typing import Any

from client import wait_until
from control_plane import API, CLUSTER_SCOPED
from controller_scenarios import HPA, LABELS, PDB, PV, PVC, SELECTOR, volume, workload
from managed_fields_cases.session import field_managers

from .case import Case, Json, State, View, corner_case
from .views import summarize

APPLY = {"Content-Type": "application/apply-patch+yaml"}
# A field since v1.35, and a quota's usage, whose manager is whichever wrote it last.
NOT_COMPARED = r" terminatingReplicas|(?<=used)\{[^}]*\}"


def apply(case: Case, kind: str, name: str = "a", **content: Any) -> None:
    """Applies as Helm does, so it fails if a controller has taken one of the fields."""
    path = case.path(kind, name)
    metadata = {"name": case.full_name(name) if kind in CLUSTER_SCOPED else name, "labels": LABELS}
    body = {"apiVersion": API[kind].split("/", 1)[1], "kind": kind, "metadata": metadata}
    case.client.request("PATCH", f"{path}?fieldManager=helm", body | content, APPLY)


def comparable_managers(case: Case, item: Json) -> Json:
    return {
        manager: re.sub(NOT_COMPARED, "", case.cluster.mask(case.namespace, fields))
        for manager, fields in field_managers(item).items()
        # It stands for the simulated kubelet, and for the case's own plain writes.
        if not manager.startswith("unknown ")
    }


def managers(*kinds: str) -> View:
    def view(case: Case) -> State:
        states = (summarize(case, kind, partial(comparable_managers, case)) for kind in kinds)
        return {subject: fields for state in states for subject, fields in state.items()}

    return view


def pod_template(case: Case, image: str = "v1", **spec: Any) -> Json:
    template = case.template(image=image, **spec)
    del template["spec"]["nodeName"]
    return template


@corner_case
def managers_deployment(case: Case) -> None:
    view = managers("Deployment", "ReplicaSet", "Pod", HPA, PDB)
    case.add_node()
    spec = {"selector": SELECTOR, "template": pod_template(case)}
    apply(case, "Deployment", spec=spec)
    apply(case, PDB, spec={"selector": SELECTOR, "minAvailable": 1})
    case.step("installed", view)

    # The autoscaler raises the replicas to its minimum without any metrics.
    target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"}
    apply(case, HPA, spec={"scaleTargetRef": target, "minReplicas": 2, "maxReplicas": 2})
    case.wait_for_running_pods(2)
    case.step("autoscaled", managers("Deployment"))

    apply(case, "Deployment", spec=spec | {"template": pod_template(case, "v2")})
    case.step("upgraded", managers("Deployment"))

    case.delete("Deployment", policy="Orphan")
    case.step("orphaned", managers("Deployment", "ReplicaSet"))


@corner_case
def managers_stateful_set(case: Case) -> None:
    view = managers("StatefulSet", "ControllerRevision", "Pod", PVC, PV)
    case.add_node()
    apply(case, PV, spec=volume(case, "1Gi"))
    case.wait_for_phase(PV, "a", "Available")

    claims = [{"metadata": {"name": "data"}, "spec": case.claim_spec()}]
    spec = workload(1, pod_template(case), volumeClaimTemplates=claims)
    apply(case, "StatefulSet", spec=spec)
    case.wait_for_running_pods(1)
    case.step("installed", view)

    case.patch("StatefulSet", subresource="/scale", spec={"replicas": 0})
    case.step("scaled to zero", view)

    policy = {"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"}}
    apply(case, "StatefulSet", spec=spec | policy | {"template": pod_template(case, "v2")})
    case.wait_for_running_pods(1)
    case.step("upgraded", view)

    case.delete("StatefulSet")
    case.wait_for_phase(PV, "a", "Released")
    case.step("deleted", view)


@corner_case
def managers_daemon_set(case: Case) -> None:
    view = managers("DaemonSet", "ControllerRevision", "Pod", "Node")
    case.add_node()
    for image in "v1", "v2":
        apply(case, "DaemonSet", spec={"selector": SELECTOR, "template": pod_template(case, image)})
        case.step(image, view)


@corner_case
def managers_job(case: Case) -> None:
    view = managers("Job", "Pod", "ResourceQuota")
    case.add_node()
    apply(case, "ResourceQuota", spec={"hard": {"pods": "9"}})
    wait_until("the quota applies", lambda: case.field("ResourceQuota", "a", "status", "used"))
    apply(case, "Job", spec={"template": pod_template(case, restartPolicy="Never")})
    case.wait_for_running_pods(1)
    case.step("running", view)

    case.finish_pods(0)
    case.step("complete", view)


@corner_case
def managers_service(case: Case) -> None:
    view = managers("Service", "Endpoints", "EndpointSlice", "ReplicationController", "Pod")
    case.add_node()
    apply(case, "Pod", spec=pod_template(case)["spec"])
    case.wait_for_running_pods(1)
    apply(case, "Service", spec={"selector": LABELS, "ports": [{"port": 80}]})
    apply(case, "ReplicationController", spec={"template": pod_template(case)})
    case.step("adopted", view)

    apply(case, "Service", spec={"selector": LABELS, "ports": [{"port": 81}]})
    case.step("port changed", view)


@corner_case
def managers_namespace(case: Case) -> None:
    apply(case, "ServiceAccount", "default", automountServiceAccountToken=False)
    case.step("applied", managers("ServiceAccount", "ConfigMap"))
