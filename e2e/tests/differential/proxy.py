"""Connects to Services from several places, and records or checks which endpoint answers and which
source address it sees. Network namespaces stand in for Pods and for other machines.

usage: proxy.py record|replay KUBECONFIG PATTERN
"""

import ctypes
import errno
import itertools
import re
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import records
from client import PATIENCE, Client, spawn

NODE, NODE_ADDRESS = "node-1", "198.51.100.10"
HOSTS = {
    "a": "10.42.0.2",
    "b": "10.42.0.3",
    "pod": "10.42.0.9",
    "remote": "10.42.1.2",
    "outside": "203.0.113.2",
}
SERVICES = "/api/v1/namespaces/default/services"
SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
MERGE_PATCH = {"Content-Type": "application/merge-patch+json"}
# Enough connections to reach each of three endpoints.
CONNECTIONS = 40
CLONE_NEWNET = 0x40000000


def endpoint(host, **fields):
    node = "node-2" if host == "remote" else NODE
    return {"addresses": [HOSTS[host]], "nodeName": node, **fields}


def case(*endpoints, then=None, labels=None, ingress=None, **spec):
    """`then` replaces the endpoints in a second step."""
    return {
        "endpoints": endpoints,
        "then": then,
        "labels": labels,
        "ingress": ingress,
        "spec": spec,
    }


A, B, REMOTE = endpoint("a"), endpoint("b"), endpoint("remote")
NOT_READY = {"conditions": {"ready": False, "serving": False}}
TERMINATING = {"conditions": {"ready": False, "serving": True, "terminating": True}}
LOCAL = {"externalTrafficPolicy": "Local"}
CASES = {
    "cluster": case(A, B, REMOTE),
    "changed": case(A, then=[B]),
    "emptied": case(A, then=[]),
    "filled": case(then=[A]),
    "not-ready": case(endpoint("a", **NOT_READY), B),
    "terminating": case(endpoint("a", **TERMINATING), REMOTE, then=[endpoint("a", **TERMINATING)]),
    "external-local": case(A, REMOTE, then=[REMOTE], **LOCAL),
    "external-local-terminating": case(endpoint("a", **TERMINATING), REMOTE, **LOCAL),
    "internal-local": case(A, REMOTE, then=[REMOTE], internalTrafficPolicy="Local"),
    "both-local": case(A, REMOTE, then=[REMOTE], internalTrafficPolicy="Local", **LOCAL),
    "affinity": case(B, REMOTE, sessionAffinity="ClientIP"),
    "source-allowed": case(B, loadBalancerSourceRanges=["203.0.113.0/24"]),
    "source-denied": case(B, loadBalancerSourceRanges=["192.0.2.0/24"]),
    "source-node": case(B, loadBalancerSourceRanges=["198.51.100.0/24"]),
    "proxy-mode": case(B, ingress={"ipMode": "Proxy"}),
    "other-proxy": case(B, labels={"service.kubernetes.io/service-proxy-name": "other"}),
    "zone-hints": case(
        endpoint("b", hints={"forZones": [{"name": "here"}]}),
        endpoint("remote", hints={"forZones": [{"name": "there"}]}),
        then=[endpoint("b", hints={"forZones": [{"name": "here"}]}), REMOTE],
    ),
    "node-hints": case(
        endpoint("b", hints={"forNodes": [{"name": NODE}]}),
        endpoint("remote", hints={"forNodes": [{"name": "node-2"}]}),
    ),
}


def in_namespace(host, function, *arguments):
    """Calls a function on a thread in a host's network namespace. `node` is this process's."""

    def call():
        if host != "node":
            with open(f"/run/netns/{host}") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0
        return function(*arguments)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(call).result()


def create_hosts():
    script = "sysctl -qw net.ipv4.ip_forward=1 net.ipv4.icmp_ratemask=0"
    for host, address in HOSTS.items():
        gateway = address.rsplit(".", 1)[0] + ".1"
        script += f"""
            ip netns add {host}; ip link add to-{host} up type veth peer eth0 netns {host}
            ip address add {gateway} peer {address} dev to-{host}
            ip -n {host} address add {address} peer {gateway} dev eth0
            ip -n {host} link set eth0 up; ip -n {host} route add default via {gateway}"""
    # What is not translated leaves the node, and is dropped at once.
    script += "\nip neighbour add 198.51.100.1 lladdr 02:00:00:00:00:01 dev uplink"
    subprocess.run(["sh", "-ec", script], check=True)
    for host in "a", "b", "remote":
        tcp = in_namespace(host, socket.create_server, ("", 8080))
        udp = in_namespace(host, socket.socket, socket.AF_INET, socket.SOCK_DGRAM)
        udp.bind(("", 8080))
        spawn(serve_tcp, tcp, host)
        spawn(serve_udp, udp, host)


def serve_tcp(server, host):
    while True:
        connection, (source, _) = server.accept()
        with connection:
            connection.send(f"{host} {source}".encode())


def serve_udp(server, host):
    while True:
        _, source = server.recvfrom(100)
        server.sendto(f"{host} {source[0]}".encode(), source)


def ask(kind, target, source_port):
    with socket.socket(type=kind) as client:
        client.settimeout(1)
        try:
            client.bind(("", source_port))
            client.connect(target)
            if kind == socket.SOCK_DGRAM:
                client.send(b"?")
            host, source = client.recv(100).decode().split()
        except TimeoutError:
            return "dropped"
        except OSError as error:
            return errno.errorcode[error.errno]
        return host if source == client.getsockname()[0] else f"{host} (masqueraded)"


def answers(kind, target, source_port):
    first = ask(kind, target, source_port)
    if source_port or first == "dropped":
        return {first}
    return {first, *(ask(kind, target, 0) for _ in range(CONNECTIONS))}


def health(port):
    try:
        with socket.create_connection((NODE_ADDRESS, port), timeout=1) as client:
            client.send(b"GET /healthz HTTP/1.0\r\n\r\n")
            return client.makefile().readline().split()[1]
    except OSError:
        return "no answer"


class Service:
    """A LoadBalancer Service with an external IP, for TCP and UDP."""

    def __init__(self, client, name):
        self.client, self.name, self.case = client, name, CASES[name]
        self.number = list(CASES).index(name) + 1
        self.external, self.balancer = f"198.18.0.{self.number}", f"198.19.0.{self.number}"
        ports = [{"name": p.lower(), "protocol": p, "port": 80} for p in ("TCP", "UDP")]
        spec = {"type": "LoadBalancer", "loadBalancerClass": "example.com/test", "ports": ports}
        spec |= {"externalIPs": [self.external], **self.case["spec"]}
        metadata = {"name": name, "labels": self.case["labels"]}
        self.spec = client.request("POST", SERVICES, {"metadata": metadata, "spec": spec})["spec"]
        ingress = [{"ip": self.balancer, **(self.case["ingress"] or {})}]
        status = {"status": {"loadBalancer": {"ingress": ingress}}}
        client.request("PATCH", f"{SERVICES}/{name}/status", status, MERGE_PATCH)
        body = {
            "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4",
            "ports": [{**port, "port": 8080} for port in ports],
        }
        client.request("POST", SLICES, body)

    def steps(self):
        for step in "endpoints", "then":
            if self.case[step] is not None:
                patch = {"endpoints": self.case[step]}
                self.client.request("PATCH", f"{SLICES}/{self.name}", patch, MERGE_PATCH)
                yield step

    def probes(self):
        tcp_port, udp_port = (port["nodePort"] for port in self.spec["ports"])
        cluster_ip = self.spec["clusterIP"]
        yield "cluster IP", socket.SOCK_STREAM, (cluster_ip, 80), 0
        yield "cluster IP, other port", socket.SOCK_STREAM, (cluster_ip, 81), 0
        yield "node port", socket.SOCK_STREAM, (NODE_ADDRESS, tcp_port), 0
        yield "external IP", socket.SOCK_STREAM, (self.external, 80), 0
        yield "load balancer", socket.SOCK_STREAM, (self.balancer, 80), 0
        # One flow through both steps, so that a stale conntrack entry shows.
        if len(self.case["endpoints"]) <= 1:
            yield "UDP cluster IP", socket.SOCK_DGRAM, (cluster_ip, 80), 20000 + self.number
            yield "UDP node port", socket.SOCK_DGRAM, (NODE_ADDRESS, udp_port), 21000 + self.number

    def observe(self, host, probe):
        seen = sorted(in_namespace(host, answers, *probe[1:]))
        if "sessionAffinity" in self.case["spec"]:
            seen = [re.sub(r"^(b|remote)\b", "one endpoint", answer) for answer in seen]
        return f"from {host}", probe[0], ", ".join(seen)

    def state(self):
        state = {}
        pairs = list(itertools.product(("a", "pod", "node", "outside"), self.probes()))
        with ThreadPoolExecutor(len(pairs)) as pool:
            for subject, field, value in pool.map(lambda pair: self.observe(*pair), pairs):
                state.setdefault(subject, {})[field] = value
        if port := self.spec.get("healthCheckNodePort"):
            state["health check"] = {"status": in_namespace("outside", health, port)}
        return state


def record(service):
    steps = {}
    for step in service.steps():
        state = {}
        while steps.get(step) != state:
            time.sleep(3)
            steps[step], state = state, service.state()
    records.write(records.HERE / "proxy" / f"{service.name}.txt", steps)


COMPARISON = records.Comparison("proxy/accepted.txt")


def replay(service):
    steps = records.read(records.HERE / "proxy" / f"{service.name}.txt")
    for step in service.steps():
        deadline = time.monotonic() + PATIENCE
        while differences := COMPARISON.differences(service.name, steps[step], service.state()):
            if time.monotonic() > deadline:
                return "\n".join([f"--- step `{step}`, upstream => here", *differences])


def main(mode, kubeconfig, pattern):
    client = Client(kubeconfig)
    create_hosts()
    chosen = [Service(client, name) for name in CASES if re.fullmatch(pattern, name)]
    assert chosen, f"no case matches {pattern}"
    with ThreadPoolExecutor(6) as pool:
        failed = list(filter(None, pool.map({"record": record, "replay": replay}[mode], chosen)))
    if mode == "replay" and len(chosen) == len(CASES):
        COMPARISON.report_unused_rules()
    print(*failed, f"{len(chosen) - len(failed)} of {len(chosen)} cases passed", sep="\n")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
