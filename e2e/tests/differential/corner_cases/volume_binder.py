"""The PersistentVolume controller, with claims that bind immediately."""

from controller_scenarios import PV, PVC

from .case import FINALIZER, Case, Json, concurrently, corner_case
from .views import binding_counts, claims, names, view_of

# Upstream's binder looks at all claims every 15 seconds.
BINDER_PASS = 20


@view_of(PVC)
def provisioners(claim: Json) -> Json:
    annotations = claim["metadata"].get("annotations", {})
    return {"provisioner": annotations.get("volume.kubernetes.io/storage-provisioner")}


@corner_case
def fewest_access_modes(case: Case) -> None:
    """Both volumes fit the first claim, and only the smaller one fits the second."""
    case.add_available_volumes("single", size="10Gi")
    case.add_available_volumes("shared", size="5Gi", accessModes=["ReadWriteOnce", "ReadWriteMany"])

    case.add_claim("once")
    case.wait_for_phase(PVC, "once", "Bound")
    case.add_claim("many", accessModes=["ReadWriteMany"])
    case.step("claimed", claims, delay=BINDER_PASS)


@corner_case
def many_claims_one_volume(case: Case) -> None:
    concurrently(case.add_claim, list("abcde"))
    case.add_volume("v")
    case.step("volume created", binding_counts, delay=BINDER_PASS)


@corner_case
def lost_volume_restored(case: Case) -> None:
    case.add_bound_claim("c")
    case.delete(PV, "c")
    case.patch(PV, "c", metadata={"finalizers": None})
    case.step("volume deleted", claims, delay=BINDER_PASS)

    case.add_volume("c")
    case.step("volume restored without claimRef", claims, delay=BINDER_PASS)


@corner_case
def bind_deleted_volume(case: Case) -> None:
    case.add_available_volumes("v")
    case.patch(PV, "v", metadata={"finalizers": [FINALIZER]})
    case.delete(PV, "v")
    case.step("volume deleted", names(PV))

    case.add_claim("c", volumeName=case.full_name("v"))
    case.step("claimed by name", claims, names(PV), delay=BINDER_PASS)


@corner_case
def in_tree_class(case: Case) -> None:
    case.add_class("Immediate", "kubernetes.io/aws-ebs")
    case.add_claim("c")
    case.step("claimed", provisioners, delay=BINDER_PASS)
