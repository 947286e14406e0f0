"""Writes to objects through each subresource and verb, and records or checks their managedFields.

usage: managed_fields.py record|replay KUBECONFIG PATTERN

It needs an API server without controllers. corner_cases/field_managers.py covers their writes.
"""

import os
import re
import sys

import records
from client import Client
from managed_fields_cases.resources import DEFINITIONS, RESOURCES, set_up
from managed_fields_cases.scripts import SCRIPTS
from managed_fields_cases.session import Resource, Session, State

RECORDS = records.HERE / "managed_fields"


def play(client: Client, resource: Resource) -> dict[str, State]:
    session = Session(client, resource)
    for script in SCRIPTS:
        script(session)
    return session.steps


def uncovered_subresources(client: Client) -> set[str]:
    """The writable subresources that the server has, and no case writes to."""
    groups = client.request("GET", "/apis")["groups"]
    # knarr installs some CRDs by itself.
    installed = {crd["spec"]["group"] for crd in client.request("GET", DEFINITIONS)["items"]}
    # These custom kinds need no CRD.
    installed.add("snapshot.storage.k8s.io")
    groups = [group for group in groups if group["name"] not in installed]
    versions = [f"/apis/{it['groupVersion']}" for group in groups for it in group["versions"]]
    served = {
        f"{version}/{resource['name']}"
        for version in ["/api/v1", *versions]
        for resource in client.request("GET", version)["resources"]
        if "/" in resource["name"] and resource["verbs"] in (["get", "patch", "update"], ["update"])
    }

    covered = {f"{it.root}/{it.plural}/{name}" for it in RESOURCES for name in it.subresources}
    return served - covered


def main(mode: str, kubeconfig: str, pattern: str) -> bool:
    client = Client(kubeconfig)
    set_up(client)
    chosen = [resource for resource in RESOURCES if re.fullmatch(pattern, resource.name)]
    assert chosen, f"no resource matches {pattern}"

    is_upstream = bool(os.environ.get("REPLAY_ON_UPSTREAM"))
    comparison = records.Comparison(*[] if is_upstream else ["managed_fields/accepted.txt"])
    failures = [f"no case writes to {name}" for name in sorted(uncovered_subresources(client))]
    for resource in chosen:
        steps = play(client, resource)
        path = RECORDS / f"{resource.name}.txt"
        if mode == "record":
            records.write(path, steps)
            continue

        recorded = records.read(path)
        assert list(recorded) == list(steps), f"{path} has other steps"
        for step, state in steps.items():
            failures += comparison.differences(f"{resource.name} {step}", recorded[step], state)

    if mode == "replay" and chosen == RESOURCES:
        comparison.report_unused_rules()
    print(*failures, f"{len(failures)} differences in {len(chosen)} resources", sep="\n")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
