"""Sends conversations with tools and reasoning through production-stack's router, in each of vLLM's four APIs for text.

One engine serves under two addresses. The router takes them for two engines, of which kvctrl knows only the second.
"""

from __future__ import annotations

import json
import os
import random
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from cluster import Cluster
from cluster_files import inherited_environment
from processes import Ports, Process
from real_vllm.apis_requests import CHAT_TEMPLATE, CONVERSATIONS, padded
from real_vllm.chat import random_text
from real_vllm.client import TIMEOUT_SECONDS, call, metric_sum
from real_vllm.in_process_recipe import Recipe
from real_vllm.install import Router
from real_vllm.launcher import Launcher, wait_healthy
from real_vllm.model import CHUNK_TOKENS, Model
from real_vllm.outputs import eventually, expect

ENGINE, MODEL, API_KEY = "vllm-a", "test", "secret"


class APIsTest:
    def __init__(self, launcher: Launcher, model: Model, router: Router, seed: int) -> None:
        """Starts the cluster and the engine."""
        self._launcher, self._router, self._rng, self._ports = launcher, router, random.Random(seed), Ports()
        self._cluster = Cluster(launcher.installation.kvctrld, launcher.installation.haproxy, None, self._ports, launcher.run_dir)
        self._cluster.start()
        self._looked_up: list[list[int]] = []
        port = self._ports.take()
        self._cold_url, self._engine_url = f"http://127.0.0.2:{port}", f"http://127.0.0.1:{port}"
        wait_healthy(self._start_engine(model, port), f"{self._engine_url}/health")

    def run(self) -> None:
        with self._recording_proxy() as proxy:
            threading.Thread(target=proxy.serve_forever, daemon=True).start()
            router, url = self._start_router(f"http://127.0.0.1:{proxy.server_port}")
            try:
                for path, conversation in CONVERSATIONS.items():
                    first, follow_up = conversation(lambda tokens: random_text(self._rng, tokens))
                    self._converse(router, url, path, first, follow_up)
            finally:
                router.terminate()
                proxy.shutdown()

    def _converse(self, router: Process, url: str, path: str, first: dict[str, Any], follow_up: dict[str, Any]) -> None:
        # The first turn bypasses the router, so that only kvctrl can tell it where the conversation is.
        shared = post(self._engine_url, path, first) // CHUNK_TOKENS * CHUNK_TOKENS
        self._wait_indexed(f"the first turn of {path}", self._render(path, first)[:shared])
        expect("result of a cache reset", call(f"{self._engine_url}/reset_prefix_cache", {})["success"], True)  # The hit must come from LMCache.

        # The index knows only whole chunks, so the follow-up is padded to end with one.
        follow_up = padded(follow_up, -len(self._render(path, padded(follow_up, 0))) % CHUNK_TOKENS)
        self._looked_up.clear()
        hits = self._lmcache_hits()
        length = post(url, path, follow_up)
        expect(f"lengths of the prompts that the wrapper has looked up for {path}", [len(tokens) for tokens in self._looked_up[:1]], [length])
        # The engine has hashed the tokens that it really prefilled, so the index has the wrapper's only if they are the same.
        self._wait_indexed(f"the wrapper's prompt for {path}", self._looked_up[0])
        route = next(line for line in router.log().splitlines() if f"Routing request {path} with" in line)
        expect(f"whether {route!r} names the engine with the cache", f" to {self._engine_url} " in route, True)
        eventually(f"whether LMCache has supplied {shared} tokens for {path}", lambda: self._lmcache_hits() - hits >= shared, True)
        print(f"  {path}: all {length} tokens are the engine's, and {self._lmcache_hits() - hits:.0f} came from its cache", flush=True)

    def _render(self, path: str, body: dict[str, Any]) -> Any:
        rendered = post_json(self._engine_url, f"{path}/render", body)
        return (rendered[0] if isinstance(rendered, list) else rendered)["token_ids"]

    def _lmcache_hits(self) -> float:
        return metric_sum(self._engine_url, "vllm:external_prefix_cache_hits_total")

    def _wait_indexed(self, name: str, tokens: list[int]) -> None:
        def indexed() -> list[Any]:
            return [replica.endpoint.request("POST", "/lookup", {"tokens": tokens})[1]["layout_info"] for replica in self._cluster.replicas]

        eventually(f"each replica's lookup of {name}", indexed, [{ENGINE: ["LocalCPUBackend", len(tokens)]}] * len(self._cluster.replicas))

    def _start_engine(self, model: Model, port: int) -> Process:
        recipe = Recipe()
        with open(os.path.join(self._launcher.run_dir, "lmcache.yaml"), "w") as config:
            config.write(recipe.lmcache_yaml(ENGINE, self._cluster.endpoint, self._ports, model, disk=False))
        variables, command = recipe.engine(model, self._launcher.installation.versions["lmcache"], port)
        flags = ["--served-model-name", MODEL, "--api-key", API_KEY, "--chat-template", CHAT_TEMPLATE,
                 "--enable-auto-tool-choice", "--tool-call-parser", "hermes"]
        return self._launcher.start(ENGINE, [*command, *flags], variables=variables)

    def _start_router(self, kvctrl_url: str) -> tuple[Process, str]:
        port = self._ports.take()
        command = [os.path.join(self._router.bin_dir, "python3"), "-m", "kvctrl.production_stack", "--host", "127.0.0.1", "--port", str(port),
                   "--routing-logic", "kvaware", "--service-discovery", "static", "--static-backends", f"{self._cold_url},{self._engine_url}",
                   "--static-models", f"{MODEL},{MODEL}"]
        env = inherited_environment() | {"KVCTRL_ADDR": kvctrl_url, "KVCTRL_DEADLINE": "30"}  # The router shares the CPU with the engine.
        process = Process("router", command, os.path.join(self._launcher.run_dir, "router.log"), env, self._launcher.run_dir)
        wait_healthy(process, f"http://127.0.0.1:{port}/health")
        return process, f"http://127.0.0.1:{port}"

    def _recording_proxy(self) -> ThreadingHTTPServer:
        """Returns a server that forwards to kvctrl, and records the tokens of each lookup."""
        endpoint, looked_up = self._cluster.endpoint, self._looked_up

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.forward(None)

            def do_POST(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                looked_up.append(body["token_ids"])
                self.forward(body)

            def forward(self, body: Any) -> None:
                status, response = endpoint.request(self.command, self.path, body)
                self.send_response(status)
                self.end_headers()
                self.wfile.write(json.dumps(response).encode())

            def log_message(self, format: str, *args: Any) -> None:
                pass

        return ThreadingHTTPServer(("127.0.0.1", 0), Handler)


def post_json(url: str, path: str, body: dict[str, Any]) -> Any:
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {API_KEY}", "X-Request-Id": path}
    request = urllib.request.Request(url + path, json.dumps(body | {"model": MODEL}).encode(), headers)
    with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
        return json.load(response)


def post(url: str, path: str, body: dict[str, Any]) -> int:
    """Sends an inference request, and returns the length of its prompt. The messages API counts cached tokens separately."""
    usage = post_json(url, path, body)["usage"]
    return sum(usage.get(name) or 0 for name in ("prompt_tokens", "input_tokens", "cache_read_input_tokens", "cache_creation_input_tokens"))
