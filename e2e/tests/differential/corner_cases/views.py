"""The parts of a case's objects that a step can compare."""

import json
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any

from control_plane import tally
from controller_scenarios import PDB, PV, PVC

from .case import Case, Json, State, View, conditions


def view_of(kind: str) -> Callable[[Callable[[Json], Json]], View]:
    """Makes a view from a function that picks an object's fields. None omits a field."""
    return lambda pick: lambda case: summarize(case, kind, pick)


def summarize(case: Case, kind: str, pick: Callable[[Json], Json]) -> State:
    """Objects whose names differ only in a generated suffix share a subject."""
    subjects: dict[str, dict[str, Counter[str]]] = defaultdict(lambda: defaultdict(Counter))
    for item in case.all(kind):
        metadata = item["metadata"]
        fields = subjects[f"{kind} {case.cluster.mask(case.namespace, metadata['name'])}"]
        values = pick(item) | {"terminating": "deletionTimestamp" in metadata or None}
        for field, value in values.items():
            if value is not None:
                fields[field][json.dumps(value, sort_keys=True)] += 1

    return {
        subject: {field: tally(counts) for field, counts in fields.items()}
        for subject, fields in subjects.items()
    }


def result(subject: str, **fields: Any) -> View:
    """Values that the case has found out itself, such as the responses to its requests."""
    return lambda _: {subject: {field: json.dumps(value) for field, value in fields.items()}}


def names(kind: str) -> View:
    return view_of(kind)(lambda _: {})


@view_of("Pod")
def pods(pod: Json) -> Json:
    node = pod["spec"].get("nodeName")
    return {
        "phase": pod["status"]["phase"],
        "node": node,
        # Only v1.35 and later clear it when the Pod is bound.
        "nominated": None if node else pod["status"].get("nominatedNodeName"),
        "PodScheduled": conditions(pod).get("PodScheduled"),
        "DisruptionTarget": conditions(pod).get("DisruptionTarget"),
    }


@view_of(PVC)
def claims(claim: Json) -> Json:
    return {"phase": claim["status"]["phase"], "volume": claim["spec"].get("volumeName")}


def binding_counts(case: Case) -> State:
    """For cases in which any claim may get any volume."""
    state = {
        f"{kind}s": {"phase": tally(Counter(item["status"]["phase"] for item in case.all(kind)))}
        for kind in (PV, PVC)
    }

    volumes = {claim["spec"].get("volumeName") for claim in case.all(PVC)} - {None}
    state[f"{PVC}s"]["distinct volumes"] = str(len(volumes))
    return state


@view_of(PDB)
def budgets(budget: Json) -> Json:
    fields = "expectedPods", "currentHealthy", "disruptionsAllowed"
    return {field: budget["status"].get(field) for field in fields}
