"""An HTTP proxy between a relay and its coordinator that makes the relay fall behind."""

from __future__ import annotations

import http.client
import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from controllers import Endpoint

# The longest time for which a request is held. The relay gives up on a delivery after 7 s.
HOLD_SECONDS = 5
NOT_FORWARDED = {"connection", "content-length", "transfer-encoding"}


class SlowLink(ThreadingHTTPServer):
    """Forwards all requests, but refuses cache events until they are `delay` seconds old. The relay keeps them meanwhile."""

    def __init__(self, port: int, coordinator: Endpoint) -> None:
        super().__init__(("127.0.0.1", port), _Handler)
        self.url = f"http://127.0.0.1:{port}"
        self.coordinator = coordinator
        self.delay = 0.0
        threading.Thread(target=self.serve_forever, name="slow link", daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def admits(self, report: bytes) -> bool:
        """Waits until a report is old enough, and returns False if that takes too long."""
        sent = max((batch["ts"] for batch in json.loads(report)["batches"]), default=0)
        deadline = time.monotonic() + HOLD_SECONDS
        while time.time() < sent + self.delay:
            if time.monotonic() > deadline:
                return False
            time.sleep(0.05)
        return True


class _Handler(BaseHTTPRequestHandler):
    server: SlowLink

    def log_message(self, format: str, *args: object) -> None:
        pass

    def forward(self) -> None:
        body = self._read_body()
        if "Content-Encoding" in self.headers:  # The link reads the timestamps, so the relay must repeat the report uncompressed.
            self.send_error(415)
            return
        if self.path == "/events" and not self.server.admits(body):
            self.send_error(503)
            return
        coordinator = self.server.coordinator
        connection = http.client.HTTPConnection(coordinator.host, coordinator.rest, timeout=30)
        try:
            headers = {name: value for name, value in self.headers.items() if name.lower() not in NOT_FORWARDED}
            connection.request(self.command, self.path, body, headers)
            response = connection.getresponse()
            content = response.read()
        finally:
            connection.close()
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            if name.lower() not in NOT_FORWARDED:
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_PUT = do_POST = do_DELETE = forward

    def _read_body(self) -> bytes:
        if self.headers.get("Transfer-Encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size)
            self.rfile.readline()
        self.rfile.readline()
        return body
