"""The processes of the part "gpu": the guide's cluster, and engines that have a GPU's defaults, or on a CPU the settings of the other parts."""

import json
import os
import shutil
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from processes import Process, wait_until
from real_vllm import install, model, mp_recipe
from real_vllm.client import is_healthy
from real_vllm.in_process_fixture import InProcessFixture
from real_vllm.in_process_recipe import Recipe
from real_vllm.launcher import START_TIMEOUT_SECONDS, Launcher, wait_healthy
from real_vllm.model import Model
from real_vllm.mp_fixture import COORDINATOR_URL
from real_vllm.outputs import Engine

# The other parts set these to save time and memory.
NOT_DEFAULTS = "VLLM_ENABLE_V1_MULTIPROCESSING", "TORCHDYNAMO_DISABLE"
QWEN3_8B = {"architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3", "hidden_size": 4096, "intermediate_size": 12288,
            "num_hidden_layers": 36, "num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 128, "vocab_size": 151936,
            "max_position_embeddings": 16384, "rms_norm_eps": 1e-6, "rope_theta": 1_000_000, "hidden_act": "silu",
            "tie_word_embeddings": False, "torch_dtype": "bfloat16"}


@dataclass(frozen=True)
class GPUModel(Model):
    """Only the size of its KV cache differs from vLLM's defaults, so that several engines fit on one GPU."""

    dtype: str = "bfloat16"
    block_tokens: int = 16
    cache_gib: float = 0.3  # so small that a crowd causes preemptions
    more_flags: tuple[str, ...] = ()

    def engine_flags(self) -> list[str]:
        return ["--gpu-memory-utilization", "0.02", "--kv-cache-memory-bytes", str(int(self.cache_gib * (1 << 30))), *self.more_flags]


@dataclass(frozen=True)
class Setup:
    """How to start an engine. By default, it is the guide's in-process one, with P2P."""

    name: str
    model: Model
    flags: Sequence[str] = ()
    variables: dict[str, str] = field(default_factory=dict)
    chunks: int = 256  # in its CPU cache
    disk: bool = False
    reads_peers: bool = False
    cluster: InProcessFixture | None = None  # instead of the shared one
    connector: dict[str, Any] | None = None  # replaces the guide's. An empty one means none.


class GPUFixture:
    """Several threads can use it at once, each for engines of its own."""

    def __init__(self, launcher: Launcher) -> None:
        self.launcher = launcher
        self.has_gpu = launcher.installation.gpu
        self.small = self.large = Model(launcher.installation.truncated_model)
        self.gpu_gib = 0.0
        if self.has_gpu:
            self.small = GPUModel(launcher.installation.full_model, model.LAYERS)
            self.large = GPUModel(self._write_large_model(), 36, values_per_token=2048, cache_gib=4,
                                  more_flags=("--load-format", "dummy", "--max-num-seqs", "256"))
            self.gpu_gib = install.run_setup(launcher.installation.bin_dir, "measure the GPU's memory", "gpu-memory") / (1 << 30)
            for name in NOT_DEFAULTS:
                del launcher.env[name]
        self.in_process = InProcessFixture(launcher, self.small, has_engines=False)
        coordinator = launcher.start("coordinator", [launcher.installation.kvctrld, "serve", "--in-process=false", "--host", mp_recipe.PROXY_HOST])
        wait_until("the coordinator is ready", lambda: is_healthy(f"{COORDINATOR_URL}/readyz"), 60, coordinator)
        self.processes: dict[Engine, Process] = {}
        self._launching = threading.Lock()

    def add_cluster(self, name: str) -> InProcessFixture:
        with self._launching:
            return InProcessFixture(self.launcher, self.small, has_engines=False, cluster_dir=name)

    @contextmanager
    def running(self, *setups: Setup) -> Iterator[list[Engine]]:
        """Starts engines together, and waits until they are healthy."""
        engines = [self.launch(setup) for setup in setups]
        try:
            yield [self.wait(engine) for engine in engines]
        finally:
            self.stop(*engines)

    def launch(self, setup: Setup) -> Engine:
        with self._launching:
            recipe, fixture = Recipe(), setup.cluster or self.in_process
            directory, port = Path(self.launcher.run_dir, setup.name), fixture.ports.take()
            directory.mkdir()
            yaml = recipe.lmcache_yaml(setup.name, fixture.cluster.endpoint, fixture.ports, setup.model, setup.disk)
            yaml += f"max_local_cpu_size: {setup.model.gib(setup.chunks)}\n" + (recipe.peer_reads_yaml() if setup.reads_peers else "")
            (directory / "lmcache.yaml").write_text(yaml)
            variables, command = recipe.engine(setup.model, self.launcher.installation.versions["lmcache"], port)
            if self.has_gpu:
                _remove_flag(command, "--block-size")
            if setup.connector is not None:
                del variables["LMCACHE_CONFIG_FILE"]
                _remove_flag(command, "--kv-transfer-config")
                command += ["--kv-transfer-config", json.dumps(setup.connector)] if setup.connector else []
            engine = Engine(setup.name, f"http://127.0.0.1:{port}")
            self.processes[engine] = self.launcher.start(setup.name, [*command, *setup.flags], str(directory), variables | setup.variables)
            return engine

    def wait(self, engine: Engine) -> Engine:
        wait_healthy(self.processes[engine], f"{engine.url}/health")
        return engine

    def stop(self, *engines: Engine) -> None:
        for engine in engines:
            self.processes.pop(engine).terminate(120)

    def start_mp_server(self, node: mp_recipe.Node, of: Model, chunks: int) -> Process:
        """Starts the guide's server without its disk, and waits until it is ready."""
        command = mp_recipe.Recipe(of).mp_server(node, chunks, p2p=False)
        _remove_flag(command, "--l2-adapter")
        with self._launching:
            server = self.launcher.start(node.server_id, command)
        wait_until(f"{node.server_id} is ready", lambda: is_healthy(f"{node.server_url}/status"), START_TIMEOUT_SECONDS, server, 0.5)
        return server

    def on_mp_server(self, setup: Setup, node: mp_recipe.Node) -> Setup:
        command = mp_recipe.Recipe(setup.model).engine(node)
        return replace(setup, connector=json.loads(command[command.index("--kv-transfer-config") + 1]))

    def _write_large_model(self) -> str:
        """Writes a model with the shape of Qwen3-8B, the small model's tokenizer, and no weights."""
        path = os.path.join(self.launcher.run_dir, "large-model")
        shutil.copytree(self.launcher.installation.full_model, path, ignore=shutil.ignore_patterns("*.safetensors", "config.json"))
        Path(path, "config.json").write_text(json.dumps(QWEN3_8B))
        return path


def _remove_flag(command: list[str], flag: str) -> None:
    position = command.index(flag)
    del command[position:position + 2]
