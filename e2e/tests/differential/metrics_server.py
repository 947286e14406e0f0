"""Serves `metrics.k8s.io` as an aggregated API. A namespace's load is spread over its Pods."""

import http.server
import json
import re
import ssl
import subprocess
import tempfile

from client import spawn, wait_until
from control_plane import path, timestamp

VERSION = "metrics.k8s.io/v1beta1"
API_SERVICES = "/apis/apiregistration.k8s.io/v1/apiservices"


def pod_metrics(cluster, namespace):
    if namespace not in cluster.load_millicores:
        return []
    names = [name for kind, name in list(cluster.objects[namespace]) if kind == "Pod"]
    usage = {"cpu": f"{cluster.load_millicores[namespace] // max(len(names), 1)}m", "memory": "1Mi"}
    sample = {
        "timestamp": timestamp(),
        "window": "0s",
        "containers": [{"name": "c", "usage": usage}],
    }
    return [{"metadata": {"name": name, "namespace": namespace}, **sample} for name in names]


def response(cluster, url):
    if match := re.match(f"/apis/{VERSION}/namespaces/([^/]+)/pods", url):
        items = pod_metrics(cluster, match[1])
        return {"apiVersion": VERSION, "kind": "PodMetricsList", "metadata": {}, "items": items}
    if url.split("?")[0] == f"/apis/{VERSION}":
        pods = {"name": "pods", "namespaced": True, "kind": "PodMetrics", "verbs": ["get", "list"]}
        resources = {"groupVersion": VERSION, "resources": [pods]}
        return {"apiVersion": "v1", "kind": "APIResourceList", **resources}
    return None


def self_signed():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with tempfile.TemporaryDirectory() as directory:
        certificate, key = f"{directory}/certificate", f"{directory}/key"
        command = "openssl req -x509 -nodes -newkey rsa:2048 -subj /CN=metrics".split()
        subprocess.run(
            [*command, "-out", certificate, "-keyout", key], check=True, capture_output=True
        )
        context.load_cert_chain(certificate, key)
    return context


def start(cluster):
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            body = response(cluster, self.path)
            self.send_response(200 if body else 404)
            self.send_header("Content-Type", "application/json")
            # No Content-Length: the body ends with the connection, without TLS close_notify.
            self.end_headers()
            self.wfile.write(json.dumps(body or {}).encode())

        def log_message(self, *_):
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.socket = self_signed().wrap_socket(server.socket, server_side=True)
    spawn(server.serve_forever)
    client = cluster.client
    service = {"type": "ExternalName", "externalName": "localhost"}
    client.request(
        "POST", path("Service", "default"), {"metadata": {"name": "metrics"}, "spec": service}
    )
    spec = {
        "group": "metrics.k8s.io",
        "version": "v1beta1",
        "groupPriorityMinimum": 100,
        "versionPriority": 100,
        "insecureSkipTLSVerify": True,
        "service": {"namespace": "default", "name": "metrics", "port": server.server_port},
    }
    client.request(
        "POST", API_SERVICES, {"metadata": {"name": "v1beta1.metrics.k8s.io"}, "spec": spec}
    )
    pods = f"/apis/{VERSION}/namespaces/default/pods"
    wait_until("metrics are served", lambda: client.send("GET", pods)[0] == 200)
