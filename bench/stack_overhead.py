"""Measures the CPU time per request of production-stack's real router, with its session logic and with the wrapper."""

from __future__ import annotations

import contextlib
import glob
import json
import os
import threading
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from processes import GaveUp, Ports, Process, wait_until
from real_vllm.client import call, is_healthy

MODULES = {"session": "vllm_router.app", "kvaware": "kvctrl.production_stack"}  # by routing logic
ENGINES = 4
CONCURRENCY = 8
BATCH = 32  # requests. The routers take turns after each batch, so that changes in the machine's speed affect both.


class Mock(BaseHTTPRequestHandler):
    """An engine or kvctrl that responds at once. No engine has the plugin, so the wrapper looks up every request."""

    protocol_version = "HTTP/1.1"
    responses_by_path: dict[str, bytes] = {}

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = self.responses_by_path.get(self.path, b"")
        head = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n" % len(body)
        self.wfile.write(head + body)

    do_POST = do_GET

    @classmethod
    def expect(cls, prompt_tokens: int, addresses: list[str]) -> None:
        """Prepares the responses for prompts of this length, whose first chunk is cached at every address."""
        hit = {"longest_matched": 256, "gpu": 0, "cpu": 256, "disk": 256}
        responses = {
            "/v1/chat/completions": {"usage": {"prompt_tokens": prompt_tokens, "completion_tokens": 1}},
            "/v1/chat/completions/render": {"token_ids": list(range(10_000, 10_000 + prompt_tokens))},
            "/v1/models": {"data": [{"id": "m"}]},
            "/query": {"instances": dict.fromkeys(addresses, hit)},
            "/instances": {"instances": [{"instance_id": "engine", "workers": [{"ip": "127.0.0.1", "port": 1}]}]},
        }
        cls.responses_by_path = {
            path: json.dumps(body, separators=(",", ":")).encode() for path, body in responses.items()
        }


class Router:
    """A router process with one routing logic, in front of the engines at the given addresses."""

    def __init__(self, python: str, logic: str, addresses: list[str], env: dict[str, str], port: int,
                 directory: str) -> None:
        self.url = f"http://127.0.0.1:{port}"
        command = [
            python, "-m", MODULES[logic],
            "--host", "127.0.0.1",
            "--port", str(port),
            "--routing-logic", logic,
            "--session-key", "x-user-id",
            "--service-discovery", "static",
            "--static-backends", ",".join(f"http://{address}" for address in addresses),
            "--static-models", ",".join(["m"] * len(addresses)),
        ]
        log = os.path.join(directory, f"router-{logic}.log")
        self.process = Process(f"router-{logic}", command, log, env, directory)

    def cpu_seconds(self, prompt_tokens: int, first: int) -> float:
        """Sends a batch of new conversations, numbered from first, and returns the router's CPU time for it."""
        before = self._total_cpu_seconds()
        with ThreadPoolExecutor(CONCURRENCY) as pool:
            list(pool.map(partial(self._send, prompt_tokens), range(first, first + BATCH)))
        return self._total_cpu_seconds() - before

    def _send(self, prompt_tokens: int, number: int) -> None:
        word = f"{number:07} "  # Its eight bytes stand for two tokens.
        body = {"model": "m", "messages": [{"role": "user", "content": word * (prompt_tokens // 2)}]}
        headers = {"Content-Type": "application/json", "x-user-id": str(number)}
        request = urllib.request.Request(f"{self.url}/v1/chat/completions", json.dumps(body).encode(), headers)
        urllib.request.urlopen(request, timeout=120).read()

    def _total_cpu_seconds(self) -> float:
        nanoseconds = 0
        for path in glob.glob(f"/proc/{self.process.popen.pid}/task/*/schedstat"):
            with open(path) as stat:
                nanoseconds += int(stat.read().split()[0])
        return nanoseconds / 1e9


@contextlib.contextmanager
def serving_mocks(count: int) -> Iterator[list[str]]:
    """Runs mock servers, and yields their addresses."""
    servers = [ThreadingHTTPServer(("127.0.0.1", 0), Mock) for _ in range(count)]
    try:
        for server in servers:
            server.socket.listen(2 * CONCURRENCY)
            threading.Thread(target=server.serve_forever, daemon=True).start()
        yield [f"127.0.0.1:{server.server_port}" for server in servers]
    finally:
        for server in servers:
            server.shutdown()
            server.server_close()


def cpu_per_request(routers: dict[str, Router], prompt_tokens: int, batches: int) -> dict[str, float]:
    """Returns the CPU seconds per request by routing logic. Each router first gets one more batch, as a warm-up."""
    times: dict[str, list[float]] = {logic: [] for logic in routers}
    for batch in range(1 + batches):
        for logic, router in routers.items():
            times[logic].append(router.cpu_seconds(prompt_tokens, first=batch * BATCH))
    return {logic: sum(seconds[1:]) / (batches * BATCH) for logic, seconds in times.items()}


def measure(python: str, env: dict[str, str], ports: Ports, directory: str, sizes: tuple[int, ...],
            batches: int) -> dict[tuple[str, int], float]:
    """Returns the CPU seconds per request by routing logic and prompt size."""
    with serving_mocks(1 + ENGINES) as (kvctrl, *engines):
        env = env | {"KVCTRL_ADDR": f"http://{kvctrl}", "KVCTRL_DEADLINE": "10"}
        routers = {logic: Router(python, logic, engines, env, ports.take(), directory) for logic in MODULES}
        for router in routers.values():
            is_up = partial(is_healthy, f"{router.url}/health")
            wait_until("the router is healthy", is_up, 600, router.process, interval=0.5)

        results = {}
        for size in sizes:
            Mock.expect(size, engines)
            for logic, seconds in cpu_per_request(routers, size, batches).items():
                results[logic, size] = seconds

        requests = len(sizes) * (1 + batches) * BATCH
        metrics = call(f"{routers['kvaware'].url}/metrics")
        if f'kvctrl_router_lookups_total{{result="ok"}} {requests}.0' not in metrics:
            raise GaveUp("the wrapper has not looked up every request")
        return results
