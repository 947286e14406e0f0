"""Every way in which an exec, attach or port-forward session ends, in every subprotocol.

Usage: endings.py KUBECONFIG DIRECTORY RUNTIME

The expectations are the same on both runtimes, except for CONTAINERD_DIFFERENCES. The Pods use the
node's network and share DIRECTORY, so this script is their server and sees their files.
"""

import contextlib
import itertools
import json
import os
import random
import socket
import sys
import time
import traceback
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from client import PATIENCE, Client, spawn, wait_until
from wire import SPDY, STATUS, STDIN, STDOUT, TUNNEL, Channels, Refused, Spdy

API = Client(sys.argv[1])
SHARED = Path(sys.argv[2])
IS_CONTAINERD = sys.argv[3] == "containerd"
PODS = "/api/v1/namespaces/default/pods"

V5 = "v5.channel.k8s.io"
V4 = "v4.channel.k8s.io"
V4_BASE64 = "v4.base64.channel.k8s.io"
V1 = "channel.k8s.io"
V1_BASE64 = "base64.channel.k8s.io"
UNNAMED = ""
EXEC = [V5, V4, V4_BASE64, V1, V1_BASE64, UNNAMED, SPDY]
# Each of these rows needs a Pod, and attach shares its framing with exec.
ATTACH = [V5, V4, V1_BASE64, SPDY]
FORWARD = [V4, V4_BASE64, UNNAMED, SPDY, TUNNEL]
# "closes" sends a close frame or GOAWAY first.
CLOSING = ["closes"]
DISCONNECTING = ["half-closes TCP", "vanishes"]
LEAVING = CLOSING + DISCONNECTING

# More than a pipe holds, and less than the sockets on the way do.
INPUT = random.Random(1).randbytes(300_000)
OUTPUT = random.Random(2).randbytes(3_000_000)
NUMBERS = itertools.count()


def start_pod(name, script, **fields):
    container = {
        "name": "main",
        "image": "docker.io/library/busybox:1",
        "imagePullPolicy": "Never",
        "command": ["sh", "-c", script],
        "volumeMounts": [{"name": "shared", "mountPath": "/shared"}],
        **fields,
    }
    spec = {
        "hostNetwork": True,
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 0,
        "automountServiceAccountToken": False,
        "volumes": [{"name": "shared", "hostPath": {"path": str(SHARED)}}],
        "containers": [container],
    }
    API.request("POST", PODS, {"metadata": {"name": name}, "spec": spec})
    phase = lambda: API.request("GET", f"{PODS}/{name}")["status"]["phase"]  # noqa: E731
    wait_until(f"{name} runs", lambda: phase() == "Running")


def let_the_close_arrive():
    """No row needs this to pass. It lets a faulty hop act on the close before the Pod reads."""
    time.sleep(0.5)


class Command:
    """A script with a session. It runs in a directory of its own, and `read <gate` waits there."""

    def __init__(self, verb, protocol, script, stdin=True, tty=False, once=True):
        name = f"row-{next(NUMBERS)}"
        self.directory = SHARED / name
        self.directory.mkdir()
        os.mkfifo(self.directory / "gate")
        self.gate = os.open(self.directory / "gate", os.O_RDWR)
        self.protocol = protocol

        query = {"stdin": stdin, "stdout": True, "tty": tty}
        query = {key: "true" for key, is_wanted in query.items() if is_wanted}
        script = f"cd /shared/{name}; {script}"
        if verb == "exec":
            name = "box"
            query["command"] = ["sh", "-c", script]
        else:
            start_pod(name, script, stdin=True, stdinOnce=once, tty=tty)
        path = f"{PODS}/{name}/{verb}?{urllib.parse.urlencode(query, doseq=True)}"

        if protocol == SPDY:
            kinds = {STATUS: "error", STDOUT: "stdout"}
            kinds |= {STDIN: "stdin"} if stdin else {}
            kinds |= {4: "resize"} if tty else {}
            streams = {channel: {"streamtype": kind} for channel, kind in kinds.items()}
            self.session = Spdy(API, path, SPDY, V4, streams)
        else:
            self.session = Channels(API, path, protocol)

    def open_gate(self):
        os.write(self.gate, b"\n")

    def leave(self, way):
        self.session.connection.leave(way)
        let_the_close_arrive()
        self.open_gate()

    def await_output(self, text):
        self.session.receive_until(lambda: text in self.session.received[STDOUT])

    def await_end(self):
        wait_until("the script has ended", (self.directory / "ended").exists)

    def assert_file(self, expected):
        self.await_end()
        assert_same((self.directory / "file").read_bytes(), expected)

    def assert_exit_code(self, code):
        status = self.session.received[STATUS].decode()
        if self.protocol in (V1, V1_BASE64, UNNAMED):
            assert status.endswith(f"exit code {code}"), status
        else:
            assert json.loads(status)["details"]["causes"][0]["message"] == str(code), status


def assert_same(actual, expected):
    assert actual == expected, f"got {len(actual)} of {len(expected)} bytes: {actual[:40]!r}"


def input_is_delivered_after_client(verb, protocol, way, output):
    first = "echo a; sleep 0.1; echo b; sleep 0.1" if output == "with output" else "true"
    command = Command(verb, protocol, f"read <gate; {first}; cat >file; touch ended")
    command.session.send(STDIN, INPUT)
    command.leave(way)
    command.assert_file(INPUT)


def terminal_input_is_delivered_after_client(verb, protocol, way):
    script = "read <gate; head -n 2 >file; touch ended"
    command = Command(verb, protocol, script, tty=True)
    command.session.send(STDIN, b"one\ntwo\n")
    command.leave(way)
    command.assert_file(b"one\ntwo\n")


def command_without_output_gets_input_after_client(verb, protocol, way):
    command = Command(verb, protocol, "exec >file; read <gate; cat; touch ended")
    command.session.send(STDIN, INPUT)
    command.leave(way)
    command.assert_file(INPUT)


def command_runs_on_after_client(verb, protocol, way):
    script = "echo ready; read <gate; echo a; sleep 0.1; echo b && touch ended"
    command = Command(verb, protocol, script, stdin=False)
    command.await_output(b"ready")
    command.leave(way)
    command.await_end()


def command_is_killed_after_client(verb, protocol, way, terminal):
    script = "exec 3>alive; echo ready; read <gate; read <gate"
    command = Command(verb, protocol, script, tty=terminal == "terminal")
    command.await_output(b"ready")
    alive = command.directory / "alive"
    assert is_open(alive)
    command.leave(way)
    wait_until("the script is killed", lambda: not is_open(alive))


def is_open(path):
    """Whether a process has the file as its descriptor 3."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if path.samefile(process / "fd/3"):
                return True
    return False


def large_output_is_discarded_after_client(verb, protocol, way):
    script = "echo ready; read <gate; cat ../output && touch ended"
    command = Command(verb, protocol, script, stdin=False)
    command.await_output(b"ready")
    command.leave(way)
    command.await_end()


def idle_shell_exits_after_client(verb, protocol, way):
    command = Command(verb, protocol, "PS1=ready sh; touch ended", tty=True)
    command.await_output(b"ready")
    command.leave(way)
    command.await_end()


def output_follows_half_close(verb, protocol):
    command = Command(verb, protocol, "cat >file; cat file")
    command.session.send(STDIN, INPUT)
    command.session.half_close(STDIN)
    command.session.receive_all()
    assert_same(command.session.received[STDOUT], INPUT)


def half_close_detaches_from_shared_input(verb, protocol):
    script = f"head -c {len(INPUT)} >file; touch ended; read <gate"
    command = Command(verb, protocol, script, once=False)
    command.session.send(STDIN, INPUT)
    command.session.half_close(STDIN)
    command.session.receive_all()
    command.assert_file(INPUT)


def slow_client_gets_all_output(verb, protocol, terminal):
    script = "read line; stty raw 2>/dev/null; cat ../output; exit 7"
    command = Command(verb, protocol, script, tty=terminal == "terminal")
    command.session.send(STDIN, b"\n")
    command.session.connection.fall_behind()
    command.session.receive_all()

    echo = b"\r\n" if terminal == "terminal" else b""
    assert_same(command.session.received[STDOUT], echo + OUTPUT)
    if verb == "exec":
        command.assert_exit_code(7)


class Forward:
    """A session with one connection to each of some new ports. The n-th has channel 2n."""

    def __init__(self, protocol, count=1, listen=True):
        self.servers = [socket.socket() for _ in range(count)]
        for server in self.servers:
            server.settimeout(PATIENCE)
            server.bind(("127.0.0.1", 0))
            if listen:
                server.listen()
        ports = [str(server.getsockname()[1]) for server in self.servers]

        path = f"{PODS}/box/portforward"
        if protocol in (SPDY, TUNNEL):
            streams = {
                2 * at + offset: {"streamtype": kind, "port": port, "requestid": str(at)}
                for at, port in enumerate(ports)
                for offset, kind in [(1, "error"), (0, "data")]
            }
            self.session = Spdy(API, path, protocol, "portforward.k8s.io", streams)
            return

        # Each channel begins with its port's number.
        self.session = Channels(API, f"{path}?ports={','.join(ports)}", protocol)
        received = self.session.received
        self.session.receive_until(lambda: len(received) == 2 * count)
        for data in received.values():
            del data[:2]

    def accept(self, at=0):
        pod = self.servers[at].accept()[0]
        pod.settimeout(PATIENCE)
        return pod


def read_to_end(pod):
    with pod, pod.makefile("rb") as file:
        return file.read()


def reply_and_close(pod, data):
    with pod:
        pod.sendall(data)


def data_is_delivered_after_client(_, protocol, way):
    forward = Forward(protocol)
    forward.session.send(0, INPUT)
    if way == "resets the stream":
        forward.session.reset(0)
    else:
        forward.session.connection.leave(way)
    let_the_close_arrive()
    assert_same(read_to_end(forward.accept()), INPUT)


def pod_that_writes_gets_data_after_client(_, protocol, way):
    forward = Forward(protocol)
    pod = forward.accept()
    forward.session.send(0, INPUT)
    forward.session.connection.leave(way)
    # For longer than the second after which an idle connection is closed.
    for _ in range(5):
        let_the_close_arrive()
        pod.sendall(b"busy")
    assert_same(read_to_end(pod), INPUT)


def reply_follows_half_close(_, protocol):
    forward = Forward(protocol)
    pod = forward.accept()
    # containerd waits only a second for the reply, so it is sent early.
    pod.sendall(b"reply")
    forward.session.send(0, INPUT)
    forward.session.half_close(0)
    assert_same(read_to_end(pod), INPUT)
    forward.session.receive_all()
    assert_same(forward.session.received[0], b"reply")


def slow_client_gets_all_data_and_the_end(_, protocol):
    forward = Forward(protocol)
    spawn(reply_and_close, forward.accept(), OUTPUT)
    forward.session.connection.fall_behind()
    forward.session.receive_all()
    assert_same(forward.session.received[0], OUTPUT)


def pod_that_has_half_closed_gets_data_on_the_way(_, protocol):
    forward = Forward(protocol)
    forward.session.send(0, INPUT)
    pod = forward.accept()
    pod.recv(1, socket.MSG_PEEK)
    pod.shutdown(socket.SHUT_WR)
    assert_same(read_to_end(pod), INPUT)
    forward.session.receive_all()


def session_lasts_until_its_last_port_closes(_, protocol):
    forward = Forward(protocol, count=2)
    first = forward.accept(0)
    first.shutdown(socket.SHUT_WR)
    assert_same(read_to_end(first), b"")

    reply_and_close(forward.accept(1), b"second")
    forward.session.receive_all()
    assert_same(forward.session.received[2], b"second")


def refusal_is_reported_and_ends_the_session(_, protocol):
    forward = Forward(protocol, listen=False)
    forward.session.receive_all()
    assert b"connection refused" in forward.session.received[1], forward.session.received


def endless_sender_is_closed_after_client(_, protocol, way):
    forward = Forward(protocol)
    with forward.accept() as pod:
        forward.session.connection.leave(way)
        deadline = time.monotonic() + PATIENCE
        try:
            while time.monotonic() < deadline:
                pod.sendall(b"tick")
                time.sleep(0.05)
        except ConnectionError:
            return
    raise TimeoutError("the Pod's connection is still open")


# A check, and the values of its arguments. Each combination is a row.
TABLE = [
    (input_is_delivered_after_client, ["exec"], EXEC, CLOSING, ["with output", "silent"]),
    (input_is_delivered_after_client, ["attach"], ATTACH, LEAVING, ["with output"]),
    (input_is_delivered_after_client, ["attach"], [SPDY], CLOSING, ["silent"]),
    (terminal_input_is_delivered_after_client, ["exec"], EXEC, CLOSING),
    (terminal_input_is_delivered_after_client, ["attach"], ATTACH, CLOSING),
    (command_without_output_gets_input_after_client, ["exec"], [V4, SPDY], CLOSING),
    (command_runs_on_after_client, ["exec"], EXEC, CLOSING),
    (command_is_killed_after_client, ["exec"], EXEC, DISCONNECTING, ["pipes", "terminal"]),
    (large_output_is_discarded_after_client, ["exec"], [V4, SPDY], CLOSING),
    (idle_shell_exits_after_client, ["exec"], [V4, SPDY], CLOSING),
    (output_follows_half_close, ["exec", "attach"], [V5, SPDY]),
    (half_close_detaches_from_shared_input, ["attach"], [V5, SPDY]),
    (slow_client_gets_all_output, ["exec"], EXEC, ["pipes", "terminal"]),
    (slow_client_gets_all_output, ["attach"], ATTACH, ["pipes", "terminal"]),
    (data_is_delivered_after_client, ["port-forward"], FORWARD, LEAVING),
    (data_is_delivered_after_client, ["port-forward"], [SPDY, TUNNEL], ["resets the stream"]),
    (pod_that_writes_gets_data_after_client, ["port-forward"], FORWARD, CLOSING),
    (reply_follows_half_close, ["port-forward"], [SPDY, TUNNEL]),
    (slow_client_gets_all_data_and_the_end, ["port-forward"], FORWARD),
    (pod_that_has_half_closed_gets_data_on_the_way, ["port-forward"], FORWARD),
    (session_lasts_until_its_last_port_closes, ["port-forward"], FORWARD),
    (refusal_is_reported_and_ends_the_session, ["port-forward"], FORWARD),
    (endless_sender_is_closed_after_client, ["port-forward"], FORWARD, LEAVING),
]

# containerd refuses these upgrades, and kubectl then falls back to SPDY.
CONTAINERD_REFUSES = [V5, TUNNEL]
# The rows that containerd fails at least sometimes, by check and arguments, and why.
CONTAINERD_DIFFERENCES = {
    (large_output_is_discarded_after_client,): "it stops reading, so the command blocks forever",
    (command_without_output_gets_input_after_client,): "it closes the input with the output",
    (idle_shell_exits_after_client,): "the shell stays until its container ends",
    (input_is_delivered_after_client, SPDY, "with output"): "a failed write drops queued input",
    (input_is_delivered_after_client, "vanishes"): "it cancels the attachment at once",
    (input_is_delivered_after_client, "half-closes TCP"): "it cancels the attachment at once",
    (pod_that_writes_gets_data_after_client,): "it closes a second after the first EOF",
    (pod_that_has_half_closed_gets_data_on_the_way,): "it closes a second after the first EOF",
}


def run(row):
    """Returns a description of the row's failure, if it fails."""
    check, *arguments = row
    try:
        check(*arguments)
    except Refused:
        if IS_CONTAINERD and arguments[1] in CONTAINERD_REFUSES:
            return None
        return f"{check.__name__} {arguments}: the upgrade was refused"
    except Exception:
        return f"{check.__name__} {arguments}: {traceback.format_exc().splitlines()[-1]}"


def is_known_difference(row):
    return any(set(key) <= set(row) for key in CONTAINERD_DIFFERENCES)


def main():
    (SHARED / "output").write_bytes(OUTPUT)
    start_pod("box", "sleep 1000000")

    rows = [(check, *row) for check, *values in TABLE for row in itertools.product(*values)]
    if IS_CONTAINERD:
        rows = [row for row in rows if not is_known_difference(row)]
    with ThreadPoolExecutor(24) as pool:
        failures = [failure for failure in pool.map(run, rows) if failure]

    print(*failures, f"{len(failures)} of {len(rows)} rows failed", sep="\n")
    sys.exit(bool(failures))


main()
