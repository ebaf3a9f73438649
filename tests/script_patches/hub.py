"""A stand-in for the Hub on loopback, which takes uploads from the real client."""

import base64
import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

TOKEN = "of-the-first-worker"


class Handler(BaseHTTPRequestHandler):
    def answer(self, status, content=None, error=""):
        body = json.dumps(content or {}).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("X-Error-Code", error)
        self.end_headers()
        self.wfile.write(body * (self.command != "HEAD"))

    def do_GET(self):
        self.answer(404, error="EntryNotFound")

    def do_HEAD(self):
        self.do_GET()

    def do_POST(self):
        body, url = self.rfile.read(int(self.headers["Content-Length"])), self.server.url
        if self.path.endswith("/validate-yaml"):
            self.answer(200)
        elif self.headers["Authorization"] != f"Bearer {TOKEN}":
            self.answer(401)
        elif self.path.endswith("/repos/create"):
            self.answer(200, {"url": f"{url}/user/{json.loads(body)['name']}"})
        elif "/preupload/" in self.path:
            inline = {"uploadMode": "regular", "shouldIgnore": False}
            self.answer(200, {"files": [file | inline for file in json.loads(body)["files"]]})
        else:
            name = self.path.split("/")[4]
            files = [line["value"] for line in map(json.loads, body.splitlines()) if line["key"] == "file"]
            self.server.commits.append((name, {f["path"]: base64.b64decode(f["content"]) for f in files}))
            self.answer(200, {"commitUrl": f"{url}/user/{name}/commit/{'0' * 40}", "commitOid": "0" * 40})

    def log_message(self, *args):
        """Keep requests out of the test's output."""


@contextmanager
def serve_hub():
    """Yield a server with its ``url``, and its ``commits``: each a repository's name and the files."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.url, server.commits = f"http://127.0.0.1:{server.server_port}", []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
