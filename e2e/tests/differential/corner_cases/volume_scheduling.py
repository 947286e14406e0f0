"""The scheduler's volume plugins, with concurrent Pods and volumes that change during a binding."""

from client import wait_until
from control_plane import path
from controller_scenarios import PVC, claim_volume

from .case import DRIVER, FINALIZER, Case, concurrently, corner_case
from .stateful_sets import add_stateful_set
from .views import binding_counts, claims, pods

SELECTED_NODE = "volume.kubernetes.io/selected-node"


@corner_case
def volumes_at_once(case: Case) -> None:
    case.add_class("WaitForFirstConsumer")
    case.add_node()
    case.add_available_volumes(*"uvwxyz", node="n")

    add_stateful_set(case, 6)
    case.step("created", pods, binding_counts, delay=20)


@corner_case
def volumes_node_arrives(case: Case) -> None:
    case.add_class("WaitForFirstConsumer")
    case.add_available_volumes(*"xyz", node="n")
    add_stateful_set(case, 3)
    case.step("no node", pods, binding_counts)

    case.add_node()
    case.step("node added", pods, binding_counts, delay=20)


@corner_case
def volumes_burst(case: Case) -> None:
    """Concurrent requests create Pods for which there are just enough volumes."""
    names = list("pqrst")
    case.add_class("WaitForFirstConsumer")
    case.add_node()
    case.add_available_volumes(*names, node="n")
    for name in names:
        case.add_claim(name)
    case.step("no consumers", binding_counts)

    concurrently(lambda name: case.add_pod(name, volumes=claim_volume(name)), names)
    case.step("Pods created", pods, binding_counts, delay=20)


@corner_case
def provisioned_elsewhere(case: Case) -> None:
    """The provisioner returns a volume that the selected node cannot reach."""
    case.add_class("WaitForFirstConsumer", DRIVER)
    case.add_node()
    case.add_claim("c")
    case.add_pod("p", volumes=claim_volume("c"))
    wait_until(
        "a node is selected", lambda: case.field(PVC, "c", "metadata", "annotations", SELECTED_NODE)
    )

    reference = {key: case.field(PVC, "c", "metadata", key) for key in ("namespace", "name", "uid")}
    case.add_volume("v", node="other", claimRef=reference)
    case.step("provisioned", pods, claims, delay=20)


@corner_case
def attach_limit_lingering(case: Case) -> None:
    """A volume that no Pod uses is still attached, and fills the node's limit."""
    case.add_node()
    case.limit_attachments(1)
    metadata = {"name": case.full_name("old"), "finalizers": [FINALIZER]}
    source = {"persistentVolumeName": case.full_name("old")}
    spec = {"attacher": DRIVER, "nodeName": case.full_name("n"), "source": source}
    case.client.request("POST", path("VolumeAttachment"), {"metadata": metadata, "spec": spec})

    case.add_bound_claim("old")
    case.add_bound_claim("new")
    case.step("bound", claims)

    case.add_pod("p", volumes=claim_volume("new"))
    case.step("Pod created", pods)


@corner_case
def foreign_ephemeral_claim(case: Case) -> None:
    """A claim that the Pod does not own has the name of its ephemeral volume's claim."""
    case.add_node()
    case.add_bound_claim("p-e")

    ephemeral = {"volumeClaimTemplate": {"spec": case.claim_spec()}}
    case.add_pod("p", volumes=[{"name": "e", "ephemeral": ephemeral}])
    case.step("Pod created", pods)
