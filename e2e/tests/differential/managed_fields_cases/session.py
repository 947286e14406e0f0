"""Sends the writes for one resource, and notes the field managers after each."""

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from client import Client

Json = dict[str, Any]
State = dict[str, dict[str, str]]
# The part of an object that a write sets. Each number gives other values.
Change = Callable[[int], Json]

NAMESPACE = "managers"
CONTENT_TYPES = {
    "merge": "application/merge-patch+json",
    "strategic": "application/strategic-merge-patch+json",
    "json": "application/json-patch+json",
    "apply": "application/apply-patch+yaml",
    "force": "application/apply-patch+yaml",
}
VERBS = ["put", *CONTENT_TYPES]
# They write the status of some kinds at any time.
SERVER_MANAGERS = "kube-apiserver", "api-priority-and-fairness-config-consumer-v1"


@dataclass
class Resource:
    api_version: str
    kind: str
    plural: str
    content: Json
    subresources: dict[str, Change] = field(default_factory=dict)
    is_namespaced: bool = True
    # Whether one of SERVER_MANAGERS adds conditions.
    has_server_conditions: bool = False
    # The field that the subresource `scale` sets.
    replicas_path: tuple[str, ...] = ("spec", "replicas")
    # For a kind whose name must match its content: the name and the content, by case.
    named: Callable[[str], tuple[str, Json]] | None = None

    @property
    def root(self) -> str:
        return f"/apis/{self.api_version}" if "/" in self.api_version else "/api/v1"

    @property
    def name(self) -> str:
        return f"{self.plural}-{self.api_version.split('/')[-1]}"

    @property
    def collection(self) -> str:
        scope = f"/namespaces/{NAMESPACE}" if self.is_namespaced else ""
        return f"{self.root}{scope}/{self.plural}"


def merged(target: Any, patch: Any) -> Any:
    """Applies a JSON merge patch."""
    if not isinstance(patch, dict):
        return patch
    result = dict(target) if isinstance(target, dict) else {}
    for key, value in patch.items():
        if value is None:
            result.pop(key, None)
        else:
            result[key] = merged(result.get(key), value)
    return result


def field_set(fields: Json) -> str:
    """A short form of FieldsV1, such as `spec{replicas selector}`."""
    return " ".join(
        name.removeprefix("f:") + (f"{{{field_set(nested)}}}" if nested else "")
        for name, nested in sorted(fields.items())
    )


def manager_of(entry: Json) -> str:
    keys = "manager", "operation", "subresource", "apiVersion"
    return " ".join(entry[key] for key in keys if key in entry)


def field_managers(item: Json) -> dict[str, str]:
    entries = item["metadata"].get("managedFields", [])
    return {
        manager_of(entry) + ("" if "time" in entry else " without time"): field_set(
            entry.get("fieldsV1", {})
        )
        for entry in entries
        if entry["manager"] not in SERVER_MANAGERS
    }


class Session:
    """Writes to one object at a time."""

    def __init__(self, client: Client, resource: Resource) -> None:
        self.client = client
        self.resource = resource
        self.steps: dict[str, State] = {}

    def begin(self, case: str) -> None:
        """Turns to a new object."""
        resource = self.resource
        self.case = case
        # Versions of a resource share its objects.
        name = f"{case}-{resource.api_version.split('/')[-1]}"
        self.name, content = resource.named(name) if resource.named else (name, resource.content)

        self.path = f"{resource.collection}/{self.name}"
        self.manifest: Json = merged(self.header(""), content)

    def header(self, subresource: str) -> Json:
        header: Json = {"apiVersion": self.resource.api_version, "kind": self.resource.kind}
        if subresource == "scale":
            header = {"apiVersion": "autoscaling/v1", "kind": "Scale"}
        return {**header, "metadata": {"name": self.name}}

    def send(self, step: str, method: str, path: str, body: Any, verb: str = "") -> None:
        headers = {"Content-Type": CONTENT_TYPES[verb]} if verb else None
        self.note(step, *self.client.send(method, path, body, headers))

    def write(
        self, step: str, manager: str, verb: str, change: Json, subresource: str = ""
    ) -> None:
        path = f"{self.path}/{subresource}".rstrip("/") + f"?fieldManager={manager}"
        if verb == "put":
            self.note(step, *self.put(path, change, subresource))
        elif verb == "json":
            desired = merged(self.read(subresource), change)
            # Only the map that changes: the metadata also has the managers.
            if "labels" in change.get("metadata", {}):
                desired["metadata/labels"] = desired["metadata"]["labels"]
            keys = ["metadata/labels" if key == "metadata" else key for key in change]
            patch = [{"op": "add", "path": f"/{key}", "value": desired[key]} for key in keys]
            self.send(step, "PATCH", path, patch, verb)
        elif verb in ("apply", "force"):
            path += "&force=true" if verb == "force" else ""
            self.send(step, "PATCH", path, merged(self.header(subresource), change), verb)
        else:
            self.send(step, "PATCH", path, change, verb)

    def read(self, subresource: str = "") -> Json:
        suffix = "/scale" if subresource == "scale" else ""
        code, text = self.client.send("GET", self.path + suffix)
        # A custom object without replicas has no Scale.
        return json.loads(text) if code == 200 else self.header(subresource)

    def put(self, path: str, change: Json, subresource: str) -> tuple[int, str]:
        while True:
            code, text = self.client.send("PUT", path, merged(self.read(subresource), change))
            # One of SERVER_MANAGERS wrote after the read.
            if code != 409:
                return code, text

    def note(self, step: str, code: int, text: str) -> None:
        # A server may close the connection of a request whose body it has not read.
        if code in (405, 415):
            self.client.thread_connection().close()

        answer = json.loads(text)
        response = {"code": str(code)}
        if code == 409:
            causes = answer.get("details", {}).get("causes", [])
            conflicts = sorted(f"{cause['field']} {cause['message']}" for cause in causes)
            response["conflicts"] = "; ".join(conflicts)
        if answer["kind"] == "Scale":
            response |= field_managers(answer)

        name = f"{self.case}: {step}"
        assert name not in self.steps, f"two steps are called {name}"
        managers = field_managers(self.read())
        if self.resource.has_server_conditions:
            # The first writer owns the list itself.
            managers = {k: v.replace("conditions{. ", "conditions{") for k, v in managers.items()}
        self.steps[name] = {"response": response, "managers": managers}
