"""Tests production-stack's real router, if it is installed, with a kvctrl cluster and two fake engines."""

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
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from fakes import FOREVER
from replicas import BINARY, PROMPT, Ports, Process, Replicas, wait_until

BURST = 24  # requests


class Engine(BaseHTTPRequestHandler):
    """A fake engine that responds with its own address. A prompt is a number n, and its tokens are 0 to n - 1.

    Extra fields of a request cause faults:

    - refuse, crash and hang each name the engine that should do so.
    - fail makes any engine close the connection without a response.
    - burst makes any engine wait until BURST such requests have arrived.
    """

    burst = threading.Barrier(BURST)
    is_hanging = threading.Event()
    was_released = threading.Event()

    def do_GET(self) -> None:
        self.send_response(200)  # /metrics is empty.
        self.end_headers()

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path.endswith("/render"):
            prompt = body["prompt"] if "prompt" in body else body["messages"][0]["content"]
            self.answer({"token_ids": list(range(int(prompt)))})
        elif body.get("refuse") == self.headers["Host"]:
            self.send_error(503)
        elif body.get("crash") == self.headers["Host"]:
            self.server.shutdown()
            self.server.server_close()
        elif body.get("hang") == self.headers["Host"]:
            self.is_hanging.set()
            self.rfile.read()  # until the router disconnects
            self.was_released.set()
        elif not body.get("fail"):
            if body.get("burst"):
                self.burst.wait(FOREVER)
            self.answer({"engine": self.headers["Host"]})

    def answer(self, body: Any) -> None:
        content = json.dumps(body).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, format: str, *args: Any) -> None:
        pass


def post(url: str, **body: Any) -> Any:
    """Returns the body of the response, or one with empty fields if the request fails."""
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    try:
        with urllib.request.urlopen(request) as response:
            return json.load(response)
    except OSError:
        return {"instances": {}, "engine": ""}


def knows(replica: str) -> bool:
    """Reports whether a replica's index has the simulated MP server's prompt."""
    return "mp-0" in post(replica + "/query", model_name="sim", token_ids=PROMPT)["instances"]


@unittest.skipIf(importlib.util.find_spec("vllm_router") is None, "production-stack's router is not installed")
@unittest.skipUnless(os.path.exists(BINARY), "make build makes bin/kvctrld")
class RouterProcessTest(unittest.TestCase):
    def setUp(self) -> None:
        # The second engine shares the simulated MP server's IP address, so the router takes it to hold the prompt.
        servers = [ThreadingHTTPServer((ip, 0), Engine) for ip in ("127.0.0.2", "127.0.0.1")]
        for server in servers:
            server.socket.listen(BURST)
            threading.Thread(target=server.serve_forever, daemon=True).start()
            self.addCleanup(server.server_close)
            self.addCleanup(server.shutdown)
        self.engines = [f"{server.server_address[0]!s}:{server.server_port}" for server in servers]
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.replicas = Replicas()
        self.addCleanup(self.replicas.close)

        port = Ports().take()
        self.url = f"http://127.0.0.1:{port}"
        command = [
            sys.executable, "-m", "kvctrl.production_stack",
            "--host", "127.0.0.1",
            "--port", str(port),
            "--routing-logic", "kvaware",
            "--kv-aware-threshold", "3000",
            "--service-discovery", "static",
            "--static-models", "sim,sim",
            "--static-backends", ",".join(f"http://{engine}" for engine in self.engines),
        ]
        env = os.environ | {"KVCTRL_ADDR": ",".join(self.replicas.servers), "KVCTRL_DEADLINE": str(FOREVER)}
        router = Process("router", command, os.path.join(directory.name, "log"), env, directory.name)
        wait_until("the router answers", self.ready, 5 * FOREVER, router)

    def ready(self) -> bool:
        try:
            with urllib.request.urlopen(self.url + "/health") as response:
                return bool(response.status == 200)
        except OSError:
            return False

    def ask(self, path: str, **body: Any) -> str:
        """Sends a request through the router, and returns the engine that has served it, or "" if it has failed."""
        engine: str = post(f"{self.url}/v1/{path}", model="sim", **body)["engine"]
        return engine

    def test_goes_to_the_holder(self) -> None:
        """Requests go to the second engine, which has the prompt, even while a replica is down."""
        first, second = self.engines
        for replica in self.replicas.servers:
            wait_until("it knows who has the prompt", partial(knows, replica))
        for i in range(10):
            if i == 5:
                self.replicas.running[0].kill()
            self.assertEqual(self.ask("completions", prompt="1024"), second)
            self.assertEqual(self.ask("chat/completions", messages=[{"role": "user", "content": "1030"}]), second)
            self.assertEqual(self.ask("completions", prompt=list(range(512))), second)
        # No engine has most of this prompt, so it goes to the one that has had fewer requests.
        self.assertEqual(self.ask("completions", prompt="5000"), first)
        # All 31 requests above were looked up in the index.
        with urllib.request.urlopen(self.url + "/metrics") as response:
            self.assertIn(b'kvctrl_router_requests_total{source="index"} 31.0', response.read())

    def test_load_and_failures(self) -> None:
        first, second = self.engines
        wait_until("it knows who has the prompt", partial(knows, self.replicas.servers[0]))
        with self.subTest("failed requests do not count as load"):
            for _ in range(12):
                self.assertEqual(self.ask("completions", prompt="2500", fail=True), "")
            self.assertEqual(self.ask("completions", prompt="2500"), second)
        with self.subTest("a server error fails over"):
            self.assertEqual(self.ask("completions", prompt="2501", refuse=second), first)
        with self.subTest("the request of a client that has given up is canceled"):
            body: dict[str, Any] = {"prompt": "2502", "hang": second}
            with contextlib.closing(http.client.HTTPConnection(self.url.removeprefix("http://"))) as connection:
                connection.request("POST", "/v1/completions", json.dumps(body | {"model": "sim"}))
                self.assertTrue(Engine.is_hanging.wait(FOREVER))
            self.assertTrue(Engine.was_released.wait(FOREVER))
        with self.subTest("a burst is spread"), ThreadPoolExecutor(BURST) as pool:
            chosen = list(pool.map(lambda _: self.ask("completions", prompt="3000", burst=True), range(BURST)))
            self.assertGreaterEqual(min(chosen.count(first), chosen.count(second)), BURST / 3, chosen)
        with self.subTest("a request that has crashed an engine goes to no other"):
            self.assertEqual(self.ask("completions", prompt="1024", crash=second), "")
        with self.subTest("a dead engine is avoided"):
            self.assertEqual([self.ask("completions", prompt="1024") for _ in range(5)], [first] * 5)


@unittest.skipIf(importlib.util.find_spec("vllm_router") is None, "production-stack's router is not installed")
class StartTest(unittest.TestCase):
    def test_refuses_a_routing_logic_that_ignores_kvctrl(self) -> None:
        flags = "--routing-logic roundrobin --service-discovery static --static-models m --static-backends http://127.0.0.1:1"
        command = [sys.executable, "-m", "kvctrl.production_stack", "--host", "127.0.0.1", *flags.split()]
        env = os.environ | {"KVCTRL_ADDR": "http://127.0.0.1:1"}
        done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=10 * FOREVER)
        self.assertEqual(done.returncode, 1)
        self.assertIn("use --routing-logic kvaware", done.stderr)


if __name__ == "__main__":
    unittest.main()
