"""The proxy under test, and HTTP/1 on a socket."""

import io
import socket
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import grpc

LOOPBACK = "127.0.0.1"
# Seconds; more than any timeout of the proxies.
PATIENCE = 120


@dataclass
class Proxy:
    http: int
    h2c: int
    https: int

    def send(self, data: bytes, port: int | None = None) -> socket.socket:
        connection = socket.create_connection((LOOPBACK, port or self.http), PATIENCE)
        connection.sendall(data)
        return connection

    def channel(self, host: str = "rpc") -> Any:
        """A gRPC channel with a connection of its own."""
        options = [
            ("grpc.default_authority", host),
            ("grpc.use_local_subchannel_pool", 1),
            ("grpc.enable_http_proxy", 0),
        ]
        return grpc.insecure_channel(f"{LOOPBACK}:{self.h2c}", options)


Case = Callable[[Proxy], object]


def head(*lines: str) -> bytes:
    return "\r\n".join([*lines, "", ""]).encode("latin-1")


def chunked(body: bytes, size: int = 5000) -> bytes:
    chunks = [body[at : at + size] for at in range(0, len(body), size)]
    return b"".join(b"%x\r\n%s\r\n" % (len(chunk), chunk) for chunk in [*chunks, b""])


def digest(body: bytes) -> str:
    return f"{len(body)}:{zlib.crc32(body):x}"


def read_head(reader: io.BufferedIOBase) -> list[str]:
    lines = []
    while line := reader.readline().rstrip(b"\r\n"):
        lines.append(line.decode("latin-1"))
    return lines


def header(lines: list[str], name: str) -> str:
    values = (line.split(":", 1)[1] for line in lines if line.lower().startswith(name + ":"))
    return next(values, "").strip()


def read_body(reader: io.BufferedIOBase, lines: list[str]) -> bytes:
    """Raises EOFError for a truncated body."""
    if not header(lines, "transfer-encoding"):
        length = int(header(lines, "content-length") or 0)
        body = reader.read(length)
        if len(body) < length:
            raise EOFError
        return body

    body = b""
    while line := reader.readline():
        size = int(line, 16)
        if size == 0:
            read_head(reader)
            return body
        body += reader.read(size + 2)[:size]
    raise EOFError
