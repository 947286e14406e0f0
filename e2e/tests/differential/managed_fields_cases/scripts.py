"""The writes. Each script is played on every resource that has the subresources that it needs."""

import itertools
from collections.abc import Callable

from .session import VERBS, Json, Session, merged

Script = Callable[[Session], None]
SCRIPTS: list[Script] = []
FINALIZER = {"metadata": {"finalizers": ["example.com/a"]}}
# A valid entry, for requests that set managedFields themselves.
FORGED = {
    "manager": "forged",
    "operation": "Update",
    "fieldsType": "FieldsV1",
    "fieldsV1": {"f:metadata": {"f:labels": {"f:a": {}}}},
}


def script(function: Script) -> Script:
    SCRIPTS.append(function)
    return function


def label(value: object) -> Json:
    return {"metadata": {"labels": {"a": str(value)}}}


def replicas(count: int) -> Json:
    return {"spec": {"replicas": count}}


def install(session: Session, change: Json | None = None, step: str = "install") -> None:
    """Applies the manifest as Helm does: on the server, and without forcing conflicts."""
    session.write(step, "helm", "apply", merged(session.manifest, change or label(0)))


def with_replicas(session: Session, count: int) -> Json:
    value: object = count
    for key in reversed(session.resource.replicas_path):
        value = {key: value}
    return dict(merged(label(0), value))


@script
def main_resource(session: Session) -> None:
    session.begin("object")
    collection = f"{session.resource.collection}?fieldManager=creator"
    session.send("create", "POST", collection, merged(session.manifest, label(0)))
    for number, verb in enumerate(VERBS, 1):
        session.write(verb, verb, verb, label(number))
    session.write("label removed", "remover", "merge", {"metadata": {"labels": {"a": None}}})
    session.write("finalizer", "holder", "merge", FINALIZER)
    session.send("delete", "DELETE", session.path, None)


@script
def subresources(session: Session) -> None:
    for name, change in session.resource.subresources.items():
        session.begin(name)
        install(session)

        forged = {**FORGED, "apiVersion": session.resource.api_version}
        for step, entry in ("clears the managers", {}), ("sets its own managers", forged):
            session.write(step, "forger", "merge", {"metadata": {"managedFields": [entry]}}, name)

        for number, verb in enumerate(VERBS, 1):
            session.write(verb, verb, verb, change(number), name)
        last = change(len(VERBS))
        session.write("apply of the same value", "sharer", "apply", last, name)
        session.write("put of the same value", "idler", "put", last, name)
        session.write("apply of nothing", "sharer", "apply", {}, name)


@script
def fields_of_another_endpoint(session: Session) -> None:
    for name, change in session.resource.subresources.items():
        session.begin(f"label-by-{name}")
        install(session)
        session.write("merge", "writer", "merge", label(1), name)

        if name == "status":
            session.begin("status-by-object")
            install(session)
            for verb in "put", "force":
                session.write(verb, "writer", verb, change(1))


@script
def untracked(session: Session) -> None:
    """An object without managers gets none until it is applied."""
    # The server's own conditions would be among the fields of `before-first-apply`.
    if session.resource.has_server_conditions:
        return

    for name, change in session.resource.subresources.items():
        session.begin(f"untracked-{name}")
        install(session)
        session.write("clear", "", "merge", {"metadata": {"managedFields": [{}]}})
        session.write("merge", "writer", "merge", change(1), name)
        session.write("force", "writer", "force", change(2), name)


@script
def scale_and_upgrade(session: Session) -> None:
    """The manifest has the replicas, or leaves them to an autoscaler."""
    if "scale" not in session.resource.subresources:
        return

    manifests = {"owned": with_replicas(session, 1), "unowned": label(0)}
    for (owner, manifest), verb in itertools.product(manifests.items(), VERBS):
        session.begin(f"scale-{owner}-{verb}")
        install(session, manifest)
        for step, count in ("up", 3), ("to zero", 0), ("to zero again", 0), ("from zero", 2):
            session.write(step, "scaler", verb, replicas(count), "scale")
        install(session, merged(manifest, label(1)), "upgrade")


@script
def write_only_field(session: Session) -> None:
    if session.resource.kind != "Secret":
        return

    session.begin("string-data")
    session.write("apply of data", "helm", "apply", {"data": {"a": "MQ=="}})
    for number, verb in enumerate(["put", "merge", "strategic", "apply", "force"], 2):
        session.write(verb, verb, verb, {"stringData": {"a": str(number)}})
    session.write("apply of data again", "helm", "apply", {"data": {"a": "MQ=="}})


@script
def pod_actions(session: Session) -> None:
    if session.resource.kind != "Pod":
        return

    session.begin("actions")
    install(session, merged(label(0), FINALIZER))
    metadata = {"name": session.name, "annotations": {"bound": "yes"}}
    binding = {"apiVersion": "v1", "kind": "Binding", "metadata": metadata, "target": {"name": "n"}}
    session.send("binding", "POST", f"{session.path}/binding?fieldManager=binder", binding)

    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": session.name}}
    session.send("eviction", "POST", f"{session.path}/eviction?fieldManager=evictor", eviction)
