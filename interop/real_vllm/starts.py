"""Checks that an engine refuses to serve after a mistake in its settings or if it cannot be repaired, but not because another program is down."""

from __future__ import annotations

import dataclasses
import json
import os
import socket
from collections.abc import Mapping
from pathlib import Path

from real_vllm.in_process_fixture import CPU, InProcessFixture
from real_vllm.in_process_recipe import Recipe
from real_vllm.launcher import Launcher
from real_vllm.model import BLOCK_TOKENS, CHUNK_TOKENS, Model
from real_vllm.outputs import SUFFIX, Engine, OutputChecker, eventually, expect, must_fail, request, reset_prefix_cache
from real_vllm.variants import Variants
from real_vllm.verify_fixture import verify

REFUSAL = "LMCache has failed to start: "


class StartsTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._launcher = launcher
        self._outputs = OutputChecker(seed)
        self._model = Model(launcher.installation.truncated_model)
        self._fixture = InProcessFixture(launcher, self._model)

    def run(self) -> None:
        for scenario in (self.taken_port, self.url_with_scheme, self.too_few_ports, self.unusable_disk, self.unsupported_lmcache,
                         self.missing_target, self.unrepaired_connectors, self.disaggregated_window, self.remote_store_down,
                         self.unusable_remote_url, self.capped_loads, self.consumer, self.rank_without_ports, self.kvctrl_down):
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

    def unsupported_lmcache(self) -> None:
        """The installed release poses as another one. An engine that does not use it still serves."""
        metadata = Path(self._launcher.run_dir, "other-lmcache", "lmcache-0.5.5.dist-info")
        metadata.mkdir(parents=True)
        (metadata / "METADATA").write_text("Name: lmcache\nVersion: 0.5.5\n")
        variables = {"PYTHONPATH": os.pathsep.join([str(metadata.parent), self._launcher.env["PYTHONPATH"]])}
        self._fixture.check_refused_start("vllm-unsupported", "cannot repair the installed version of LMCache (0.5.5)",
                                          *_transfer_config(Recipe().connector()), variables=variables)
        storage = {"shared_storage_path": os.path.join(self._launcher.run_dir, "example-connector")}  # By default, runs share /tmp.
        connector = {"kv_connector": "ExampleConnector", "kv_role": "kv_both", "kv_connector_extra_config": storage}
        engine = self._fixture.add_engine("vllm-no-lmcache", *_transfer_config(connector), variables=variables)
        self._outputs.check(engine, self._outputs.store(self._fixture.b, "uncached"), cached=0)
        self._fixture.stop_engine(engine)

    def missing_target(self) -> None:
        self._fixture.check_refused_start("vllm-no-target", "has no attribute 'read_file'. Install the unmodified releases",
                                          variables={"TEST_WITHOUT_READ_FILE": "1"})

    def unrepaired_connectors(self) -> None:
        """vLLM has its own copies of LMCache's connectors."""
        native = Recipe().connector() | {"kv_connector_extra_config": {"use_native": True}}
        nested = {"kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_connector_extra_config": {"connectors": [native]}}
        self._fixture.check_refused_start("vllm-native", "Remove use_native", *_transfer_config(nested))
        if self._fixture.vllm_version >= (0, 34):  # It cannot import either MP connector.
            return
        self._fixture.check_refused_start("vllm-own-mp", "Unset LMCACHE_USE_UPSTREAM_MP",
                                          *_transfer_config({"kv_connector": "LMCacheMPConnector", "kv_role": "kv_both"}),
                                          variables={"LMCACHE_USE_UPSTREAM_MP": "1"})

    def disaggregated_window(self) -> None:
        model = Model(Variants(self._launcher.installation.variants).windowed_model)
        yaml = "enable_p2p: false\nenable_pd: true\npd_role: sender\npd_buffer_size: 100000000\npd_buffer_device: cpu\n"
        self._fixture.check_refused_start("vllm-pd", "Remove enable_pd", model=model, yaml=yaml)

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

    def capped_loads(self) -> None:
        """max_tokens_per_load limits a hit, even if vLLM's own cache has a prefix that ends in the middle of a chunk.

        This engine has LMCache's own connector, as earlier guides recommended.
        """
        connector = Recipe.lmcaches_connector(self._launcher.installation.versions["lmcache"])
        connector |= {"kv_connector_extra_config": {"lmcache.max_tokens_per_load": 2 * CHUNK_TOKENS}}
        engine = self._fixture.add_engine("vllm-capped", *_transfer_config(connector))
        prompt = self._outputs.store(engine, "capped", chunks=4)
        reset_prefix_cache(engine)
        request(engine, prompt.tokens[:3 * BLOCK_TOKENS] + SUFFIX)
        cached_tokens = self._outputs.check_with_fields(engine, prompt, {})
        expect("cached tokens of a limited load", cached_tokens, 2 * CHUNK_TOKENS)
        self._fixture.stop_engine(engine)

    def consumer(self) -> None:
        """An engine that stores nothing loads a peer's prompt, and kvctrld verify does not fail it."""
        fixture = self._fixture
        engine = fixture.add_engine("vllm-consumer", *_transfer_config(Recipe().connector() | {"kv_role": "kv_consumer"}),
                                    yaml=Recipe().peer_reads_yaml() + "lookup_timeout_ms: 60000\n")
        self._outputs.check(engine, fixture.cache(self._outputs, fixture.b, self._outputs.store(fixture.b, "consumed")))
        verify(fixture.cluster.cli, engine).expect("index inconclusive", details=("kv_consumer",))
        fixture.stop_engine(engine)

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


def _transfer_config(connector: Mapping[str, object]) -> tuple[str, str]:
    return "--kv-transfer-config", json.dumps(connector)
