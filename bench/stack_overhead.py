"""Measures the CPU time per request of production-stack's real router, with its session logic and with the wrapper."""

from __future__ import annotations

import glob
import json
import os
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from processes import GaveUp, Ports, Process, wait_until
from real_vllm.client import call, is_healthy

MODULES = {"session": "vllm_router.app", "kvaware": "kvctrl.production_stack"}  # by routing logic
ENGINES = 4
CONCURRENCY = 8
BATCH = 32  # requests. The routers take turns, so that both see the same machine.


class Mock(BaseHTTPRequestHandler):
    """An engine or kvctrl that responds at once. No engine has the plugin, so the wrapper looks up every request."""

    protocol_version = "HTTP/1.1"
    responses_by_path: dict[str, bytes] = {}

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = self.responses_by_path.get(self.path, b"")
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))

    do_POST = do_GET

    @classmethod
    def expect(cls, prompt_tokens: int, addresses: list[str]) -> None:
        responses = {
            "/v1/chat/completions": {"usage": {"prompt_tokens": prompt_tokens, "completion_tokens": 1}},
            "/v1/chat/completions/render": {"token_ids": list(range(10_000, 10_000 + prompt_tokens))},
            "/v1/models": {"data": [{"id": "m"}]},
            "/query": {"instances": {address: {"longest_matched": 256, "gpu": 0, "cpu": 256, "disk": 256} for address in addresses}},
            "/instances": {"instances": [{"instance_id": "engine", "workers": [{"ip": "127.0.0.1", "port": 1}]}]},
        }
        cls.responses_by_path = {path: json.dumps(body, separators=(",", ":")).encode() for path, body in responses.items()}


class Router:
    def __init__(self, python: str, logic: str, addresses: list[str], env: dict[str, str], port: int, directory: str) -> None:
        self.url = f"http://127.0.0.1:{port}"
        command = [python, "-m", MODULES[logic], "--host", "127.0.0.1", "--port", str(port), "--routing-logic", logic, "--session-key", "x-user-id",
                   "--service-discovery", "static", "--static-backends", ",".join(f"http://{address}" for address in addresses),
                   "--static-models", ",".join(["m"] * len(addresses))]
        self.process = Process(f"router-{logic}", command, os.path.join(directory, f"router-{logic}.log"), env, directory)

    def cpu_seconds(self, prompt_tokens: int, first: int) -> float:
        """Sends a batch of new conversations, and returns the router's CPU time for it."""
        def send(number: int) -> None:
            body = {"model": "m", "messages": [{"role": "user", "content": f"{number:07} " * (prompt_tokens // 2)}]}
            headers = {"Content-Type": "application/json", "x-user-id": str(number)}
            urllib.request.urlopen(urllib.request.Request(f"{self.url}/v1/chat/completions", json.dumps(body).encode(), headers), timeout=120).read()

        before = self._total_cpu_seconds()
        with ThreadPoolExecutor(CONCURRENCY) as pool:
            list(pool.map(send, range(first, first + BATCH)))
        return self._total_cpu_seconds() - before

    def _total_cpu_seconds(self) -> float:
        nanoseconds = 0
        for path in glob.glob(f"/proc/{self.process.popen.pid}/task/*/schedstat"):
            with open(path) as stat:
                nanoseconds += int(stat.read().split()[0])
        return nanoseconds / 1e9


def measure(python: str, env: dict[str, str], ports: Ports, directory: str, sizes: tuple[int, ...], batches: int) -> dict[tuple[str, int], float]:
    """Returns the CPU seconds per request by routing logic and prompt size."""
    servers: list[Any] = [ThreadingHTTPServer(("127.0.0.1", 0), Mock) for _ in range(1 + ENGINES)]
    try:
        for server in servers:
            server.socket.listen(2 * CONCURRENCY)
            threading.Thread(target=server.serve_forever, daemon=True).start()
        kvctrl, *addresses = (f"127.0.0.1:{server.server_port}" for server in servers)
        env = env | {"KVCTRL_ADDR": f"http://{kvctrl}", "KVCTRL_DEADLINE": "10"}
        routers = {logic: Router(python, logic, addresses, env, ports.take(), directory) for logic in MODULES}
        for router in routers.values():
            wait_until("the router is healthy", partial(is_healthy, f"{router.url}/health"), 600, router.process, interval=0.5)
        results: dict[tuple[str, int], float] = {}
        for size in sizes:
            Mock.expect(size, addresses)
            times: dict[str, list[float]] = {logic: [] for logic in routers}
            for batch in range(1 + batches):
                for logic, router in routers.items():
                    times[logic].append(router.cpu_seconds(size, batch * BATCH))
            for logic, (_warm_up, *measured) in times.items():
                results[logic, size] = sum(measured) / (batches * BATCH)
        requests = len(sizes) * (1 + batches) * BATCH
        if f'kvctrl_router_lookups_total{{result="ok"}} {requests}.0' not in call(f"{routers['kvaware'].url}/metrics"):
            raise GaveUp("the wrapper has not looked up every request")
        return results
    finally:
        for server in servers:
            server.shutdown()
            server.server_close()
