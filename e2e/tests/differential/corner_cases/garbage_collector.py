"""Owners that form a cycle, orphan their dependents, or are of a kind that comes and goes."""

from http import HTTPStatus

from client import wait_until
from controller_scenarios import REPLICA_SET, owner, workload

from .case import Case, Json, corner_case
from .views import names, view_of

DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"


@view_of("Pod")
def pod_owners(pod: Json) -> Json:
    return {"owners": [entry["kind"] for entry in pod["metadata"].get("ownerReferences", [])]}


def group(case: Case) -> str:
    return f"{case.namespace}.example.com"


def thing(case: Case, **metadata: object) -> Json:
    return {"apiVersion": f"{group(case)}/v1", "kind": "Thing", "metadata": metadata}


def define_things(case: Case) -> None:
    schema = {"openAPIV3Schema": {"type": "object"}}
    spec = {
        "group": group(case),
        "scope": "Namespaced",
        "names": {"plural": "things", "kind": "Thing"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    metadata = {"name": f"things.{group(case)}"}
    case.client.request("POST", DEFINITIONS, {"metadata": metadata, "spec": spec})


def owned_by(item: Json) -> Json:
    return {"ownerReferences": [owner(item, blockOwnerDeletion=True)]}


@corner_case
def gc_kind_arrives_later(case: Case) -> None:
    case.create("Secret", metadata=owned_by(thing(case, name="missing", uid="1")))
    case.step("unknown kind", names("Secret"))

    dependent = case.field("Secret", "a")
    define_things(case)
    case.wait_for_removal(dependent)
    case.step("kind defined", names("Secret"))


@corner_case
def gc_definition_deleted(case: Case) -> None:
    things = f"/apis/{group(case)}/v1/namespaces/{case.namespace}/things"
    define_things(case)
    wait_until("the kind is served", lambda: case.client.send("GET", things)[0] == HTTPStatus.OK)

    parent = case.client.request("POST", things, thing(case, name="parent"))
    for name in "abcde":
        case.create("Secret", name=name, metadata=owned_by(parent))

    missing = thing(case, name="missing", uid="2")
    case.client.request("POST", things, thing(case, name="garbage", **owned_by(missing)))
    wait_until(
        "the collector watches the kind",
        lambda: case.client.send("GET", f"{things}/garbage")[0] == HTTPStatus.NOT_FOUND,
    )
    case.step("owned", names("Secret"))

    case.client.request("DELETE", f"{DEFINITIONS}/things.{group(case)}")
    case.step("definition deleted", names("Secret"), delay=10)


@corner_case
def gc_cycle(case: Case) -> None:
    first = case.create("Secret", name="a")
    second = case.create("Secret", name="b", metadata=owned_by(first))
    case.patch("Secret", "a", metadata=owned_by(second))
    case.step("created", names("Secret"))

    case.delete("Secret", "a", policy="Foreground")
    case.step("deleted in the foreground", names("Secret"))


@corner_case
def gc_orphan_keeps_pods(case: Case) -> None:
    case.create(REPLICA_SET, workload(8, case.template(schedulerName="none")))
    case.step("created", names(REPLICA_SET), pod_owners)

    case.delete(REPLICA_SET, policy="Orphan")
    case.step("orphaned", names(REPLICA_SET), pod_owners)
