"""Three replicas from kvctrld init behind HAProxy, MP servers that report what they store, and routers that choose between their engines."""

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
TIERS = {"l1": "dram", "l2": "fs"}
EVENTS = (5601, 5602, 5603)  # the ports with the events for pod-0, pod-1 and pod-2


class Server:
    """A fake MP server, which registers and reports cache events with the same requests as a real one."""

    def __init__(self, name: str, coordinator: Endpoint, port: int) -> None:
        self.name, self._coordinator, self._port = name, coordinator, port
        self._http = Mock(port, {"detail": "this adapter does not support listing"}, 400)  # like a server whose L2 is a directory
        self._sequence, self._incarnation = itertools.count(1), int(time.time())

    def close(self) -> None:
        self._http.close()

    def register(self) -> None:
        self._tell("/instances", {"instance_id": self.name, "ip": "127.0.0.1", "http_port": self._port, "chunk_size": CHUNK})

    def store(self, tier: str, tokens: list[int], salt: str = "") -> None:
        self._report("store", tier, [
            {"key": key, "size_bytes": 1 << 20, "token_offset": at, "token_ids": tokens[at:at + CHUNK]}
            for at, key in self._keys(tokens, salt)])

    def evict(self, tier: str, tokens: list[int], start: int = 0, end: int = 1 << 30) -> None:
        """Evicts the chunks of a prompt that begin between two positions."""
        self._report("delete", tier, [{"key": key} for at, key in self._keys(tokens) if start <= at < end])

    def _keys(self, tokens: list[int], salt: str = "") -> list[tuple[int, Any]]:
        """Returns the position and the key of each chunk. A lookup provides the keys, so that the test needs no hashing."""
        answer = self._tell("/directory/lookup", {"model_name": MP_MODEL, "token_ids": tokens, "cache_salt": salt})
        return [(i * CHUNK, result["key"]) for i, result in enumerate(answer["results"])]

    def _report(self, what: str, tier: str, entries: list[Any]) -> None:
        self._tell("/events", {"batches": [{
            "instance_id": self.name, "incarnation": self._incarnation, "seq": next(self._sequence), "event_type": what,
            "tier": tier, "backend": TIERS[tier], "entries": entries}]})

    def _tell(self, path: str, body: Any) -> Any:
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

    def __init__(self, binary: str, haproxy: str, python: str, lmcache: Release | None, ports: Ports, run_dir: str) -> None:
        self.remarks: list[str] = []
        self.workers = [Worker(f"pod-{i}", ports.take()) for i in range(len(EVENTS))]
        self.coordinators = Cluster(binary, haproxy, None, ports, run_dir, in_process=False, init_flags=[
            "--client", "router=query", "--tls-san", NAME,
            "--set", "instance-timeout=600,kv-events-map=/etc/kvctrl/map.yml,vllm-events=/etc/kvctrl/engines.yml"])
        files = self.coordinators.files
        newest_vllm, installed_vllm = source_of(os.path.dirname(os.path.dirname(python))), ""
        self.engines = [Engine(python, source, ports, run_dir) for source in (newest_vllm, installed_vllm)]
        engines = {"pods": {worker.address: {"events": engine.events, "replay": engine.replay, "server": f"mp-{i}", "model": MODEL}
                            for i, (worker, engine) in enumerate(zip(self.workers, self.engines))}}
        for replica in self.coordinators.replicas:
            for kind, content in {"map": self._map(replica.endpoint.host), "engines": engines}.items():
                with open(files.path(f"{replica.name}/kvctrl/{kind}.yml"), "w") as f:
                    json.dump(content, f, indent=2)  # JSON is YAML.
        self.front = replace(self.coordinators.endpoint, rest=self.coordinators.coordinator_port, token=files.read("router/token"))
        with_api_key = replace(self.front, token=files.read("agent/kvctrl-agent/api.key"))
        self.servers = [Server(f"mp-{i}", with_api_key, ports.take()) for i in range(2)]
        self.real = lmcache and MPServer("mp-2", lmcache, [self.front.host], self.front.rest, ports, run_dir, None,
                                         credentials=files.path("agent/kvctrl-agent"))
        self.sources = [f"tcp://{self.front.host}:{port}" for port in EVENTS]
        self.dynamo = Dynamo(python, ports, run_dir)
        self.vllm_router = VLLMRouter(python, ports, run_dir, {
            worker.url: source for worker, source in zip(self.workers, self.sources)})

    def _map(self, host: str) -> Any:
        """Returns the pod map of a replica. The replicas share a machine, so each must publish on its own address."""
        return {"block_size": BLOCK, "vllm_hash": "sha256@seed=0", "servers": {
            f"mp-{i}": {"models": {MP_MODEL: MODEL}, "pods": [{"address": worker.address, "events": f"tcp://{host}:{port}"}]}
            for i, (worker, port) in enumerate(zip(self.workers, EVENTS))}}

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

    def known(self, tokens: list[int]) -> dict[str, dict[str, int]]:
        """Returns how many tokens of a prompt each pod has, as Dynamo sees it."""
        return {f"pod-{worker}": {tier: n for tier, n in found.items() if n} for worker, found in sorted(self.dynamo.query(tokens).items())}

    def choices(self, tokens: list[int], requests: int = 4) -> list[str]:
        """Returns the workers to which vllm-router sends that many requests with a prompt."""
        return sorted({self.vllm_router.choose(tokens) for _ in range(requests)})

    def asked(self, tokens: list[int], host: str = "") -> Any:
        """Returns the response to POST /query by pod, from the replica at host or else through HAProxy.

        It retries a 503, because on a busy machine HAProxy can consider all replicas down for a moment.
        """
        names = {worker.address: worker.name for worker in self.workers}
        endpoint = replace(self.front, host=host or self.front.host)
        status, deadline = 503, time.monotonic() + 10
        answer: Any = None
        while status == 503 and time.monotonic() < deadline:
            status, answer = endpoint.request("POST", "/query", {"model_name": MODEL, "token_ids": tokens})
        if status != 200:
            return {"status": status, "answer": answer}
        return {names.get(pod, pod): {tier: found[tier] for tier in ("gpu", "cpu", "disk") if found[tier]}
                for pod, found in sorted(answer["instances"].items())}

    def wrong_while(self, act: Callable[[], None], checks: dict[str, Callable[[], bool]]) -> dict[str, int]:
        """Repeats the checks while act runs, and returns how often each has failed."""
        wrong, over = dict.fromkeys(checks, 0), threading.Event()

        def watch() -> int:
            rounds = 0
            while not over.wait(0.01):
                rounds += 1
                for name, check in checks.items():
                    if not check():
                        wrong[name] += 1
            return rounds

        with ThreadPoolExecutor() as pool:
            asked = pool.submit(watch)
            try:
                act()
            finally:
                over.set()
        self.remarks.append(f"each was asked {asked.result()} times")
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
