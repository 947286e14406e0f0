"""A client of exec, attach and port-forward that speaks each subprotocol, and can leave in any way."""

import base64
import fcntl
import socket
import ssl
import struct
import termios
import time
import zlib
from collections import defaultdict

from client import PATIENCE, wait_until

STDIN, STDOUT, STDERR, STATUS = range(4)
SPDY = "SPDY/3.1"
TUNNEL = "SPDY/3.1+portforward.k8s.io"
CHUNK = 32 << 10


class Refused(Exception):
    pass


class Connection:
    """An upgraded connection to the API server."""

    def __init__(self, api, path, headers):
        tcp = socket.create_connection((api.url.hostname, api.url.port), PATIENCE)
        self.socket = api.tls.wrap_socket(tcp)
        headers = {"Host": api.url.netloc, "Connection": "Upgrade", **api.headers, **headers}
        lines = [f"GET {path} HTTP/1.1", *(f"{name}: {text}" for name, text in headers.items())]
        self.write("\r\n".join([*lines, "", ""]).encode())

        head = b""
        while not head.endswith(b"\r\n\r\n"):
            head += self.read(1)
        if not head.startswith(b"HTTP/1.1 101"):
            self.socket.close()
            raise Refused(head)

    def write(self, data):
        self.socket.sendall(data)

    def read(self, count):
        data = b""
        while len(data) < count:
            if not (more := self.socket.recv(count - len(data))):
                raise EOFError
            data += more
        return data

    def queued(self, request):
        return struct.unpack("i", fcntl.ioctl(self.socket, request, bytes(4)))[0]

    def fall_behind(self):
        """Reads nothing until the socket takes no more."""
        before = 0
        while not before or before != self.queued(termios.FIONREAD):
            wait_until("there is output", lambda: self.queued(termios.FIONREAD))
            before = self.queued(termios.FIONREAD)
            time.sleep(0.3)

    def leave(self, way):
        if way == "closes":
            self.say_goodbye()
        # A closed socket with unread data drops what it has not sent, which no server can prevent.
        wait_until("the API server has the input", lambda: not self.queued(termios.TIOCOUTQ))

        if way == "half-closes TCP":
            self.socket.shutdown(socket.SHUT_WR)
            return
        if way == "vanishes":
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.close()

    def say_goodbye(self):
        self.write(spdy_control(7, bytes(8)))


class WebSocket(Connection):
    def __init__(self, api, path, protocol):
        headers = {
            "Upgrade": "websocket",
            "Sec-WebSocket-Version": "13",
            "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
            **({"Sec-WebSocket-Protocol": protocol} if protocol else {}),
        }
        super().__init__(api, path, headers)

    def send(self, payload, opcode=2):
        """The mask is zero."""
        size = len(payload)
        length = bytes([0x80 | size]) if size < 126 else struct.pack(">BH", 0x80 | 126, size)
        self.write(bytes([0x80 | opcode]) + length + bytes(4) + payload)

    def receive(self):
        """The next data message."""
        while True:
            first, size = self.read(2)
            if size >= 126:
                size = int.from_bytes(self.read(2 if size == 126 else 8), "big")
            payload = self.read(size)
            if first & 15 == 8:
                raise EOFError
            if first & 15 in (1, 2):
                return payload

    def say_goodbye(self):
        self.send(struct.pack(">H", 1000), opcode=8)


class Session:
    """Numbered channels over a connection."""

    def __init__(self, connection):
        self.connection = connection
        self.received = defaultdict(bytearray)

    def send(self, channel, data):
        for start in range(0, len(data), CHUNK):
            self.send_chunk(channel, data[start : start + CHUNK])

    def receive_until(self, is_done):
        while not is_done():
            self.receive_one()

    def receive_all(self):
        """Reads until the server has ended the session."""
        try:
            self.receive_until(self.has_ended)
        except (EOFError, ssl.SSLEOFError):
            pass

    def has_ended(self):
        return False


class Channels(Session):
    """The WebSocket channel protocols."""

    def __init__(self, api, path, protocol):
        super().__init__(WebSocket(api, path, protocol))
        self.is_base64 = "base64" in protocol

    def send_chunk(self, channel, data):
        if self.is_base64:
            self.connection.send(b"%d" % channel + base64.b64encode(data), opcode=1)
        else:
            self.connection.send(bytes([channel]) + data)

    def half_close(self, channel):
        self.connection.send(bytes([255, channel]))

    def receive_one(self):
        message = self.connection.receive()
        if self.is_base64:
            self.received[int(message[:1])] += base64.b64decode(message[1:])
        else:
            self.received[message[0]] += message[1:]


def spdy_control(kind, body):
    return struct.pack(">HHI", 0x8003, kind, len(body)) + body


class Spdy(Session):
    """SPDY/3.1, alone or in a WebSocket. `streams` has the headers of each channel's stream."""

    def __init__(self, api, path, protocol, version, streams):
        if protocol == TUNNEL:
            super().__init__(WebSocket(api, path, TUNNEL))
            self.write = self.connection.send
        else:
            headers = {"Upgrade": SPDY, "X-Stream-Protocol-Version": version}
            super().__init__(Connection(api, path, headers))
            self.write = self.connection.write
        self.is_tunnel = protocol == TUNNEL
        self.unread = b""
        self.ids = {}
        self.replied = set()
        self.ended = set()
        self.deflate = zlib.compressobj()

        for channel, headers in streams.items():
            self.open(channel, headers)
        self.outputs = {self.ids[at] for at in streams if streams[at]["streamtype"] != "stdin"}

    def open(self, channel, headers):
        stream = self.ids[channel] = 2 * len(self.ids) + 1
        words = [word.encode() for pair in headers.items() for word in pair]
        block = struct.pack(">I", len(headers))
        block += b"".join(struct.pack(">I", len(word)) + word for word in words)
        block = self.deflate.compress(block) + self.deflate.flush(zlib.Z_SYNC_FLUSH)
        self.write(spdy_control(1, struct.pack(">IIH", stream, 0, 0) + block))
        self.receive_until(lambda: stream in self.replied)

    def send_chunk(self, channel, data, flags=0):
        self.write(struct.pack(">II", self.ids[channel], flags << 24 | len(data)) + data)

    def half_close(self, channel):
        self.send_chunk(channel, b"", flags=1)

    def reset(self, channel):
        self.write(spdy_control(3, struct.pack(">II", self.ids[channel], 5)))

    def read(self, count):
        if not self.is_tunnel:
            return self.connection.read(count)
        while len(self.unread) < count:
            self.unread += self.connection.receive()
        data, self.unread = self.unread[:count], self.unread[count:]
        return data

    def receive_one(self):
        first, second = struct.unpack(">II", self.read(8))
        body = self.read(second & 0xFFFFFF)
        if first == 0x80030002:
            self.replied.add(int.from_bytes(body[:4], "big"))
        elif first == 0x80030003:
            self.ended.add(int.from_bytes(body[:4], "big"))
        elif first in self.ids.values():
            channel = next(at for at, stream in self.ids.items() if stream == first)
            self.received[channel] += body
            if second >> 24 & 1:
                self.ended.add(first)

    def has_ended(self):
        return self.outputs <= self.ended
