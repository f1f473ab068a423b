"""Compares production-stack's real router with and without the wrapper, on every route that it has."""

from __future__ import annotations

import contextlib
import http.client
import importlib.util
import json
import os
import subprocess
import sys
import tempfile
import threading
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from fakes import FOREVER
from replicas import Ports, Process, end_all, wait_until

# Two kinds of requests, each as its headers and its body.
JSON = ({"Content-Type": "application/json"}, b'{"model": "m", "prompt": "Hello"}')
FORM = (
    {"Content-Type": "multipart/form-data; boundary=x"},
    b'--x\r\nContent-Disposition: form-data; name="model"\r\n\r\nm\r\n'
    b'--x\r\nContent-Disposition: form-data; name="file"; filename="a.wav"\r\nContent-Type: audio/wav\r\n\r\nRIFF\r\n'
    b"--x--\r\n",
)
FORM_ROUTES = {"/v1/audio/transcriptions", "/v1/images/edits"}
FAILOVER = "--max-instance-failover-reroute-attempts"


def unique_request(number: int) -> tuple[dict[str, str], bytes]:
    return JSON[0], json.dumps({"model": "m", "prompt": f"{number} bottles"}).encode()


class BackendServer(ThreadingHTTPServer):
    is_draining = False


class Backend(BaseHTTPRequestHandler):
    """Serves as both an engine and a kvctrl replica, with one response that has the fields of every route."""

    server: BackendServer

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body: dict[str, Any] = {
            "engine": self.headers["Host"],  # These two show where the router has sent a request.
            "path": self.path,
            "instances": {},  # for kvctrl's /query
            "token_ids": [1],  # for /render
            "data": [{"id": "m"}],  # for /v1/models
        }
        content = b"" if self.path == "/metrics" else json.dumps(body).encode()
        self.send_response(503 if self.server.is_draining and self.command == "POST" else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_POST = do_GET

    def log_message(self, format: str, *args: Any) -> None:
        pass


def call(
    port: int, method: str, path: str, request: tuple[dict[str, str], bytes] = ({}, b""), user: str = ""
) -> tuple[int, bytes]:
    """Returns the status and the body of the response. The status is 0 if the router is not listening yet."""
    headers, body = request
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=FOREVER)) as connection:
        try:
            connection.request(method, path, body, headers | {"x-user": user})
        except ConnectionRefusedError:
            return 0, b""
        response = connection.getresponse()
        return response.status, response.read()


@unittest.skipIf(importlib.util.find_spec("vllm_router") is None, "production-stack's router is not installed")
class RoutesTest(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.addCleanup(end_all)
        self.directory = directory.name
        self.ports = Ports()
        urls = []
        self.servers = [BackendServer(("127.0.0.1", 0), Backend) for _ in range(3)]
        for server in self.servers:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            self.addCleanup(server.server_close)
            self.addCleanup(server.shutdown)
            urls.append(f"http://127.0.0.1:{server.server_port}")
        self.kvctrl = urls[0]
        self.backends = ",".join(urls[1:])

    def command(self, module: str, logic: str, port: int) -> list[str]:
        return [
            sys.executable, "-m", module,
            "--host", "127.0.0.1",
            "--port", str(port),
            "--routing-logic", logic,
            "--session-key", "x-user",
            "--service-discovery", "static",
            "--static-backends", self.backends,
            "--static-models", "m,m",
        ]

    def start(self, module: str, logic: str, *flags: str) -> tuple[Process, int]:
        """Starts a router, and returns its process and its port once it responds."""
        port = self.ports.take()
        command = [*self.command(module, logic, port), *flags]
        log = os.path.join(self.directory, f"{port}.log")
        router = Process(logic, command, log, os.environ | {"KVCTRL_ADDR": self.kvctrl}, self.directory)
        wait_until("the router responds", lambda: call(port, "GET", "/health")[0] == 200, 5 * FOREVER, router)
        return router, port

    def test_every_route_responds_as_without_the_wrapper(self) -> None:
        _, plain_port = self.start("vllm_router.app", "session", FAILOVER, "1")
        _, wrapper_port = self.start("kvctrl.production_stack", "kvaware")
        _, openapi = call(plain_port, "GET", "/openapi.json")
        forwarded = set()
        for path, methods in json.loads(openapi)["paths"].items():
            for method in map(str.upper, methods):
                with self.subTest(method=method, path=path):
                    # With the same user, both routers choose the same engine.
                    request = FORM if path in FORM_ROUTES else JSON
                    want_status, want_body = call(plain_port, method, path, request, user=path)
                    status, body = call(wrapper_port, method, path, request, user=path)
                    self.assertEqual(status, want_status)
                    if b'"engine":' in want_body:  # The response comes from an engine, not from the router itself.
                        self.assertEqual(body, want_body)
                        forwarded.add(path)
        want_forwarded = {*FORM_ROUTES, "/v1/chat/completions", "/v1/embeddings", "/v1/audio/voices", "/tokenize"}
        self.assertLessEqual(want_forwarded, forwarded)

    def statuses_while_one_engine_drains(self, port: int) -> set[int]:
        """Sends requests of several users, some of whom hash to each engine."""
        self.servers[1].is_draining = True
        return {call(port, "POST", "/v1/completions", unique_request(user), user=str(user))[0] for user in range(30)}

    def test_failover_can_be_turned_off(self) -> None:
        _, port = self.start("kvctrl.production_stack", "kvaware", FAILOVER, "0")
        self.assertEqual(self.statuses_while_one_engine_drains(port), {200, 503})

    def test_fails_over_by_default_even_after_a_reconfiguration(self) -> None:
        config = {
            "service_discovery": "static",
            "routing_logic": "kvaware",
            "static_backends": self.backends,
            "static_models": "m,m",
        }
        path = os.path.join(self.directory, "config.json")
        with open(path, "w") as file:
            json.dump(config, file)
        router, port = self.start("kvctrl.production_stack", "kvaware", "--dynamic-config-json", path)
        with open(path, "w") as file:
            json.dump(config | {"session_key": "x-tenant"}, file)
        wait_until("the router reloads its file", lambda: "Config reconfiguration complete" in router.log(), FOREVER, router)
        self.assertEqual(self.statuses_while_one_engine_drains(port), {200})

    def test_refuses_the_routers_health_checks(self) -> None:
        command = self.command("kvctrl.production_stack", "kvaware", self.ports.take())
        result = subprocess.run([*command, "--static-backend-health-checks", "--static-model-types", "chat,chat"],
                                env=os.environ | {"KVCTRL_ADDR": self.kvctrl}, capture_output=True, text=True, timeout=5 * FOREVER)
        self.assertEqual(result.returncode, 1)
        self.assertIn("remove --static-backend-health-checks", result.stderr)

    def test_failed_connection_is_told_from_a_broken_one(self) -> None:
        """The wrapper tells them apart by the attribute os_error, which only a failure to connect has."""
        import aiohttp

        self.assertTrue(hasattr(aiohttp.ClientConnectorError, "os_error"))
        self.assertFalse(hasattr(aiohttp.ClientOSError, "os_error"))
        self.assertFalse(hasattr(aiohttp.ServerDisconnectedError, "os_error"))
