"""Serves the current directory on loopback: HTTP on port 8080, and HTTPS on 8443.

A path's first segment selects a fault: `cut` closes a tarball's connection early, `downgrade`
redirects to plain HTTP, and `huge` omits Content-Length.
"""

import ssl
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        fault, path = self.path[1:].split("/", 1)
        if fault == "downgrade":
            self.send_response(302)
            self.send_header("Location", f"http://127.0.0.1:8080/good/{path}")
            return self.end_headers()
        file = Path("good" if fault == "cut" else fault, path)
        if not file.exists():
            return self.send_error(404)
        body = file.read_bytes()
        self.send_response(200)
        if fault != "huge":
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        is_cut = fault == "cut" and path.endswith(".tar.gz")
        self.wfile.write(body[: len(body) // 2] if is_cut else body)


plain, secure = (HTTPServer(("127.0.0.1", port), Handler) for port in (8080, 8443))
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("tls.crt", "tls.key")
secure.socket = context.wrap_socket(secure.socket, server_side=True)
threading.Thread(target=secure.serve_forever, daemon=True).start()
print("serving", flush=True)
plain.serve_forever()
