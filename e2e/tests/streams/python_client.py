"""Python's Kubernetes client, which uses channel protocol v4 and can end input only by closing.

Usage: python_client.py KUBECONFIG. The Pod `box` serves /tmp over HTTP on port 8000.
"""

import sys
import time

from kubernetes import client, config
from kubernetes.stream import portforward, stream

config.load_kube_config(sys.argv[1])


def start(script, **options):
    call = client.CoreV1Api().connect_get_namespaced_pod_exec
    command = ["sh", "-c", script]
    return stream(call, "box", "default", command=command, stdout=True, stderr=True, **options)


def forward(port):
    call = client.CoreV1Api().connect_get_namespaced_pod_portforward
    connection = portforward(call, "box", "default", ports=str(port)).socket(port)
    connection.setblocking(True)
    return connection


def await_output(script, expected):
    deadline = time.monotonic() + 60
    while (output := start(script).strip()) != expected:
        assert time.monotonic() < deadline, f"{script}: {output!r} instead of {expected!r}"
        time.sleep(0.1)


assert sorted(start("echo out; echo err >&2").split()) == ["err", "out"]

session = start("read x; echo got $x; exit 4", stdin=True, _preload_content=False)
session.write_stdin("one\n")
session.run_forever(timeout=60)
assert (session.read_stdout(), session.returncode) == ("got one\n", 4)

# As Ansible's k8s_cp copies a file, to a command that reads only after the client has closed.
script = "until [ -e /tmp/go ]; do sleep 0.1; done; wc -c >/tmp/copied; true"
session = start(script, stdin=True, _preload_content=False)
session.write_stdin("x" * 20_000)
session.close()
start("touch /tmp/go")
await_output("cat /tmp/copied", "20000")

# The response is read until EOF.
http = forward(8000)
http.sendall(b"GET /index.html HTTP/1.0\r\n\r\n")
page = b"".join(iter(lambda: http.recv(4096), b""))
assert page.endswith(b"\r\n\r\nhello\n"), page

start("nc -l -p 7000 -e sh -c 'wc -c >/tmp/forwarded' </dev/null >/dev/null 2>&1 &")
await_output("netstat -ltn | grep -c :7000", "1")
upload = forward(7000)
upload.sendall(b"x" * 3_000_000)
upload.close()
await_output("cat /tmp/forwarded", "3000000")
