"""A small Kubernetes API client."""

import base64
import http.client
import json
import os
import ssl
import tempfile
import threading
import time
import urllib.parse
from collections import defaultdict

import yaml

# The factor by which an emulated node is given more time.
SLOWDOWN = int(os.environ.get("SLOWDOWN", "1"))
# How long anything may take before a test gives up.
PATIENCE = 120 * SLOWDOWN


def spawn(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def wait_until(what, is_true):
    deadline = time.monotonic() + PATIENCE
    while not is_true():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting until {what}")
        time.sleep(0.1)


def status_message(text):
    """The message of a Status, or the text itself if it is none."""
    try:
        status = json.loads(text)
        return status.get("message") or status["status"]
    except (ValueError, KeyError, AttributeError):
        return text


class Client:
    """Connects as the first user of a kubeconfig. It does not verify the server."""

    def __init__(self, kubeconfig):
        with open(kubeconfig) as file:
            config = yaml.safe_load(file)
        self.url = urllib.parse.urlsplit(config["clusters"][0]["cluster"]["server"])
        self.local = threading.local()
        self.tls = ssl.create_default_context()
        self.tls.check_hostname = False
        self.tls.verify_mode = ssl.CERT_NONE
        user = config["users"][0]["user"]
        self.headers = {"Authorization": "Bearer " + user["token"]} if "token" in user else {}
        if "client-certificate-data" in user:
            with tempfile.NamedTemporaryFile() as file:
                for key in "client-certificate-data", "client-key-data":
                    file.write(base64.b64decode(user[key]) + b"\n")
                file.flush()
                self.tls.load_cert_chain(file.name)

    def connect(self):
        return http.client.HTTPSConnection(self.url.hostname, self.url.port, context=self.tls)

    def thread_connection(self):
        """This thread's connection, replaced long before the server would close it as idle."""
        if time.monotonic() > getattr(self.local, "expiry", 0):
            self.local.connection, self.local.expiry = self.connect(), time.monotonic() + 10
        return self.local.connection

    def open(self, method, path, body=None, headers=None, connection=None):
        connection = connection or self.connect()
        headers = {"Content-Type": "application/json", **self.headers, **(headers or {})}
        connection.request(method, path, body and json.dumps(body), headers)
        return connection.getresponse()

    def send(self, method, path, body=None, headers=None):
        """Returns the status code and the body."""
        with self.open(method, path, body, headers, self.thread_connection()) as response:
            return response.status, response.read().decode(errors="replace")

    def request(self, method, path, body=None, headers=None):
        """Returns the decoded body of a request that must succeed."""
        code, text = self.send(method, path, body, headers)
        if not 200 <= code < 300:
            raise RuntimeError(f"{method} {path}: {code} {status_message(text)}")
        return json.loads(text)

    def watch(self, path):
        """Yields the type and the object of each event, starting with the existing objects."""
        version = "0"
        while True:
            for line in self.open("GET", f"{path}?watch=true&resourceVersion={version}"):
                event = json.loads(line)
                version = event["object"]["metadata"]["resourceVersion"]
                yield event["type"], event["object"]

    def exec(self, pod_path, container, command):
        """Returns a command's output and the message of its final Status."""
        query = {"container": container, "stdout": "true", "stderr": "true", "command": command}
        upgrade = {
            "Connection": "Upgrade",
            "Upgrade": "websocket",
            "Sec-WebSocket-Version": "13",
            "Sec-WebSocket-Key": base64.b64encode(os.urandom(16)).decode(),
            "Sec-WebSocket-Protocol": "v4.channel.k8s.io",
        }
        path = f"{pod_path}/exec?{urllib.parse.urlencode(query, doseq=True)}"
        with self.open("GET", path, headers=upgrade) as response:
            if response.status != 101:
                return "", f"{response.status} {status_message(response.read().decode())}"
            channels = read_channels(response.fp)
        return channels[1].decode(errors="replace"), status_message(channels[3].decode())


def read_channels(stream):
    """Reads WebSocket frames to the end. The first byte of a message is its channel."""
    continuation, binary, close = 0, 2, 8
    channels, channel = defaultdict(bytes), None
    while len(head := stream.read(2)) == 2 and (opcode := head[0] & 15) != close:
        size = head[1]
        if size >= 126:
            size = int.from_bytes(stream.read(2 if size == 126 else 8), "big")
        data = stream.read(size)
        if opcode == binary and data:
            channel, data = data[0], data[1:]
        if opcode in (continuation, binary):
            channels[channel] += data
    return channels
