"""Fixed and generated messages. An answer shows what the backend and the client received."""

import io
import random
import subprocess
from dataclasses import dataclass, field
from functools import partial
from urllib.parse import unquote_to_bytes

from backends import Script
from wire import LOOPBACK, Case, Proxy, chunked, digest, head, read_body, read_head

# The headers of one hop, and those that only one of the two configurations adds.
IGNORED = (
    "connection content-length date host script server strict-transport-security "
    "transfer-encoding x-forwarded- x-real-ip x-request-id x-scheme"
).split()
NAMES = "SOAPAction ETag x-lower X-UPPER X-Twice X-Twice Remote_User X.Dot Cache-Control".split()
VALUES = ["1", "a, b", '"q"', "a\tb", "caf\xe9", "a=b; c"]
SEGMENTS = 'a B.c ~d %20 %2F a;b `e` {f} [g] <h> "i" j|k ^ @: caf\xc3\xa9'.split(" ")
QUERIES = ["", "?", "?a=b&c", '?a="b"', "?<a>", "?a[]=`", "?%zz", "?a=/../?"]
SIZES = [0, 1, 100, 8192, 16383, 16384, 70000, 400000]


@dataclass
class Exchange:
    method: str = "GET"
    target: str = "/"
    headers: list[str] = field(default_factory=list)
    body: bytes = b""
    status: int = 200
    response_headers: list[str] = field(default_factory=list)
    response_body: bytes = b""

    def script(self) -> Script:
        lines = [f"HTTP/1.1 {self.status} X", "Connection: close", *self.response_headers]
        return Script(lambda connection: connection.sendall(head(*lines) + self.response_body))


def shown(lines: list[str]) -> list[str]:
    kept = [line for line in lines[1:] if not line.lower().startswith(tuple(IGNORED))]
    return sorted(kept, key=lambda line: line.split(":")[0].lower())


def describe(script: Script, lines: list[str], body: bytes) -> str:
    status = lines[0].split()[1]
    if script.request is None or status == "502":
        return status

    request, upload = script.request
    method, target, _ = request[0].split(" ")
    # The gateway escapes some raw characters. Only an escaped slash has another meaning.
    decoded = unquote_to_bytes(target.replace("%2F", "%252F").encode("latin-1"))
    return f"{method} {decoded!r} {shown(request)!a} {digest(upload)} -> {status} {shown(lines)!a} {digest(body)}"


def http1(exchanges: list[Exchange], proxy: Proxy) -> str:
    """Sends all requests on one connection."""
    answers = []
    with proxy.send(b"") as connection, connection.makefile("rb") as reader:
        for it in exchanges:
            script = it.script()
            first = f"{it.method} {it.target} HTTP/1.1"
            connection.sendall(head(first, "Host: web", script.header, *it.headers) + it.body)

            lines = read_head(reader)
            while lines[0].split()[1] == "100":
                lines = read_head(reader)
            is_empty = it.method == "HEAD" or it.status in (204, 304)
            answers.append(describe(script, lines, b"" if is_empty else read_body(reader, lines)))
    return " | ".join(answers)


def http2(it: Exchange, proxy: Proxy) -> str:
    script = it.script()
    command = ["curl", "-sik", "--http2", "--noproxy", "*", "--request-target", it.target]
    command += ["--connect-to", f"::{LOOPBACK}:{proxy.https}", "https://web/"]
    command += ["--head"] if it.method == "HEAD" else ["-X", it.method]
    command += ["-T", "-"] if it.body else []
    for line in [script.header, "User-Agent:", "Accept:", "Expect:", *it.headers]:
        command += ["-H", line]

    arguments = [word.encode("latin-1") for word in command]
    curl = subprocess.run(arguments, input=it.body, capture_output=True)
    if curl.returncode:
        return f"curl error {curl.returncode}"

    reader = io.BytesIO(curl.stdout)
    return describe(script, read_head(reader), reader.read())


def frame(rng: random.Random, headers: list[str], body: bytes) -> bytes:
    if rng.random() < 0.5:
        headers.append(f"Content-Length: {len(body)}")
        return body

    headers.append("Transfer-Encoding: chunked")
    return chunked(body, rng.choice([700, 5000, 100000]))


def generate(rng: random.Random, is_http2: bool) -> Exchange:
    def headers() -> list[str]:
        return [f"{name}: {rng.choice(VALUES)}" for name in rng.sample(NAMES, rng.randrange(4))]

    it = Exchange(
        method=rng.choice("GET GET HEAD POST PUT PATCH DELETE OPTIONS PROPFIND".split()),
        target="/" + "/".join(rng.choices(SEGMENTS, k=rng.randrange(3))) + rng.choice(QUERIES),
        headers=headers(),
        status=rng.choice([200, 200, 201, 204, 304, 404, 418, 500]),
        response_headers=headers(),
    )

    if it.method != "HEAD" and rng.random() < 0.6:
        body = rng.randbytes(rng.choice(SIZES))
        it.body = body if is_http2 else frame(rng, it.headers, body)

    body = rng.randbytes(rng.choice(SIZES))
    if rng.random() < 0.8:
        body = frame(rng, it.response_headers, body)
    if it.method != "HEAD" and it.status not in (204, 304):
        it.response_body = body
    return it


BOTH_VERSIONS = {
    "header case": Exchange(headers=["SOAPAction: a"], response_headers=["X-UPPER: b"]),
    "underscore": Exchange(headers=["Remote_User: admin"]),
    "204 with a length": Exchange(status=204, response_headers=["Content-Length: 5"]),
    "quotes in the query": Exchange(target='/?a="b"'),
    "Latin-1 query": Exchange(target="/?a=caf\xe9"),
    "backtick in the path": Exchange(target="/a`b"),
}
HTTP1_ONLY = {
    "chunked GET": Exchange(headers=["Transfer-Encoding: chunked"], body=chunked(b"query")),
    "100-continue": Exchange("PUT", "/", ["Expect: 100-continue", "Content-Length: 1"], b"a"),
    "brackets in a request header": Exchange(headers=["X-A[b]: 1", "X-B: 2"]),
    "parentheses in a response header": Exchange(response_headers=["X-Info(a): 1", "X-B: 2"]),
    "space after a request header's name": Exchange(headers=["Content-Length : 1"], body=b"a"),
    "space after a response header's name": Exchange(response_headers=["X-A : 1"]),
    "folded request header": Exchange(headers=["X-A: 1", " 2"]),
    "two request lengths": Exchange(headers=["Content-Length: 1", "Content-Length: 2"]),
    "two response lengths": Exchange(response_headers=["Content-Length: 1", "Content-Length: 2"]),
    "control character in the path": Exchange(target="/a\x01"),
}


def cases(seed: int) -> dict[str, Case]:
    found: dict[str, Case] = {}
    for name, exchange in (BOTH_VERSIONS | HTTP1_ONLY).items():
        found[f"HTTP/1 {name}"] = partial(http1, [exchange])
    for name, exchange in BOTH_VERSIONS.items():
        found[f"HTTP/2 {name}"] = partial(http2, exchange)

    rng = random.Random(seed)
    for number in range(40):
        found[f"HTTP/1 {number}"] = partial(
            http1, [generate(rng, is_http2=False) for _ in range(2)]
        )
    for number in range(25):
        found[f"HTTP/2 {number}"] = partial(http2, generate(rng, is_http2=True))
    return found
