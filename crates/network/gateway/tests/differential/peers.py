"""Real gRPC and WebSocket programs, and peers that are slow or vanish."""

import asyncio
import http.client
import queue
import socket
import struct
import threading
import time
from contextlib import suppress
from functools import partial
from typing import Any

import grpc
import websockets
from backends import Script, send_forever
from wire import LOOPBACK, PATIENCE, Case, Proxy, digest, head, read_body, read_head


def call(channel: Any, method: str, *messages: bytes) -> Any:
    return channel.stream_stream(f"/t/{method}")(iter(messages), timeout=PATIENCE)


def open_call(channel: Any, method: str, message: bytes) -> Any:
    """A call that has had its first response, and whose request stream stays open."""
    requests: queue.Queue[bytes] = queue.Queue()
    requests.put(message)
    responses = channel.stream_stream(f"/t/{method}")(
        iter(requests.get, None), timeout=2 * PATIENCE
    )
    next(responses)
    return responses


def grpc_echo(proxy: Proxy) -> object:
    with proxy.channel() as channel:
        return [digest(message) for message in call(channel, "echo", b"a", bytes(3 << 20), b"b")]


def grpc_error(proxy: Proxy) -> object:
    with proxy.channel() as channel:
        responses = call(channel, "fail", b"a")
        with suppress(grpc.RpcError):
            list(responses)
        return responses.code().name, responses.details(), dict(responses.trailing_metadata())


def grpc_cancel(proxy: Proxy) -> object:
    script = Script()
    with proxy.channel() as channel:
        open_call(channel, "feed", script.key.encode()).cancel()
        return script.ended.wait(PATIENCE)


def grpc_beside(host: str, method: str, proxy: Proxy) -> object:
    """Makes a call while twelve others are open and unread."""
    with proxy.channel(host) as channel:
        others = [open_call(channel, method, Script().key.encode()) for _ in range(12)]
        answer = [digest(message) for message in call(channel, "echo", bytes(3 << 20))]
        return answer, sum(other.is_active() for other in others)


def websocket(last: str, pause: int, proxy: Proxy) -> object:
    async def talk() -> object:
        peer = await websockets.connect(
            "ws://ws/",
            sock=proxy.send(b""),
            subprotocols=["chat"],
            ping_interval=None,
            open_timeout=PATIENCE,
        )
        await asyncio.sleep(pause)
        await (await peer.ping())

        for message in ["caf\xe9", bytes(range(256)) * 2000]:
            await peer.send(message)
            assert await peer.recv() == message

        await peer.send(last)
        await peer.wait_closed()
        return peer.subprotocol, peer.close_code, peer.close_reason

    return asyncio.run(talk())


def refused_upload(is_chunked: bool, proxy: Proxy) -> object:
    """http.client sends its whole body before it reads."""
    body = bytes(10 << 20)
    client = http.client.HTTPConnection(LOOPBACK, proxy.http, timeout=PATIENCE)
    client.request(
        "POST", "/", [body] if is_chunked else body, {"Host": "small", "Script": Script().key}
    )
    return client.getresponse().status


def drip(data: bytes, connection: socket.socket) -> None:
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for byte in data:
        connection.sendall(bytes([byte]))
        time.sleep(0.002)


def byte_by_byte(proxy: Proxy) -> object:
    script = Script(partial(drip, head("HTTP/1.1 200 OK") + b"slow"))
    request = head('PUT /?" HTTP/1.1', "Host: web", script.header, "A[]: 1", "Content-Length: 2")
    with proxy.send(b"") as connection, connection.makefile("rb") as reader:
        drip(request + b"<>", connection)
        return read_body(reader, read_head(reader)), script.request and script.request[1]


def backend_closes_before_the_response(proxy: Proxy) -> object:
    return read_head(proxy.send(Script().get()).makefile("rb"))[0]


def backend_closes_in_the_body(framing: str, proxy: Proxy) -> object:
    has_head = threading.Event()

    def respond(connection: socket.socket) -> None:
        connection.sendall(head("HTTP/1.1 200 OK", framing) + b"1\r\na\r\n")
        has_head.wait()

    reader = proxy.send(Script(respond).get()).makefile("rb")
    lines = read_head(reader)
    has_head.set()
    with suppress(EOFError):
        return read_body(reader, lines)
    return "truncated"


def http10_backend_resets_in_the_body(proxy: Proxy) -> object:
    has_head = threading.Event()

    def respond(connection: socket.socket) -> None:
        connection.sendall(head("HTTP/1.0 200 OK") + b"half")
        has_head.wait()
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        # The server would shut the socket down first, and so send a FIN.
        socket.close(connection.detach())

    reader = proxy.send(Script(respond).get()).makefile("rb")
    lines = read_head(reader)
    has_head.set()
    with suppress(EOFError):
        return lines[0], read_body(reader, lines)
    return lines[0], "truncated"


def client_leaves(script: Script, proxy: Proxy) -> object:
    with proxy.send(script.get()):
        script.started.wait(PATIENCE)
    return script.ended.wait(PATIENCE)


CASES: dict[str, Case] = {
    "gRPC stream": grpc_echo,
    "gRPC error": grpc_error,
    "gRPC cancellation reaches the backend": grpc_cancel,
    "gRPC beside paused readers": partial(grpc_beside, "rpc", "feed"),
    "gRPC beyond the backend's stream limit": partial(grpc_beside, "narrow", "echo"),
    "WebSocket that the backend closes": partial(websocket, "close", 0),
    "WebSocket whose backend vanishes": partial(websocket, "vanish", 0),
    "upload over the limit": partial(refused_upload, False),
    "chunked upload over the limit": partial(refused_upload, True),
    "byte by byte": byte_by_byte,
    "backend closes before the response": backend_closes_before_the_response,
    "backend closes in a body": partial(backend_closes_in_the_body, "Content-Length: 99"),
    "backend closes in chunks": partial(backend_closes_in_the_body, "Transfer-Encoding: chunked"),
    "HTTP/1.0 backend resets in a body": http10_backend_resets_in_the_body,
    "leaving client ends a download": partial(client_leaves, Script(send_forever)),
    "leaving client ends a wait": partial(client_leaves, Script(lambda it: it.recv(1))),
}
