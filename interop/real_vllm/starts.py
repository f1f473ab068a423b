"""Checks that an engine with the plugin refuses to serve after a mistake in its settings, but not because another program is down."""

from __future__ import annotations

import dataclasses
import json
import socket
from pathlib import Path

from real_vllm.in_process_fixture import CPU, InProcessFixture
from real_vllm.in_process_recipe import Recipe
from real_vllm.launcher import Launcher
from real_vllm.model import BLOCK_TOKENS, CHUNK_TOKENS, Model
from real_vllm.outputs import SUFFIX, Engine, OutputChecker, eventually, expect, must_fail, request, reset_prefix_cache

REFUSAL = "LMCache has failed to start: "


class StartsTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._launcher = launcher
        self._outputs = OutputChecker(seed)
        self._model = Model(launcher.installation.truncated_model)
        self._fixture = InProcessFixture(launcher, self._model)

    def run(self) -> None:
        for scenario in (self.taken_port, self.url_with_scheme, self.too_few_ports, self.unusable_disk, self.remote_store_down,
                         self.unusable_remote_url, self.capped_loads_and_events, self.rank_without_ports, self.kvctrl_down):
            print(f"  {scenario.__name__}", flush=True)
            scenario()

    def taken_port(self) -> None:
        port = self._fixture.ports.take()
        yaml = f"lmcache_worker_ports: [{port}]\n"
        reason = f"{REFUSAL}zmq.error.ZMQError: Address already in use"

        def unchecked() -> None:
            self._fixture.check_refused_start("vllm-unchecked", reason, yaml=yaml, without="check_start")

        with socket.create_server(("", port)):
            self._fixture.check_refused_start("vllm-taken-port", reason, yaml=yaml)
            must_fail(unchecked, "without the check of the start", "has started")

    def url_with_scheme(self) -> None:
        address = self._fixture.cluster.endpoint.address("pull")
        reason = f"{REFUSAL}zmq.error.ZMQError: Invalid argument (addr='tcp://http://{address}')"
        self._fixture.check_refused_start("vllm-scheme", reason, yaml=f"controller_pull_url: http://{address}\n")

    def too_few_ports(self) -> None:
        model = Model(self._launcher.installation.two_rank_model, ranks=2)
        for setting, reason in (("lmcache_worker_ports", "lmcache_worker_ports must have at least 2"),
                                ("p2p_lookup_ports", "list 2 in p2p_lookup_ports")):
            yaml = f"{setting}: [{self._fixture.ports.take()}]\n"
            self._fixture.check_refused_start(f"vllm-{setting}", reason, model=model, yaml=yaml)

    def unusable_disk(self) -> None:
        """The plugin must notice this failure too, although LMCache creates its storage later than its engine."""
        file = Path(self._launcher.run_dir, "not-a-directory")
        file.touch()
        yaml = f"local_disk: {file}/disk\nmax_local_disk_size: 1\n"
        self._fixture.check_refused_start("vllm-no-disk", f"{REFUSAL}NotADirectoryError", yaml=yaml)

    def remote_store_down(self) -> None:
        engine = self._fixture.add_engine("vllm-no-store", yaml=f"remote_url: redis://127.0.0.1:{self._fixture.ports.take()}\n")
        prompt = self._outputs.store(engine, "served")
        self._outputs.check(engine, prompt, cached=None)  # It may miss, because LMCache pauses while a store is down.
        self._fixture.stop_engine(engine)

    def unusable_remote_url(self) -> None:
        """LMCache has no connector for this store, so it caches nothing, not even in memory."""
        engine = self._fixture.add_engine("vllm-no-connector", yaml=f"remote_url: unknown://127.0.0.1:{self._fixture.ports.take()}\n")
        self._outputs.check(engine, self._outputs.store(engine, "served"), cached=0)
        reason = "LMCache has paused its cache, because the unknown:// store"
        cluster = self._fixture.cluster
        leader = cluster.leader()  # Only the leader checks the engines.
        follower = next(replica for replica in cluster.running() if replica is not leader).endpoint.url
        eventually("whether a follower's status gives the reason",
                   lambda: reason in cluster.cli("status", "--addr", follower).stdout, True, seconds=120)
        self._fixture.stop_engine(engine)

    def capped_loads_and_events(self) -> None:
        """max_tokens_per_load limits a hit, even if vLLM's own cache has a prefix that ends in the middle of a chunk."""
        _, command = Recipe().engine(self._model, self._launcher.installation.versions["lmcache"], 0)
        connector = json.loads(command[command.index("--kv-transfer-config") + 1])
        connector["kv_connector_extra_config"] = {"lmcache.max_tokens_per_load": 2 * CHUNK_TOKENS}
        engine = self._fixture.add_engine("vllm-capped", "--kv-transfer-config", json.dumps(connector),
                                          yaml="enable_kv_events: true\n")
        prompt = self._outputs.store(engine, "capped", chunks=4)
        reset_prefix_cache(engine)
        request(engine, prompt.tokens[:3 * BLOCK_TOKENS] + SUFFIX)
        cached_tokens = self._outputs.check_with_fields(engine, prompt, {})
        expect("cached tokens of a limited load", cached_tokens, 2 * CHUNK_TOKENS)
        publishes_events = connector["kv_connector"] == "LMCacheConnectorV1"
        is_ignored = "ignores enable_kv_events" in self._fixture.log(engine.name)
        expect("whether enable_kv_events is ignored", is_ignored, not publishes_events)
        self._fixture.stop_engine(engine)

    def rank_without_ports(self) -> None:
        server = self._fixture.add_engine("vllm-dp", model=dataclasses.replace(self._model, replicas=2),
                                          yaml=f"lmcache_worker_ports: [{self._fixture.ports.take()}]\n")
        for rank in range(2):
            engine = Engine(server.name, server.url, rank)
            self._outputs.check(engine, self._outputs.store(engine, "data-parallel"))
        expect("whether the second rank has logged its lack of ports", "has no ports of its own" in self._fixture.log(server.name), True)
        self._fixture.stop_engine(server)

    def kvctrl_down(self) -> None:
        """The engine serves hits, and is found once the replicas are back."""
        fixture = self._fixture
        fixture.kill_replicas()
        engine = fixture.add_engine("vllm-first", yaml="extra_config: {worker_socket_recv_timeout_ms: 5000}\n")
        prompt = self._outputs.store(engine, "early")
        self._outputs.check(engine, prompt)
        fixture.wait_log(engine.name, "will be repeated")
        fixture.cluster.start()
        fixture.wait_lookup(prompt, {engine: CPU})
        fixture.command(prompt, "pin", engine.name)
