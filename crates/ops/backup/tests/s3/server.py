"""An S3 server that enforces the rules of Amazon's API reference: server.py LOG [FAULT...].

It prints its URL, and appends a line of JSON to LOG for each request. The access key is `id` with
the secret `secret`. Every bucket exists, and has Object Lock, so a part needs Content-MD5.

Faults that strike once, for an OPERATION of create, part, complete, abort, get, head, list or delete:
  lost-OPERATION      it succeeds, but the connection closes without a response
  stall-OPERATION     the server goes silent; for get, in the middle of the body
  cut-get             the connection closes in the middle of the body
  error-complete      status 200 with InternalError in the body
  forget-complete     the upload is gone before its completion
  deny-OPERATION      AccessDenied
Faults that last:
  slow-complete       three seconds of white space precede the result
  empty-token         the last page of a listing has an empty continuation token, as on Baidu's BOS
  page-size=N         listings have short pages
  other-secret, skewed-clock, no-list-permission
The request `INJECT /FAULT` adds a fault.
"""

import base64
import hashlib
import hmac
import json
import re
import sys
import threading
import time
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote, unquote
from xml.etree import ElementTree
from xml.sax.saxutils import escape

MIN_PART, MAX_PART, MAX_PARTS = 5 << 20, 5 << 30, 10_000
MAX_SKEW_SECONDS = 15 * 60
AUTHORIZATION = r"AWS4-HMAC-SHA256 Credential=(.*?)/(.*?), ?SignedHeaders=(.*?), ?Signature=(.*)"

faults = sys.argv[2:]
objects = {}
uploads = {}


class Refusal(Exception):
    """Its arguments are a status, an error code and a message."""

    def xml(self):
        return f"<Error><Code>{self.args[1]}</Code><Message>{self.args[2]}</Message></Error>"


def require(condition, status, code, message=""):
    if not condition:
        raise Refusal(status, code, message)


def strikes(fault):
    is_pending = fault in faults
    if is_pending:
        faults.remove(fault)
    return is_pending


def etag(content):
    return f'"{hashlib.md5(content).hexdigest()}"'


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def do_INJECT(self):
        faults.append(self.path[1:])

    def serve(self):
        path, _, query = self.path.partition("?")
        pairs = (pair.partition("=") for pair in query.split("&") if pair)
        self.query = {unquote(name): unquote(value) for name, _, value in pairs}
        self.resource = unquote(path)
        self.key = self.resource[1:].partition("/")[2]
        self.body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.operation = self.find_operation()
        self.record()

        if self.operation != "get" and strikes(f"stall-{self.operation}"):
            threading.Event().wait()
        try:
            self.authenticate()
            self.check_body()
            require(not strikes(f"deny-{self.operation}"), 403, "AccessDenied", "Access Denied")
            getattr(self, self.operation)()
        except Refusal as refusal:
            self.respond(refusal.args[0], refusal.xml())

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def find_operation(self):
        if "uploadId" in self.query:
            return {"PUT": "part", "POST": "complete", "DELETE": "abort"}[self.command]
        if "uploads" in self.query:
            return "create"
        return "list" if "list-type" in self.query else self.command.lower()

    def record(self):
        request = {
            "operation": self.operation,
            "method": self.command,
            "target": self.path,
            "headers": {name.lower(): value for name, value in self.headers.items()},
            "size": len(self.body),
            "body": self.body.hex() if len(self.body) < 1 << 16 else None,
        }
        with open(sys.argv[1], "a") as log:
            log.write(json.dumps(request) + "\n")

    def authenticate(self):
        fields = re.fullmatch(AUTHORIZATION, self.headers.get("authorization", ""))
        require(fields, 400, "AuthorizationHeaderMalformed")
        key_id, scope, signed, signature = fields.groups()
        require(key_id == "id", 403, "InvalidAccessKeyId")

        stamp = self.headers.get("x-amz-date", "")
        expected_scope = f"{stamp[:8]}/us-east-1/s3/aws4_request"
        require(scope == expected_scope, 400, "AuthorizationHeaderMalformed")
        sent = datetime.strptime(stamp, "%Y%m%dT%H%M%SZ").replace(tzinfo=UTC).timestamp()
        clock = time.time() + 3600 * ("skewed-clock" in faults)
        require(abs(clock - sent) <= MAX_SKEW_SECONDS, 403, "RequestTimeTooSkewed")

        names = {name.lower() for name in self.headers}
        needed = {it for it in names if it.startswith("x-amz-") or it in ("host", "content-md5")}
        unsigned = sorted(needed - set(signed.split(";")))
        require(not unsigned, 403, "AccessDenied", f"Headers were not signed: {unsigned}")

        require("x-amz-content-sha256" in names, 400, "InvalidRequest")
        require(signature == self.signature(stamp, scope, signed), 403, "SignatureDoesNotMatch")

    def signature(self, stamp, scope, signed):
        query = sorted((quote(name, ""), quote(value, "")) for name, value in self.query.items())
        canonical = [
            self.command,
            quote(self.resource),
            "&".join(map("=".join, query)),
            *(f"{name}:{self.headers.get(name, '')}" for name in sorted(signed.split(";"))),
            "",
            signed,
            self.headers["x-amz-content-sha256"],
        ]
        digest = hashlib.sha256("\n".join(canonical).encode()).hexdigest()

        key = b"AWS4other" if "other-secret" in faults else b"AWS4secret"
        for text in [*scope.split("/"), f"AWS4-HMAC-SHA256\n{stamp}\n{scope}\n{digest}"]:
            key = hmac.digest(key, text.encode(), "sha256")
        return key.hex()

    def check_body(self):
        has_length = "content-length" in self.headers or self.command not in ("PUT", "POST")
        require(has_length, 411, "MissingContentLength")
        sha256 = hashlib.sha256(self.body).hexdigest()
        require(self.headers["x-amz-content-sha256"] == sha256, 400, "XAmzContentSHA256Mismatch")
        md5 = base64.b64encode(hashlib.md5(self.body).digest()).decode()
        require(self.headers.get("content-md5", md5) == md5, 400, "BadDigest")

    def respond(self, status, body=b"", headers=()):
        if strikes(f"lost-{self.operation}"):
            self.close_connection = True
            return

        body = body.encode() if isinstance(body, str) else body
        pauses = 12 if self.operation == "complete" and "slow-complete" in faults else 0
        self.send_response(status)
        for name, value in [("content-length", pauses + len(body)), *headers]:
            self.send_header(name, value)
        self.end_headers()

        for _ in range(pauses):
            self.wfile.write(b" ")
            time.sleep(0.25)
        if self.operation == "get" and status < 300:
            self.send_content(body)
        elif self.command != "HEAD":
            self.wfile.write(body)

    def send_content(self, content):
        self.wfile.write(content[: len(content) // 2])
        if strikes("stall-get"):
            threading.Event().wait()
        if strikes("cut-get"):
            self.close_connection = True
        else:
            self.wfile.write(content[len(content) // 2 :])

    def create(self):
        upload = f"{time.time_ns()}+/="
        uploads[self.key, upload] = {}
        root = "InitiateMultipartUploadResult"
        self.respond(200, f"<{root}><UploadId>{upload}</UploadId></{root}>")

    def find_upload(self):
        upload = (self.key, self.query["uploadId"])
        require(upload in uploads, 404, "NoSuchUpload")
        return upload

    def part(self):
        parts = uploads[self.find_upload()]
        number = int(self.query["partNumber"])
        require(1 <= number <= MAX_PARTS, 400, "InvalidArgument")
        require(len(self.body) <= MAX_PART, 400, "EntityTooLarge")
        require("content-md5" in self.headers, 400, "InvalidRequest", "Content-MD5 is required")
        parts[number] = self.body
        self.respond(200, headers=[("etag", etag(self.body))])

    def complete(self):
        if strikes("forget-complete"):
            del uploads[self.find_upload()]
        upload = self.find_upload()

        # S3 sends the status before it knows the outcome.
        try:
            require(not strikes("error-complete"), 500, "InternalError")
            objects[self.key] = self.join(uploads[upload])
        except Refusal as refusal:
            return self.respond(200, refusal.xml())
        del uploads[upload]
        root = "CompleteMultipartUploadResult"
        self.respond(200, f"<{root}><Key>{escape(self.key)}</Key></{root}>")

    def join(self, parts):
        listed = ElementTree.fromstring(self.body or b"<a/>").findall("{*}Part")
        numbers = [int(part.findtext("{*}PartNumber")) for part in listed]
        require(listed, 400, "MalformedXML")
        require(numbers == sorted(set(numbers)), 400, "InvalidPartOrder")
        for number, part in zip(numbers, listed, strict=True):
            is_known = number in parts and etag(parts[number]) == part.findtext("{*}ETag")
            require(is_known, 400, "InvalidPart")

        sizes = {len(parts[number]) for number in numbers[:-1]}
        require(all(size >= MIN_PART for size in sizes), 400, "EntityTooSmall")
        require(len(sizes) <= 1, 400, "InvalidPart", "Cloudflare R2 requires equal parts")
        return b"".join(parts[number] for number in numbers)

    def abort(self):
        del uploads[self.find_upload()]
        self.respond(204)

    def get(self):
        require(self.key in objects or "no-list-permission" not in faults, 403, "AccessDenied")
        require(self.key in objects, 404, "NoSuchKey")
        content = objects[self.key]
        tag = etag(content)
        require(self.headers.get("if-match", tag) == tag, 412, "PreconditionFailed")
        if "range" not in self.headers:
            return self.respond(200, content, [("etag", tag)])

        first, last = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers["range"]).groups()
        first, last = int(first), min(int(last or len(content)), len(content) - 1)
        require(first < len(content), 416, "InvalidRange")
        headers = [("etag", tag), ("content-range", f"bytes {first}-{last}/{len(content)}")]
        self.respond(206, content[first : last + 1], headers)

    head = get

    def delete(self):
        objects.pop(self.key, None)
        self.respond(204)

    def list(self):
        require("no-list-permission" not in faults, 403, "AccessDenied")
        after = base64.b64decode(self.query.get("continuation-token", "")).decode()
        prefix = self.query.get("prefix", "")
        keys = [key for key in sorted(objects) if key.startswith(prefix) and key > after]
        short = [int(it.partition("=")[2]) for it in faults if it.startswith("page-size=")]
        page = keys[: min(1000, int(self.query.get("max-keys", 1000)), *short)]

        is_truncated = len(page) < len(keys)
        xml = f"<IsTruncated>{str(is_truncated).lower()}</IsTruncated>"
        xml += "".join(f"<Contents><Key>{escape(key)}</Key></Contents>" for key in page)
        if is_truncated or "empty-token" in faults:
            token = base64.b64encode(page[-1].encode()).decode() if is_truncated else ""
            xml += f"<NextContinuationToken>{token}</NextContinuationToken>"
        self.respond(200, f"<ListBucketResult>{xml}</ListBucketResult>")


server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
print(f"http://127.0.0.1:{server.server_port}", flush=True)
server.serve_forever()
