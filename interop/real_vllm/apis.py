"""Sends conversations with tools and reasoning through production-stack's router, in each of vLLM's four APIs for text.

One engine serves under two addresses. The router takes them for two engines, of which kvctrl knows only the second.
At the end, that engine drains, and a second one has to take its conversations.
The router's other routes are tested with mock engines.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import threading
import urllib.error
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from cluster import Cluster
from cluster_files import inherited_environment
from processes import Ports, Process
from real_vllm.apis_requests import CHAT_TEMPLATE, CONVERSATIONS, padded
from real_vllm.chat import random_text
from real_vllm.client import TIMEOUT_SECONDS, call, is_healthy, metric_sum
from real_vllm.in_process_recipe import Recipe
from real_vllm.install import Router
from real_vllm.launcher import Launcher, begin_shutdown, wait_healthy
from real_vllm.manual import ROOT
from real_vllm.model import CHUNK_TOKENS, Model
from real_vllm.outputs import eventually, expect

ENGINE = "vllm-a"
MODEL = "test"
API_KEY = "secret"
CHATS = "/v1/chat/completions"
DRAIN_SECONDS = 600
CLIENT_TESTS_SECONDS = 1200


class APIsTest:
    def __init__(self, launcher: Launcher, model: Model, router: Router, seed: int) -> None:
        """Starts the cluster and the engine."""
        self._launcher = launcher
        self._router = router
        self._rng = random.Random(seed)
        self._ports = Ports()
        self._cluster = Cluster(launcher.installation.kvctrld, launcher.installation.haproxy, None, self._ports, launcher.run_dir)
        self._cluster.start()
        self._looked_up: list[list[int]] = []
        port = self._ports.take()
        self._cold_url = f"http://127.0.0.2:{port}"
        self._engine_url = f"http://127.0.0.1:{port}"
        self._model = model
        self._engine = self._start_engine(ENGINE, model, port)
        wait_healthy(self._engine, f"{self._engine_url}/health")

    def run(self) -> None:
        with self._recording_proxy() as proxy:
            threading.Thread(target=proxy.serve_forever, daemon=True).start()
            kvctrl_url = f"http://127.0.0.1:{proxy.server_port}"
            router, url = self._start_router("router", kvctrl_url, self._cold_url)
            try:
                for path, conversation in CONVERSATIONS.items():
                    first, follow_up = conversation(lambda tokens: random_text(self._rng, tokens))
                    self._converse(router, url, path, first, follow_up)
                router.terminate()
                self._drain(kvctrl_url)
            finally:
                proxy.shutdown()
        self._test_client()

    def _test_client(self) -> None:
        """Runs those tests of the Python client that are skipped without the real router."""
        client = os.path.join(ROOT, "clients", "python")
        command = [os.path.join(self._router.bin_dir, "python3"), "-m", "unittest", "-q", "test_router_process", "test_router_routes"]
        env = inherited_environment() | {"PYTHONPATH": os.path.join(client, "src")}
        done = subprocess.run(command, cwd=os.path.join(client, "tests"), env=env, timeout=CLIENT_TESTS_SECONDS)
        expect("exit code of the client's tests with the real router", done.returncode, 0)

    def _converse(self, router: Process, url: str, path: str, first: dict[str, Any], follow_up: dict[str, Any]) -> None:
        # The first turn bypasses the router, so that only kvctrl can tell it where the conversation is.
        first_length = post(self._engine_url, path, first)
        shared = first_length // CHUNK_TOKENS * CHUNK_TOKENS  # the tokens of its complete chunks
        self._wait_indexed(f"the first turn of {path}", self._render(path, first)[:shared])
        reset = call(f"{self._engine_url}/reset_prefix_cache", {})  # The hit must come from LMCache.
        expect("result of a cache reset", reset["success"], True)

        # The index knows only whole chunks, so the follow-up is padded to end with one.
        unpadded_length = len(self._render(path, padded(follow_up, 0)))
        missing_tokens = -unpadded_length % CHUNK_TOKENS
        follow_up = padded(follow_up, missing_tokens)
        self._looked_up.clear()
        hits = self._lmcache_hits()
        length = post(url, path, follow_up)
        first_lookup_lengths = [len(tokens) for tokens in self._looked_up[:1]]
        expect(f"lengths of the prompts that the wrapper has looked up for {path}", first_lookup_lengths, [length])
        # The engine reports the tokens that it really prefilled. If the index contains the prompt that kvctrl's wrapper
        # of the router has looked up, the wrapper has therefore tokenized the request correctly.
        self._wait_indexed(f"the wrapper's prompt for {path}", self._looked_up[0])
        route = next(line for line in router.log().splitlines() if f"Routing request {path} with" in line)
        expect(f"whether {route!r} names the engine with the cache", f" to {self._engine_url} " in route, True)
        eventually(f"whether LMCache has supplied {shared} tokens for {path}",
                   lambda: self._lmcache_hits() - hits >= shared, True)
        cached_tokens = self._lmcache_hits() - hits
        print(f"  {path}: all {length} tokens are the engine's, and {cached_tokens:.0f} came from its cache", flush=True)

    def _drain(self, kvctrl_url: str) -> None:
        """Checks that no request fails while the engine with the caches finishes its last one."""
        port = self._ports.take()
        spare_url = f"http://127.0.0.2:{port}"
        wait_healthy(self._start_engine("vllm-b", self._model, port), f"{spare_url}/health")
        router, url = self._start_router("drain-router", kvctrl_url, spare_url)
        conversations = {}
        for path, conversation in CONVERSATIONS.items():
            conversations[path] = conversation(lambda tokens: random_text(self._rng, tokens))
        for path, (first, _) in conversations.items():
            post(self._engine_url, path, first)
        # The engine keeps draining for as long as this request runs.
        endless = {"prompt": "Once", "max_tokens": 1500, "ignore_eos": True, "stream": True}
        with send(self._engine_url, "/v1/completions", endless) as stream:
            stream.readline()
            begin_shutdown(self._engine)
            eventually("whether the engine has begun to drain", self._refuses_to_render, True)
            expect("whether it passes its health check", is_healthy(f"{self._engine_url}/health"), True)
            for is_streamed in True, False:
                for path, (_, follow_up) in conversations.items():
                    with send(url, path, padded(follow_up, 0) | {"stream": is_streamed}) as response:
                        body = response.read()
                    is_served = bool(body) and b'"error":{' not in body
                    expect(f"whether the response to {path} has a body without an error", is_served, True)
        failovers = router.log().count(f"failed on {self._engine_url} (attempt 1/2): status 500")
        expect("whether a request has failed over from the draining engine", failovers > 0, True)
        print(f"  drain: all {2 * len(conversations)} requests were served, {failovers} of them after a server error", flush=True)

    def _refuses_to_render(self) -> bool:
        try:
            self._render(CHATS, {"messages": [{"role": "user", "content": "Hello"}]})
        except urllib.error.HTTPError as error:
            return error.code == 500
        return False

    def _render(self, path: str, body: dict[str, Any]) -> Any:
        rendered = post_json(self._engine_url, f"{path}/render", body)
        return (rendered[0] if isinstance(rendered, list) else rendered)["token_ids"]

    def _lmcache_hits(self) -> float:
        return metric_sum(self._engine_url, "vllm:external_prefix_cache_hits_total")

    def _wait_indexed(self, name: str, tokens: list[int]) -> None:
        def indexed() -> list[Any]:
            responses = [replica.endpoint.request("POST", "/lookup", {"tokens": tokens})
                         for replica in self._cluster.replicas]
            return [body["layout_info"] for _, body in responses]

        layout = {ENGINE: ["LocalCPUBackend", len(tokens)]}
        eventually(f"each replica's lookup of {name}", indexed, [layout] * len(self._cluster.replicas))

    def _start_engine(self, name: str, model: Model, port: int) -> Process:
        recipe = Recipe()
        directory = os.path.join(self._launcher.run_dir, name)
        os.mkdir(directory)
        with open(os.path.join(directory, "lmcache.yaml"), "w") as config:
            config.write(recipe.lmcache_yaml(name, self._cluster.endpoint, self._ports, model, disk=False))
        variables, command = recipe.engine(model, self._launcher.installation.versions["lmcache"], port, self._launcher.with_plugin)
        flags = ["--served-model-name", MODEL, "--api-key", API_KEY, "--chat-template", CHAT_TEMPLATE,
                 "--enable-auto-tool-choice", "--tool-call-parser", "hermes", "--shutdown-timeout", str(DRAIN_SECONDS)]
        return self._launcher.start(name, [*command, *flags], directory, variables)

    def _start_router(self, name: str, kvctrl_url: str, other_engine_url: str) -> tuple[Process, str]:
        port = self._ports.take()
        command = [
            os.path.join(self._router.bin_dir, "python3"), "-m", "kvctrl.production_stack",
            "--host", "127.0.0.1", "--port", str(port),
            "--routing-logic", "kvaware", "--service-discovery", "static",
            "--static-backends", f"{other_engine_url},{self._engine_url}",
            "--static-models", f"{MODEL},{MODEL}",
        ]
        # The deadline is long because the router shares the CPU with the engine.
        env = inherited_environment() | {"KVCTRL_ADDR": kvctrl_url, "KVCTRL_DEADLINE": "30"}
        log_path = os.path.join(self._launcher.run_dir, f"{name}.log")
        process = Process(name, command, log_path, env, self._launcher.run_dir)
        wait_healthy(process, f"http://127.0.0.1:{port}/health")
        return process, f"http://127.0.0.1:{port}"

    def _recording_proxy(self) -> ThreadingHTTPServer:
        """Returns a server that forwards to kvctrl, and records the tokens of each lookup."""
        endpoint = self._cluster.endpoint
        looked_up = self._looked_up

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


def send(url: str, path: str, body: dict[str, Any]) -> Any:
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {API_KEY}", "X-Request-Id": path}
    request = urllib.request.Request(url + path, json.dumps(body | {"model": MODEL}).encode(), headers)
    return urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS)


def post_json(url: str, path: str, body: dict[str, Any]) -> Any:
    with send(url, path, body) as response:
        return json.load(response)


def post(url: str, path: str, body: dict[str, Any]) -> int:
    """Sends an inference request, and returns the length of its prompt. The messages API counts cached tokens separately."""
    usage = post_json(url, path, body)["usage"]
    fields = "prompt_tokens", "input_tokens", "cache_read_input_tokens", "cache_creation_input_tokens"
    return sum(usage.get(name) or 0 for name in fields)
