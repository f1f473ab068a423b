"""A stand-in for the Hugging Face Hub, with as much of its API as a download of a snapshot needs."""

import hashlib
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit


class Hub(ThreadingHTTPServer):
    """It has one repository, under every name. Its thread ends with the test."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.commits: dict[str, dict[str, bytes]] = {}  # The last is the head of the branch.
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def publish(self, directory: str) -> None:
        self.commits[hashlib.sha1(directory.encode()).hexdigest()] = {path.name: path.read_bytes() for path in Path(directory).iterdir()}


class _Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_HEAD(self) -> None:
        self._send_headers()

    def do_GET(self) -> None:
        self.wfile.write(self._send_headers())

    def log_message(self, format: str, *args: object) -> None:
        pass

    def _send_headers(self) -> bytes:
        """Returns the body."""
        parts, commits = urlsplit(self.path).path.split("/"), self.server.commits
        commit = next((part for part in parts if part in commits), list(commits)[-1])
        files = commits[commit]
        if "resolve" in parts:
            body = files[parts[-1]]
        elif "tree" in parts:
            body = json.dumps([{"type": "file", "path": name, "size": len(data), "oid": _tag(data)} for name, data in files.items()]).encode()
        else:
            body = json.dumps({"id": "/".join(parts[3:5]), "sha": commit, "siblings": [{"rfilename": name} for name in files]}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", f'"{_tag(body)}"')
        self.send_header("X-Repo-Commit", commit)
        self.end_headers()
        return body


def _tag(data: bytes) -> str:
    return hashlib.sha1(data).hexdigest()
