"""Test fixture for steps_routers.py: three replicas behind HAProxy, MP servers, their engines, and two routers."""

from __future__ import annotations

import itertools
import json
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

from cluster import Cluster
from controllers import Endpoint
from mp_servers.servers import NAME, MPServer
from processes import GaveUp, Ports, wait_until
from release import Release
from routing.routers import BLOCK, MODEL, Dynamo, Engine, Mock, VLLMRouter, Worker, source_of

CHUNK = 256
MP_MODEL = "m"  # the name of MODEL in the MP servers' keys
KVCTRL_RANK = 99  # Dynamo gets kvctrl's events as those of a data-parallel rank that no engine has.
BACKEND_OF_TIER = {"l1": "dram", "l2": "fs"}
EVENT_PORTS = (5601, 5602, 5603)  # where kvctrl publishes the KV events of pod-0, pod-1 and pod-2


def write_config(path: str, content: dict[str, Any]) -> None:
    with open(path, "w") as file:
        json.dump(content, file, indent=2)  # JSON is valid YAML.


def nonempty_tiers(tokens_by_tier: dict[str, int]) -> dict[str, int]:
    return {tier: tokens_by_tier[tier] for tier in ("gpu", "cpu", "disk") if tokens_by_tier[tier]}


class Server:
    """A fake MP server, which registers and reports cache events with the same requests as a real one."""

    def __init__(self, name: str, coordinator: Endpoint, port: int) -> None:
        self.name = name
        self._coordinator = coordinator
        self._port = port
        # A real server whose L2 is a directory also responds to a listing with this error.
        self._http = Mock(port, {"detail": "this adapter does not support listing"}, status=400)
        self._sequence = itertools.count(1)
        self._incarnation = int(time.time())

    def close(self) -> None:
        self._http.close()

    def register(self) -> None:
        instance = {"instance_id": self.name, "ip": "127.0.0.1", "http_port": self._port, "chunk_size": CHUNK}
        self._post("/instances", instance)

    def store(self, tier: str, tokens: list[int], salt: str = "") -> None:
        entries = []
        for offset, key in self._keys(tokens, salt):
            chunk = tokens[offset:offset + CHUNK]
            entries.append({"key": key, "size_bytes": 1 << 20, "token_offset": offset, "token_ids": chunk})
        self._report("store", tier, entries)

    def evict(self, tier: str, tokens: list[int], start: int = 0, end: int = 1 << 30) -> None:
        """Evicts the chunks of a prompt whose token offset is in the range [start, end)."""
        entries = [{"key": key} for offset, key in self._keys(tokens) if start <= offset < end]
        self._report("delete", tier, entries)

    def _keys(self, tokens: list[int], salt: str = "") -> list[tuple[int, Any]]:
        """Returns each chunk's token offset and key. A lookup provides the keys, so the test needs no hashing."""
        answer = self._post("/directory/lookup", {"model_name": MP_MODEL, "token_ids": tokens, "cache_salt": salt})
        return [(i * CHUNK, result["key"]) for i, result in enumerate(answer["results"])]

    def _report(self, event_type: str, tier: str, entries: list[Any]) -> None:
        batch = {
            "instance_id": self.name,
            "incarnation": self._incarnation,
            "seq": next(self._sequence),
            "event_type": event_type,
            "tier": tier,
            "backend": BACKEND_OF_TIER[tier],
            "entries": entries,
        }
        self._post("/events", {"batches": [batch]})

    def _post(self, path: str, body: Any) -> Any:
        """Sends a POST request, and retries connection errors and server errors for 10 seconds."""
        deadline = time.monotonic() + 10
        while True:
            try:
                status, answer = self._coordinator.request("POST", path, body, timeout=10)
            except OSError as why:
                status, answer = 0, why
            if status == 200:
                return answer
            is_rejected = 0 < status < 500
            if is_rejected or time.monotonic() > deadline:
                raise GaveUp(f"{path}: {status} {answer}")
            time.sleep(0.05)


class RoutersFixture:
    """The fleet has three pods. pod-N is the engine of the MP server mp-N.

    mp-0 and mp-1 are fakes, and mp-2 is a real server if LMCache is installed. vllm-router sends its requests to self.workers,
    which are mocks. self.engines are vLLM's block pools, which publish the KV events of the GPU caches of pod-0 and pod-1.
    """

    def __init__(self, binary: str, haproxy: str, python: str, lmcache: Release | None, ports: Ports,
                 run_dir: str) -> None:
        self.remarks: list[str] = []
        self.workers = [Worker(f"pod-{i}", ports.take()) for i in range(len(EVENT_PORTS))]
        init_flags = [
            "--client", "router=query",
            "--tls-san", NAME,
            "--set", "instance-timeout=600,kv-events-map=/etc/kvctrl/map.yml,vllm-events=/etc/kvctrl/engines.yml",
        ]
        self.coordinators = Cluster(binary, haproxy, None, ports, run_dir, in_process=False, init_flags=init_flags)
        files = self.coordinators.files

        # pod-0 runs the newest vLLM from its source, and pod-1 the older one that is installed.
        venv = os.path.dirname(os.path.dirname(python))
        self.engines = [Engine(python, source_of(venv), ports, run_dir), Engine(python, "", ports, run_dir)]
        for replica in self.coordinators.replicas:
            write_config(files.path(f"{replica.name}/kvctrl/map.yml"), self._pod_map(replica.endpoint.host))
            write_config(files.path(f"{replica.name}/kvctrl/engines.yml"), self._engine_list())

        # HAProxy's port for MP servers and routers, with the routers' API token.
        self.front = replace(self.coordinators.endpoint, rest=self.coordinators.coordinator_port,
                             token=files.read("router/token"))
        with_api_key = replace(self.front, token=files.read("agent/kvctrl-agent/api.key"))
        self.servers = [Server(f"mp-{i}", with_api_key, ports.take()) for i in range(2)]
        self.real: MPServer | None = None
        if lmcache:
            self.real = MPServer("mp-2", lmcache, [self.front.host], self.front.rest, ports, run_dir, None,
                                 credentials=files.path("agent/kvctrl-agent"))

        self.sources = [f"tcp://{self.front.host}:{port}" for port in EVENT_PORTS]
        self.dynamo = Dynamo(python, ports, run_dir)
        source_by_worker = {worker.url: source for worker, source in zip(self.workers, self.sources)}
        self.vllm_router = VLLMRouter(python, ports, run_dir, source_by_worker)

    def _pod_map(self, host: str) -> dict[str, Any]:
        """Returns the pod map of a replica. The replicas share a machine, so each must publish on its own address."""
        servers = {}
        for i, (worker, port) in enumerate(zip(self.workers, EVENT_PORTS)):
            pod = {"address": worker.address, "events": f"tcp://{host}:{port}"}
            servers[f"mp-{i}"] = {"models": {MP_MODEL: MODEL}, "pods": [pod]}
        return {"block_size": BLOCK, "vllm_hash": "sha256@seed=0", "servers": servers}

    def _engine_list(self) -> dict[str, Any]:
        """Returns the file for --vllm-events, which lists the engines whose KV events the replicas subscribe to."""
        pods = {}
        for i, (worker, engine) in enumerate(zip(self.workers, self.engines)):
            pods[worker.address] = {"events": engine.events, "replay": engine.replay, "server": f"mp-{i}", "model": MODEL}
        return {"pods": pods}

    def start(self) -> None:
        self.coordinators.start()
        if self.real:
            self.real.start()  # It starts in the background, and is not needed until the last steps.
        for server in self.servers:
            server.register()
        self.start_dynamo()
        self.vllm_router.start()

    def start_dynamo(self) -> None:
        self.dynamo.start()
        for i, source in enumerate(self.sources):
            self.dynamo.register(i, source, KVCTRL_RANK)

    def query_dynamo(self, tokens: list[int]) -> dict[str, dict[str, int]]:
        """Returns how many tokens of a prompt each pod has, as Dynamo sees it."""
        matches = self.dynamo.query(tokens)
        return {f"pod-{worker}": nonempty_tiers(matches[worker]) for worker in sorted(matches)}

    def choices(self, tokens: list[int], requests: int = 16) -> list[str]:
        """Returns the workers to which vllm-router sends that many requests with a prompt.

        The steps poll, so with only a few requests, a router that chooses at random would pass.
        """
        return sorted({self.vllm_router.choose(tokens) for _ in range(requests)})

    def query_kvctrl(self, tokens: list[int], host: str = "") -> Any:
        """Returns the response to POST /query by pod, from the replica at host or else through HAProxy.

        It retries a 503, because on a busy machine HAProxy can consider all replicas down for a moment.
        """
        names = {worker.address: worker.name for worker in self.workers}
        endpoint = replace(self.front, host=host or self.front.host)
        deadline = time.monotonic() + 10
        status = 503
        answer: Any = None
        while status == 503 and time.monotonic() < deadline:
            status, answer = endpoint.request("POST", "/query", {"model_name": MODEL, "token_ids": tokens})
        if status != 200:
            return {"status": status, "answer": answer}
        matches = answer["instances"]
        return {names.get(address, address): nonempty_tiers(matches[address]) for address in sorted(matches)}

    def wrong_while(self, act: Callable[[], None], checks: dict[str, Callable[[], bool]]) -> dict[str, int]:
        """Repeats the checks while act runs, and returns how often each has failed."""
        wrong = dict.fromkeys(checks, 0)
        done = threading.Event()

        def watch() -> int:
            rounds = 0
            while not done.wait(0.01):
                rounds += 1
                for name, check in checks.items():
                    if not check():
                        wrong[name] += 1
            return rounds

        with ThreadPoolExecutor() as pool:
            watcher = pool.submit(watch)
            try:
                act()
            finally:
                done.set()
        self.remarks.append(f"each was asked {watcher.result()} times")
        return wrong

    def seconds_until(self, what: str, condition: Callable[[], bool]) -> float:
        """Returns how long a condition takes to become true."""
        begun = time.monotonic()
        wait_until(what, condition, 300)
        return time.monotonic() - begun

    def close(self) -> None:
        for worker in self.workers:
            worker.close()
        for server in self.servers:
            server.close()
