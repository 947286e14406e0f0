"""The servers behind the proxy: a scripted HTTP/1 server, grpcio and websockets."""

import asyncio
import itertools
import queue
import socket
import socketserver
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import grpc
import websockets
from wire import LOOPBACK, head, header, read_body, read_head

SCRIPTS: dict[str, "Script"] = {}
NUMBERS = itertools.count()
# A server stops when it is collected.
GRPC_SERVERS: list[object] = []


class Script:
    """The backend's part in one case. A request selects it with `self.header`."""

    def __init__(self, respond: Callable[[socket.socket], object] = lambda _: None) -> None:
        self.respond = respond
        self.request: tuple[list[str], bytes] | None = None
        self.started = threading.Event()
        self.ended = threading.Event()

        self.key = str(next(NUMBERS))
        self.header = f"Script: {self.key}"
        SCRIPTS[self.key] = self

    def get(self) -> bytes:
        return head("GET / HTTP/1.1", "Host: web", self.header)


def send_forever(connection: socket.socket) -> None:
    connection.sendall(head("HTTP/1.1 200 OK"))
    while True:
        connection.sendall(bytes(65536))


class Handler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        lines = read_head(self.rfile)
        if not lines:
            return

        script = SCRIPTS[header(lines, "script")]
        script.started.set()
        with suppress(OSError, EOFError):
            script.request = lines, read_body(self.rfile, lines)
            script.respond(self.connection)
        script.ended.set()


def start_http() -> int:
    socketserver.ThreadingTCPServer.request_queue_size = 128
    server = socketserver.ThreadingTCPServer((LOOPBACK, 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_address[1]


def echo(requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
    yield from requests


def fail(requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
    yield from requests
    context.set_trailing_metadata([("detail-bin", b"\0\xff")])
    context.abort(grpc.StatusCode.NOT_FOUND, "no such thing")


def feed(requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
    context.add_callback(SCRIPTS[next(requests).decode()].ended.set)
    while True:
        yield bytes(65536)


def pause(requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
    yield b"first"
    time.sleep(int(next(requests)))
    yield b"last"


def start_grpc(max_streams: int) -> int:
    methods = [echo, fail, feed, pause]
    handlers = {it.__name__: grpc.stream_stream_rpc_method_handler(it) for it in methods}
    service = grpc.method_handlers_generic_handler("t", handlers)
    options = [("grpc.max_concurrent_streams", max_streams)]

    server = grpc.server(ThreadPoolExecutor(200), [service], options=options)
    port: int = server.add_insecure_port(f"{LOOPBACK}:0")
    server.start()
    GRPC_SERVERS.append(server)
    return port


def start_websockets() -> int:
    ports: queue.Queue[int] = queue.Queue()

    async def handle(connection: Any) -> None:
        async for message in connection:
            if message == "close":
                await connection.close(4000, "as asked")
                return
            elif message == "vanish":
                connection.transport.abort()
                return
            else:
                await connection.send(message)

    async def serve() -> None:
        server = await websockets.serve(
            handle, LOOPBACK, 0, subprotocols=["chat"], ping_interval=None
        )
        ports.put(next(iter(server.sockets)).getsockname()[1])
        await asyncio.Future()

    threading.Thread(target=asyncio.run, args=[serve()], daemon=True).start()
    return ports.get()
