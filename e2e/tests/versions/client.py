"""Creates and lists the kinds that are new in Kubernetes 1.37, and lists the Nodes.

The client validates every request and response against its models. Argument: a CA certificate.
"""

import sys
from pathlib import Path

from kubernetes import client, config

# A certificate request with an Ed25519 key and no subject.
STUB = (
    "MH8wMwIBADAAMCowBQYDK2VwAyEAE93XtSuT+GO3asmI5FMgPCief3dmg43Be0NAFU3Z9ySgADAFBgMrZXADQQAA"
    "ZJ5+SifRw+sZJbFeRsEN52TpU6dQP6p6w8mlwKYEhMAwPdl8JzdKMZeQEaoMWemyum6HpzUUEfiU2hhvV5QG"
)
UID = "00000000-0000-4000-8000-000000000001"


def named(spec):
    return {"metadata": {"name": "test"}, "spec": spec}


def only_test(objects):
    (found,) = [item for item in objects.items if item.metadata.name == "test"]
    return found


config.load_kube_config()
assert client.VersionApi().get_code().minor == "37"

certificates = client.CertificatesV1Api()
certificates.create_cluster_trust_bundle(named({"trustBundle": Path(sys.argv[1]).read_text()}))
assert "BEGIN CERTIFICATE" in only_test(certificates.list_cluster_trust_bundle()).spec.trust_bundle

request = {
    "signerName": "example.com/test",
    "nodeName": "node-1",
    "nodeUID": UID,
    "podName": "web",
    "podUID": UID,
    "serviceAccountName": "default",
    "serviceAccountUID": UID,
    "stubPKCS10Request": STUB,
}
certificates.create_namespaced_pod_certificate_request("default", named(request))
request = only_test(certificates.list_pod_certificate_request_for_all_namespaces())
assert request.spec.max_expiration_seconds == 86400

resources = client.ResourceV1Api()
taint = {"key": "example.com/broken", "effect": "NoSchedule"}
resources.create_device_taint_rule(
    named({"deviceSelector": {"driver": "example.com"}, "taint": taint})
)
assert only_test(resources.list_device_taint_rule()).spec.taint.time_added is not None

migrations = client.StoragemigrationV1Api()
migrations.create_storage_version_migration(
    named({"resource": {"group": "", "resource": "secrets"}})
)
assert only_test(migrations.list_storage_version_migration()).spec.resource.resource == "secrets"

(node,) = client.CoreV1Api().list_node().items
assert node.status.node_info.kubelet_version.startswith("v1.37.")
client.StorageV1Api().list_csi_node()
