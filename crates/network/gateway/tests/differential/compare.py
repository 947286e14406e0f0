"""Prints a proxy's answer for each case of a suite. Usage: compare.py nginx|knarr SUITE SEED

It starts nginx itself. For knarr, it prints the hosts to serve and reads the gateway's two ports.
"""

import json
import os
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import backends
import messages
import peers
import timeouts
from wire import LOOPBACK, Case, Proxy

# The parts of ingress-nginx's configuration that the cases depend on.
NGINX = """
daemon off; master_process off; pid pid;
events { worker_connections 1000; }
http {
    access_log off;
    client_body_temp_path .; proxy_temp_path .;
    fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    ssl_certificate cert.pem; ssl_certificate_key key.pem;
    client_max_body_size 0; proxy_buffering off; proxy_http_version 1.1;
    map $http_upgrade $connection_upgrade { default upgrade; '' ''; }
    proxy_set_header Host $http_host;
    proxy_set_header Upgrade $http_upgrade;
    proxy_set_header Connection $connection_upgrade;
    SERVERS
}
"""
CERTIFICATE = (
    "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=web -keyout key.pem -out cert.pem"
)


@dataclass
class Host:
    name: str
    port: int
    annotations: dict[str, str]
    # The same for nginx, up to the backend's address.
    directives: str


def start_backends() -> list[Host]:
    web = backends.start_http()
    rpc = {"backend-protocol": "GRPC", "proxy-read-timeout": "3600"}
    grpc_pass = "grpc_read_timeout 1h; client_body_timeout 1h; grpc_pass grpc"
    return [
        Host("web", web, {}, "proxy_pass http"),
        Host("small", web, {"proxy-body-size": "1m"}, "client_max_body_size 1m; proxy_pass http"),
        Host("rpc", backends.start_grpc(max_streams=100), rpc, grpc_pass),
        # A route's long timeout also lets its clients pause for that long.
        Host(
            "default-timeouts",
            backends.start_grpc(max_streams=100),
            {"backend-protocol": "GRPC"},
            "grpc_pass grpc",
        ),
        Host("narrow", backends.start_grpc(max_streams=3), rpc, grpc_pass),
        Host(
            "ws",
            backends.start_websockets(),
            {"proxy-read-timeout": "3600"},
            "proxy_read_timeout 1h; proxy_pass http",
        ),
    ]


@contextmanager
def knarr(hosts: list[Host]) -> Iterator[Proxy]:
    def describe(host: Host) -> dict[str, object]:
        prefix = "nginx.ingress.kubernetes.io/"
        annotations = {prefix + key: value for key, value in host.annotations.items()}
        return {
            "name": host.name,
            "endpoint": f"{LOOPBACK}:{host.port}",
            "annotations": annotations,
        }

    print(json.dumps([describe(host) for host in hosts]), flush=True)
    http, https = map(int, input().split())
    yield Proxy(http=http, h2c=http, https=https)


@contextmanager
def nginx(hosts: list[Host]) -> Iterator[Proxy]:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server((LOOPBACK, 0))) for _ in range(3)]
        proxy = Proxy(*(listener.getsockname()[1] for listener in sockets))

    ports = [proxy.http, f"{proxy.h2c} http2", f"{proxy.https} ssl http2"]
    listen = "".join(f"listen {LOOPBACK}:{port};" for port in ports)
    servers = "".join(
        f"server {{ {listen} server_name {host.name};"
        f"location / {{ {host.directives}://{LOOPBACK}:{host.port}; }} }}"
        for host in hosts
    )

    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(CERTIFICATE.split(), cwd=directory, check=True, capture_output=True)
        Path(directory, "conf").write_text(NGINX.replace("SERVERS", servers))
        with subprocess.Popen(["/usr/sbin/nginx", "-p", directory, "-c", "conf"]) as process:
            try:
                while not Path(directory, "pid").exists():
                    assert process.poll() is None, "nginx failed to start"
                    time.sleep(0.05)
                yield proxy
            finally:
                process.kill()


def outcome(case: Case, proxy: Proxy) -> str:
    try:
        return str(case(proxy))
    except Exception as error:
        traceback.print_exc(limit=-1)
        return type(error).__name__


def main() -> None:
    program, suite, seed = sys.argv[1:]
    suites = {
        "messages": messages.cases(int(seed)),
        "peers": peers.CASES,
        "timeouts": timeouts.CASES,
    }
    cases = suites[suite]

    start = {"nginx": nginx, "knarr": knarr}[program]
    threads = ThreadPoolExecutor(len(cases) if suite == "timeouts" else 1)
    with start(start_backends()) as proxy:
        answers = threads.map(lambda case: outcome(case, proxy), cases.values())
        for name, answer in zip(cases, answers, strict=True):
            print(f"{name} => {answer}", flush=True)

    # Some backend threads never return.
    os._exit(0)


if __name__ == "__main__":
    main()
