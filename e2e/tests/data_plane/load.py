"""Steady requests without retries: load.py GATEWAY PROBE...

Prints `failed PROBE: ERROR` for each failure, and `round` whenever all probes have run again.
"""

import asyncio
import http.client
import os
import socket
import ssl
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterator

import grpc
import websockets

GATEWAY = sys.argv[1]
DNS = ("10.43.0.10", 53)
QUERY = struct.pack("!6H", 1, 256, 1, 0, 0, 0) + b"\3web\7default\3svc\7cluster\5local\0\0\1\0\1"
# Requests may be slow on a busy machine.
TIMEOUT = 30
# An emulated machine must have time left to restart.
INTERVAL = 0.02 if GATEWAY == "127.0.0.1" else 1.0


def get(connection: http.client.HTTPConnection) -> None:
    connection.request("GET", "/", headers={"Host": "web.example"})
    response = connection.getresponse()
    body = response.read()
    assert response.status == 200, (response.status, body)


def new_connections(connection: http.client.HTTPConnection) -> Iterator[None]:
    while True:
        get(connection)
        connection.close()
        yield


def keep_alive() -> Iterator[None]:
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE

    connection = http.client.HTTPSConnection(GATEWAY, timeout=TIMEOUT, context=context)
    while True:
        get(connection)
        yield


def calls() -> Iterator[None]:
    options = [("grpc.default_authority", "grpc.example"), ("grpc.enable_http_proxy", 0)]
    call = grpc.insecure_channel(f"{GATEWAY}:80", options).unary_unary("/Echo/Call")
    while True:
        assert call(b"ping", timeout=TIMEOUT) == b"ping"
        yield


def messages() -> Iterator[None]:
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    stream = socket.create_connection((GATEWAY, 80), TIMEOUT)
    opening = websockets.connect("ws://ws.example/", sock=stream, ping_interval=None)

    connection = loop.run_until_complete(opening)
    while True:
        loop.run_until_complete(connection.send("ping"))
        assert loop.run_until_complete(asyncio.wait_for(connection.recv(), TIMEOUT)) == "ping"
        yield


def lookups(kind: int) -> Iterator[None]:
    prefix = struct.pack("!H", len(QUERY)) if kind == socket.SOCK_STREAM else b""
    while True:
        with socket.socket(socket.AF_INET, kind) as client:
            client.settimeout(TIMEOUT)
            client.connect(DNS)
            client.send(prefix + QUERY)
            answers = client.recv(512)[len(prefix) + 7]
        assert answers == 1
        yield


PROBES: dict[str, Callable[[], Iterator[None]]] = {
    "http": lambda: new_connections(http.client.HTTPConnection(GATEWAY, 80, TIMEOUT)),
    "published": lambda: new_connections(http.client.HTTPConnection("127.0.0.1", 8081, TIMEOUT)),
    "keep-alive": keep_alive,
    "grpc": calls,
    "websocket": messages,
    "dns": lambda: lookups(socket.SOCK_DGRAM),
    "dns-tcp": lambda: lookups(socket.SOCK_STREAM),
}
successes = dict.fromkeys(sys.argv[2:], 0)


def repeat(name: str) -> None:
    while True:
        try:
            for _ in PROBES[name]():
                successes[name] += 1
                time.sleep(INTERVAL)
        except Exception as error:
            os.write(1, f"failed {name}: {error!r}\n".encode())
            time.sleep(0.5)


def main() -> None:
    for name in successes:
        threading.Thread(target=repeat, args=[name], daemon=True).start()

    while True:
        before = dict(successes)
        while any(successes[name] < count + 3 for name, count in before.items()):
            time.sleep(INTERVAL)
        os.write(1, b"round\n")


main()
