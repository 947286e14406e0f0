"""An object of each resource, and a change for each of its subresources."""

import base64

from client import Client, wait_until

from .session import NAMESPACE, Change, Json, Resource

REQUEST = """\
-----BEGIN CERTIFICATE REQUEST-----
MIHGMG4CAQAwDDEKMAgGA1UEAwwBYTBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IA
BJtGTxVPBokLullRtd7vbi1GqiDmgiKqtdNcNhvc+dKo5d7LpUaUJZIZje6wH/I1
8uJgtOFuKp2+nf94V2DvwrqgADAKBggqhkjOPQQDAgNIADBFAiEA3smtA4AnRIgj
qnBoh3FVVqqdYYz+JXMSpTwn7CYGqUwCIHXlgzKDEhiVUnvPBTmg9C7AOP2wHVh+
9nagBdMYCjau
-----END CERTIFICATE REQUEST-----
"""
CONTAINER = {"name": "c", "image": "i", "resources": {"requests": {"cpu": "100m"}}}
POD = {"containers": [CONTAINER], "automountServiceAccountToken": False}
TEMPLATE = {"metadata": {"labels": {"app": "a"}}, "spec": POD}
WORKLOAD = {"spec": {"selector": {"matchLabels": {"app": "a"}}, "template": TEMPLATE}}
JOB = {"spec": {"template": {"spec": {**POD, "restartPolicy": "Never"}}}}
ACCESS = {"accessModes": ["ReadWriteOnce"]}
AUTOSCALER = {
    "spec": {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"},
        "maxReplicas": 9,
    }
}
RULE = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["a"], "operations": ["CREATE"]}
FLOW_CONTROL = "flowcontrol.apiserver.k8s.io/v1"
RBAC = "rbac.authorization.k8s.io/v1"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"


def status(name: str) -> dict[str, Change]:
    return {"status": lambda number: {"status": {name: number}}}


def status_message() -> dict[str, Change]:
    return {"status": lambda number: {"status": {"message": str(number)}}}


def conditions(number: int, kind: str = "Tested") -> Json:
    condition = {"type": kind, "status": "True", "reason": "Tested", "message": str(number)}
    return {"status": {"conditions": [{**condition, "lastTransitionTime": "2026-01-01T00:00:00Z"}]}}


def addresses(number: int) -> Json:
    return {"status": {"loadBalancer": {"ingress": [{"ip": f"192.0.2.{number}"}]}}}


def resize(number: int) -> Json:
    container = {**CONTAINER, "resources": {"requests": {"cpu": f"{100 + number}m"}}}
    return {"spec": {"containers": [container]}}


def ephemeral_containers(number: int) -> Json:
    """Those that a Pod has can be neither changed nor removed."""
    containers = [{"name": f"e{index}", "image": "i"} for index in range(number)]
    return {"spec": {"ephemeralContainers": containers}}


def reservation(number: int) -> Json:
    result = {"request": "a", "driver": "example.com", "pool": "a", "device": "a"}
    consumer = {"resource": "pods", "name": "a", "uid": str(number)}
    return {"status": {"allocation": {"devices": {"results": [result]}}, "reservedFor": [consumer]}}


CONDITIONS: dict[str, Change] = {"status": conditions}
SCALE: dict[str, Change] = {"scale": lambda number: {"spec": {"replicas": number + 1}}}
SCALABLE = status("replicas") | SCALE


def definition(plural: str, kind: str, versions: list[Json]) -> tuple[str, Json]:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {
        "group": "example.com",
        "scope": "Namespaced",
        "names": {"plural": plural, "kind": kind},
        "versions": [
            {"served": True, "storage": index == 0, "schema": schema, **version}
            for index, version in enumerate(versions)
        ],
    }
    return f"{plural}.example.com", {"spec": spec}


def scalable_version(name: str, replicas_path: str) -> Json:
    scale = {"specReplicasPath": replicas_path, "statusReplicasPath": ".status.replicas"}
    return {"name": name, "subresources": {"status": {}, "scale": scale}}


def named_definition(name: str) -> tuple[str, Json]:
    plural = name.replace("-", "")
    return definition(plural, plural.title() + "Kind", [{"name": "v1"}])


def named_api_service(name: str) -> tuple[str, Json]:
    group = f"{name}.example.org"
    spec = {"group": group, "version": "v1", "groupPriorityMinimum": 1, "versionPriority": 1}
    return f"v1.{group}", {"spec": spec}


def cluster_scoped(
    api_version: str, kind: str, plural: str, content: Json, subresources: dict[str, Change]
) -> Resource:
    return Resource(api_version, kind, plural, content, subresources, is_namespaced=False)


CUSTOM = [
    definition("boxes", "Box", [{"name": "v1"}]),
    definition("flocks", "Flock", [scalable_version("v1", ".spec.replicas")]),
    definition(
        "pools",
        "Pool",
        [scalable_version("v1", ".spec.workers.count"), scalable_version("v2", ".spec.size")],
    ),
]
CUSTOM_CONTENT = {"spec": {"colour": "red"}}

RESOURCES = [
    Resource("example.com/v1", "Box", "boxes", {**CUSTOM_CONTENT, "status": {"a": 1}}),
    Resource("example.com/v1", "Flock", "flocks", CUSTOM_CONTENT, SCALABLE),
    Resource(
        "example.com/v1",
        "Pool",
        "pools",
        CUSTOM_CONTENT,
        SCALABLE,
        replicas_path=("spec", "workers", "count"),
    ),
    Resource(
        "example.com/v2", "Pool", "pools", CUSTOM_CONTENT, SCALABLE, replicas_path=("spec", "size")
    ),
    Resource("apps/v1", "Deployment", "deployments", WORKLOAD, SCALABLE),
    Resource("apps/v1", "ReplicaSet", "replicasets", WORKLOAD, SCALABLE),
    Resource("apps/v1", "StatefulSet", "statefulsets", WORKLOAD, SCALABLE),
    Resource("apps/v1", "DaemonSet", "daemonsets", WORKLOAD, status("numberReady")),
    Resource(
        "v1",
        "ReplicationController",
        "replicationcontrollers",
        {"spec": {"template": TEMPLATE}},
        SCALABLE,
    ),
    Resource(
        "v1",
        "Pod",
        "pods",
        {"spec": POD},
        status_message() | {"resize": resize, "ephemeralcontainers": ephemeral_containers},
    ),
    Resource("v1", "ConfigMap", "configmaps", {"data": {"a": "b"}}),
    Resource("v1", "Secret", "secrets", {"stringData": {"a": "b"}}),
    Resource("v1", "ServiceAccount", "serviceaccounts", {"secrets": [{"name": "a"}]}),
    Resource("v1", "Service", "services", {"spec": {"ports": [{"port": 80}]}}, CONDITIONS),
    Resource(
        "v1",
        "ResourceQuota",
        "resourcequotas",
        {"spec": {"hard": {"count/unused.example.com": "9"}}},
        {"status": lambda number: {"status": {"used": {"count/unused.example.com": str(number)}}}},
    ),
    Resource(
        "v1",
        "PersistentVolumeClaim",
        "persistentvolumeclaims",
        {"spec": {**ACCESS, "storageClassName": "", "resources": {"requests": {"storage": "1Gi"}}}},
        CONDITIONS,
    ),
    cluster_scoped(
        "v1",
        "PersistentVolume",
        "persistentvolumes",
        {"spec": {**ACCESS, "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/a"}}},
        status_message(),
    ),
    cluster_scoped("v1", "Node", "nodes", {"spec": {"unschedulable": True}}, CONDITIONS),
    cluster_scoped(
        "v1",
        "Namespace",
        "namespaces",
        {},
        CONDITIONS | {"finalize": lambda n: {"spec": {"finalizers": [f"example.com/a{n}"]}}},
    ),
    Resource("batch/v1", "Job", "jobs", JOB, status("active")),
    Resource(
        "batch/v1",
        "CronJob",
        "cronjobs",
        {"spec": {"schedule": "0 0 * * *", "jobTemplate": JOB}},
        {"status": lambda n: {"status": {"lastScheduleTime": f"2026-01-0{n}T00:00:00Z"}}},
    ),
    *(
        Resource(
            f"autoscaling/{version}",
            "HorizontalPodAutoscaler",
            "horizontalpodautoscalers",
            AUTOSCALER,
            status("desiredReplicas"),
        )
        for version in ("v1", "v2")
    ),
    Resource(
        "policy/v1",
        "PodDisruptionBudget",
        "poddisruptionbudgets",
        {"spec": {"minAvailable": 1}},
        status("expectedPods"),
    ),
    Resource(
        "networking.k8s.io/v1",
        "Ingress",
        "ingresses",
        {
            "spec": {
                "ingressClassName": "a",
                "defaultBackend": {"service": {"name": "a", "port": {"number": 80}}},
            }
        },
        {"status": addresses},
    ),
    cluster_scoped(
        "networking.k8s.io/v1",
        "ServiceCIDR",
        "servicecidrs",
        {"spec": {"cidrs": ["192.0.2.0/24"]}},
        CONDITIONS,
    ),
    Resource(
        "resource.k8s.io/v1",
        "ResourceClaim",
        "resourceclaims",
        {"spec": {"devices": {"requests": [{"name": "a", "exactly": {"deviceClassName": "a"}}]}}},
        {"status": reservation},
    ),
    cluster_scoped(
        "storage.k8s.io/v1",
        "VolumeAttachment",
        "volumeattachments",
        {"spec": {"attacher": "a", "nodeName": "n", "source": {"persistentVolumeName": "a"}}},
        {"status": lambda number: {"status": {"attachmentMetadata": {"a": str(number)}}}},
    ),
    cluster_scoped(
        "certificates.k8s.io/v1",
        "CertificateSigningRequest",
        "certificatesigningrequests",
        {
            "spec": {
                "request": base64.b64encode(REQUEST.encode()).decode(),
                "signerName": "example.com/a",
                "usages": ["client auth"],
            }
        },
        CONDITIONS | {"approval": lambda number: conditions(number, "Approved")},
    ),
    cluster_scoped(
        "admissionregistration.k8s.io/v1",
        "ValidatingAdmissionPolicy",
        "validatingadmissionpolicies",
        {
            "spec": {
                "matchConstraints": {"resourceRules": [RULE]},
                "validations": [{"expression": "true"}],
            }
        },
        CONDITIONS,
    ),
    Resource(
        FLOW_CONTROL,
        "FlowSchema",
        "flowschemas",
        {"spec": {"priorityLevelConfiguration": {"name": "catch-all"}}},
        CONDITIONS,
        is_namespaced=False,
        has_server_conditions=True,
    ),
    cluster_scoped(
        FLOW_CONTROL,
        "PriorityLevelConfiguration",
        "prioritylevelconfigurations",
        {"spec": {"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}}},
        CONDITIONS,
    ),
    Resource(
        RBAC,
        "Role",
        "roles",
        {"rules": [{"apiGroups": [""], "resources": ["a"], "verbs": ["get"]}]},
    ),
    Resource("coordination.k8s.io/v1", "Lease", "leases", {"spec": {"holderIdentity": "a"}}),
    Resource(
        "apiextensions.k8s.io/v1",
        "CustomResourceDefinition",
        "customresourcedefinitions",
        {},
        CONDITIONS,
        is_namespaced=False,
        has_server_conditions=True,
        named=named_definition,
    ),
    Resource(
        "apiregistration.k8s.io/v1",
        "APIService",
        "apiservices",
        {},
        CONDITIONS,
        is_namespaced=False,
        has_server_conditions=True,
        named=named_api_service,
    ),
]


def set_up(client: Client) -> None:
    client.request("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
    accounts = f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts"
    client.request("POST", accounts, {"metadata": {"name": "default"}})

    for name, content in CUSTOM:
        client.request("POST", DEFINITIONS, {"metadata": {"name": name}, **content})
    paths = [it.collection for it in RESOURCES if it.api_version.startswith("example.com/")]
    wait_until("the CRDs are served", lambda: all(client.send("GET", p)[0] == 200 for p in paths))
