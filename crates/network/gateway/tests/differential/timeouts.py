"""Peers that stay silent for over a minute. All cases run at once."""

import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from backends import Script, send_forever
from peers import call, open_call, websocket
from wire import PATIENCE, Case, Proxy, head, read_head

# The preface and an empty SETTINGS frame.
HTTP2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"
QUIET = 100


def timed(wait: Callable[[], object]) -> str:
    began = time.monotonic()
    result = wait()
    return f"{result}, {'after a minute' if time.monotonic() - began > 50 else 'early'}"


def until_closed(connection: socket.socket) -> str:
    with suppress(ConnectionError, ssl.SSLError):
        while connection.recv(65536):
            pass
    return "closed"


def silent_after(data: bytes, proxy: Proxy) -> str:
    connection = proxy.send(data, proxy.h2c if data.startswith(b"PRI") else proxy.http)
    return timed(lambda: until_closed(connection))


def silent_after_tls(proxy: Proxy) -> str:
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    connection = context.wrap_socket(proxy.send(b"", proxy.https), server_hostname="web")
    return timed(lambda: until_closed(connection))


def unread_download(proxy: Proxy) -> str:
    script = Script(send_forever)
    with proxy.send(script.get()):
        return timed(lambda: script.ended.wait(PATIENCE))


def slow_download(proxy: Proxy) -> bool:
    script = Script(send_forever)
    with proxy.send(script.get()) as connection:
        for _ in range(QUIET):
            connection.recv(65536)
            time.sleep(1)
        return not script.ended.is_set()


def unread_grpc_stream(proxy: Proxy) -> bool:
    script = Script()
    with proxy.channel("default-timeouts") as channel:
        _responses = open_call(channel, "feed", script.key.encode())
        return script.ended.wait(PATIENCE)


def silent_backend(proxy: Proxy) -> str:
    reader = proxy.send(Script(until_closed).get()).makefile("rb")
    return timed(lambda: read_head(reader)[0].split()[1])


def quiet_grpc_streams(proxy: Proxy) -> object:
    with proxy.channel("narrow") as channel:
        calls = [open_call(channel, "pause", b"%d" % QUIET)]
        calls += [call(channel, "pause", b"%d" % QUIET) for _ in range(2)]
        return [next(it for it in responses if it != b"first") for responses in calls]


CASES: dict[str, Case] = {
    "silent client": partial(silent_after, b""),
    "silent in the headers": partial(silent_after, b"GET / HTTP/1.1\r\nHo"),
    "silent after a response": partial(
        silent_after, Script(lambda it: it.sendall(head("HTTP/1.1 200 OK"))).get()
    ),
    "silent in the HTTP/2 preface": partial(silent_after, HTTP2[:10]),
    "silent after the HTTP/2 preface": partial(silent_after, HTTP2),
    "silent after the TLS handshake": silent_after_tls,
    "unread download ends": unread_download,
    "slow download goes on": slow_download,
    "unread gRPC stream ends": unread_grpc_stream,
    "silent backend": silent_backend,
    "quiet gRPC streams": quiet_grpc_streams,
    "quiet WebSocket": partial(websocket, "close", QUIET),
}
