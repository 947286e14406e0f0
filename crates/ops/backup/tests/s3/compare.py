"""Compares knarr's S3 requests with botocore's: compare.py URL LOG KEY.

LOG is that of the `server.py` at URL, after knarr has made the calls of `make_calls`.
"""

import base64
import hashlib
import json
import os
import sys
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit
from xml.etree import ElementTree

import botocore.session
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.exceptions import ClientError

URL, LOG, KEY = sys.argv[1:]
CREDENTIALS = Credentials("id", "secret", "to/ken+=")
CONTENT = b"".join(number.to_bytes(4, "big") for number in range(5000))

# The explained differences.
IGNORED_HEADERS = {
    # They name the client and count its attempts.
    "user-agent",
    "amz-sdk-invocation-id",
    "amz-sdk-request",
    # `identity`, which is what S3 sends without it.
    "accept-encoding",
    # Lets the server refuse a part before its body is sent.
    "expect",
    # They depend on the time. `check_signature` covers them.
    "x-amz-date",
    "authorization",
}
IGNORED_PARAMETERS = {
    # For keys with control characters, which XML 1.0 cannot hold. knarr's parser accepts those.
    "encoding-type",
}


def connect():
    os.environ.update(
        AWS_EC2_METADATA_DISABLED="true",
        AWS_CONFIG_FILE=os.devnull,
        AWS_SHARED_CREDENTIALS_FILE=os.devnull,
    )
    # The default, CRC32, is missing from many other servers. knarr sends Content-MD5.
    config = Config(
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
        proxies={},
    )
    return botocore.session.get_session().create_client(
        "s3",
        endpoint_url=URL,
        region_name="us-east-1",
        aws_access_key_id=CREDENTIALS.access_key,
        aws_secret_access_key=CREDENTIALS.secret_key,
        aws_session_token=CREDENTIALS.token,
        config=config,
    )


def md5(content):
    return base64.b64encode(hashlib.md5(content).digest()).decode()


def start_upload(key):
    target = {"Bucket": "bucket", "Key": key}
    return target | {"UploadId": s3.create_multipart_upload(**target)["UploadId"]}


def upload(key, *contents):
    target, parts = start_upload(key), []
    for number, body in enumerate(contents, 1):
        part = s3.upload_part(**target, PartNumber=number, Body=body, ContentMD5=md5(body))
        parts.append({"PartNumber": number, "ETag": part["ETag"]})
    s3.complete_multipart_upload(**target, MultipartUpload={"Parts": parts})


def refusal(call, *args, **kwargs):
    try:
        call(*args, **kwargs)
    except ClientError as error:
        return error.response["Error"]["Code"]


def make_calls():
    target = {"Bucket": "bucket", "Key": KEY}
    assert refusal(s3.head_object, **target) == "404"
    s3.abort_multipart_upload(**start_upload(KEY))
    upload(KEY, CONTENT)
    whole = s3.get_object(**target)
    assert whole["Body"].read() == CONTENT
    rest = f"bytes={len(CONTENT) // 2}-"
    s3.get_object(**target, Range=rest, IfMatch=whole["ETag"])["Body"].read()
    upload("a c", b"c")
    list(s3.get_paginator("list_objects_v2").paginate(Bucket="bucket", Prefix="a ", MaxKeys=200))
    s3.delete_object(**target)


def signed_headers(request):
    return request["headers"]["authorization"].split("SignedHeaders=")[1].split(",")[0].split(";")


def normalize(request):
    url = urlsplit(request["target"])
    query = dict(parse_qsl(url.query, keep_blank_values=True))
    query = {name: value for name, value in query.items() if name not in IGNORED_PARAMETERS}
    if "uploadId" in query:
        query["uploadId"] = "ID"
    headers = {name: it for name, it in request["headers"].items() if name not in IGNORED_HEADERS}
    if request["method"] == "DELETE":
        # urllib3 adds it. RFC 9110, section 8.6, advises against it for a request without content.
        headers.setdefault("content-length", "0")

    body = bytes.fromhex(request["body"])
    if request["operation"] == "complete":
        # The order of a part's elements is free.
        root = ElementTree.fromstring(body)
        body = root.tag, [(part.tag, {it.tag: it.text for it in part}) for part in root]
        del headers["x-amz-content-sha256"]
    return request["method"], url.path, query, headers, signed_headers(request), body


def check_signature(request):
    """botocore computes the same signature for a request of knarr."""
    headers = {name: request["headers"][name] for name in signed_headers(request)}
    again = AWSRequest(request["method"], URL + request["target"], headers)
    again.context["timestamp"] = headers["x-amz-date"]
    auth = S3SigV4Auth(CREDENTIALS, "s3", "us-east-1")
    signature = auth.signature(auth.string_to_sign(again, auth.canonical_request(again)), again)
    assert request["headers"]["authorization"].endswith(f"Signature={signature}"), request


def check_server_rules():
    """The server would have refused knarr's requests if they broke these rules."""
    part = start_upload("rules") | {"PartNumber": 1, "Body": b"a", "ContentMD5": md5(b"a")}
    assert refusal(s3.upload_part, **part | {"PartNumber": 10_001}) == "InvalidArgument"
    assert refusal(upload, "rules", b"a", b"b") == "EntityTooSmall"

    def add_unsigned_header(request, **_):
        request.headers["x-amz-meta-late"] = "1"

    s3.meta.events.register("before-send.s3.UploadPart", add_unsigned_header)
    assert refusal(s3.upload_part, **part) == "AccessDenied"


def read_log():
    return [json.loads(line) for line in Path(LOG).read_text().splitlines()]


s3 = connect()
ours = read_log()
make_calls()
theirs = read_log()[len(ours) :]

for our_request, their_request in zip(ours, theirs, strict=True):
    check_signature(our_request)
    both = normalize(our_request), normalize(their_request)
    assert both[0] == both[1], f"\nknarr:    {both[0][:-1]}\nbotocore: {both[1][:-1]}"
check_server_rules()
