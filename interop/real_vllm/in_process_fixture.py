"""The processes of docs/in-process.md on one machine: three replicas from kvctrld init, HAProxy and two engines."""

from __future__ import annotations

import contextlib
import json
import os
import signal
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import release
from cluster import Cluster
from processes import GaveUp, Ports, Process, wait_until
from real_vllm.in_process_recipe import CPU_CACHE_CHUNKS, Recipe
from real_vllm.launcher import Launcher, begin_shutdown, wait_healthy
from real_vllm.model import CHUNK_TOKENS, Model
from real_vllm.outputs import PROMPT_CHUNKS, CheckFailed, Engine, OutputChecker, Prompt, eventually, expect, must_fail
from real_vllm.probes import Probes

CPU = "LocalCPUBackend"
DISK = "LocalDiskBackend"
SLOW = "--deadline=100s", "--timeout=110s"  # for held transfers, and for CacheGen, whose first use compiles it


class InProcessFixture:
    """Engine a has a disk, and engine b has only its CPU cache."""

    def __init__(self, launcher: Launcher, model: Model, recompute: bool = False, flags: Sequence[str] = (),
                 settings: Sequence[str] = (), yaml: str = "", has_engines: bool = True, cluster_dir: str = "") -> None:
        """Starts all processes. With recompute, the engines have the load failure policy that earlier guides recommended.

        The flags are vLLM's, the settings those of the replicas, and yaml has more lines for lmcache.yaml. Without has_engines, a and b
        do not exist. A second cluster needs a cluster_dir of its own.
        """
        if launcher.with_plugin and "require-engine-plugin=false" not in settings:
            settings = ["require-engine-plugin=true", *settings]
        self._launcher = launcher
        self._model = model
        self._recompute = recompute
        self.ports = Ports()
        self._processes: dict[Engine, Process] = {}
        self._second_nodes: dict[Engine, Process] = {}
        self.probes: dict[Engine, Probes] = {}
        self.has_plugin = launcher.with_plugin
        self.vllm_version = release.numbers(launcher.installation.versions["vllm"])
        self.lmcache_version = release.numbers(launcher.installation.versions["lmcache"])
        home = Path(launcher.run_dir, cluster_dir)
        home.mkdir(exist_ok=True)
        self.cluster = Cluster(launcher.installation.kvctrld, launcher.installation.haproxy, None, self.ports, str(home),
                               init_flags=[f"--set={setting}" for setting in settings])
        self.cluster.start()
        if not has_engines:
            return
        self.a = self._start_engine("vllm-a", model, flags, disk=True, yaml=yaml)
        self.b = self._start_engine("vllm-b", model, flags, disk=False, yaml=yaml)
        for engine in self.a, self.b:
            self._wait_started(engine)
        eventually("whether each worker reports the plugin", self._reported_plugins, [launcher.with_plugin] * 2 * model.ranks)

    def add_engine(self, name: str, *flags: str, model: Model | None = None, disk: bool = False, without: str | None = None,
                   has_gpu_defaults: bool = True, yaml: str = "", variables: dict[str, str] | None = None) -> Engine:
        """Starts another engine, optionally without one of the plugin's repairs, or with more lines in its lmcache.yaml.

        An engine without the plugin still gets its repair of the copies, unless without is "transfer".
        """
        engine = self._start_engine(name, model or self._model, flags, disk, without, yaml, variables)
        self._wait_started(engine, has_gpu_defaults)
        return engine

    def add_engine_on_two_nodes(self, name: str, *flags: str, model: Model, yaml: str, variables: dict[str, str]) -> Engine:
        """Like a machine, each node has its own address, and its own directory for Unix sockets."""
        flags = *flags, "--distributed-executor-backend", "mp", "--nnodes", "2", "--master-port", str(self.ports.take())
        nodes = []
        for rank, host in enumerate(("127.0.0.1", "127.0.0.2")):
            node_name, node_flags = (name, []) if rank == 0 else (f"{name}-node-2", ["--headless"])
            nodes.append(self._start_engine(
                node_name, model, [*flags, "--node-rank", str(rank), *node_flags], disk=False,
                yaml=f"{yaml}lmcache_instance_id: {name}\np2p_host: {host}\n",
                more_variables=variables | {"VLLM_RPC_BASE_PATH": ".", "VLLM_HOST_IP": host, "KVCTRL_ENGINE_HOST": host}))
        first, second = nodes
        self._second_nodes[first] = self._processes.pop(second)
        self._wait_started(first)
        return first

    def second_node_log(self, engine: Engine) -> str:
        return self._second_nodes[engine].log()

    def check_refused_start(self, name: str, reason: str, *flags: str, **settings: Any) -> None:
        """Checks that an engine with the arguments of add_engine exits, and that it logs the reason."""
        with contextlib.suppress(GaveUp):
            self.stop_engine(self.add_engine(name, *flags, **settings))
            raise CheckFailed(f"{name} has started")
        self.wait_log(name, reason)
        engine = next(engine for engine in self._processes if engine.name == name)
        expect(f"whether {name} is still running", self._processes.pop(engine).running(), False)

    def stop_engine(self, engine: Engine) -> None:
        self._processes.pop(engine).terminate()
        if engine in self._second_nodes:
            self._second_nodes.pop(engine).terminate()

    def shut_down(self, engine: Engine) -> None:
        """Unlike stop_engine, this lets the engine deregister."""
        process = self._processes[engine]
        begin_shutdown(process)
        wait_until(f"{engine.name} has exited", lambda: not process.running(), 120)
        self.stop_engine(engine)

    def kill_engine(self, engine: Engine) -> None:
        self.send_signal(engine, signal.SIGKILL)
        self._processes.pop(engine).kill()

    def send_signal(self, engine: Engine, number: signal.Signals) -> None:
        """Signals all processes of an engine. The fork server starts them, so only their directory identifies them."""
        directory = os.path.join(self._launcher.run_dir, engine.name)
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):  # The process has exited, or belongs to another user.
                if os.readlink(f"/proc/{pid}/cwd") == directory:
                    os.kill(int(pid), number)

    def kill_replicas(self) -> None:
        for replica in self.cluster.running():
            replica.kill()

    def wait_log(self, name: str, text: str) -> None:
        wait_until(f"{name} logs {text!r}", lambda: text in self.log(name))

    def log(self, name: str) -> str:
        return next(process.log() for engine, process in self._processes.items() if engine.name == name)

    def lookup(self, *flags: str) -> dict[str, list[object]]:
        """Returns the location and the length of each engine's prefix, according to kvctrld lookup."""
        result = self.cluster.cli("lookup", "--json", *flags)
        if not result.stdout:
            raise CheckFailed(f"kvctrld lookup exited with {result.returncode}: {result.stderr}")
        return dict(json.loads(result.stdout)["in_process"]["layout_info"])  # The CLI has the address of the other plane.

    def kvctrld(self, *arguments: str) -> Any:
        """Runs a client command that must succeed, and returns its JSON output."""
        result = self.cluster.cli(*arguments, "--json")
        if result.returncode:
            raise CheckFailed(f"kvctrld {arguments[0]} exited with {result.returncode}: {result.stdout}{result.stderr}")
        return json.loads(result.stdout)

    def command(self, prompt: Prompt, *arguments: str) -> Any:
        """Runs a client command that must succeed for the whole prompt."""
        response = self.kvctrld(*arguments, prompt.flag)
        expect(f"tokens that kvctrld {' '.join(arguments)} reports in {response}", response["num_tokens"], prompt.hit)
        return response

    def check_refused_move(self, prompt: Prompt, source: Engine, destination: Engine, reason: str) -> None:
        """Checks that a move fails with this reason, and that only the source has the prompt afterward."""
        self.wait_lookup(prompt, {source: CPU})
        result = self.cluster.cli("move", source.name, destination.name, prompt.flag, *SLOW)
        expect(f"whether the move failed with {reason!r}, in {result.stdout + result.stderr!r}", reason in result.stderr, True)
        self.wait_lookup(prompt, {source: CPU})

    def must_fail_without(self, repair: str, engines: Sequence[Engine], scenario: Callable[[], None], want: str) -> None:
        with contextlib.ExitStack() as switches:
            for engine in engines:
                switches.enter_context(self.probes[engine].enabled(f"without-{repair}"))
            must_fail(scenario, f"without the repair {repair}", want)

    def tokens_in_memory(self, engine: Engine, prompt: Prompt) -> int:
        """Returns the length of the prefix that the leader finds in an engine's CPU cache."""
        _, response = self.cluster.leader().endpoint.request("POST", "/query", {"model_name": self._model.path, "token_ids": prompt.tokens})
        return int(response["instances"].get(engine.name, {}).get("cpu", 0))

    def wait_lookup(self, prompt: Prompt, locations: dict[Engine, str]) -> None:
        """Waits until every replica finds the whole prompt in these locations, and on no other engine."""
        want = {engine.name: [location, prompt.hit] for engine, location in locations.items()}
        replicas = self.cluster.running()

        def lookup(replica: Any) -> Any:
            return replica.endpoint.request("POST", "/lookup", {"tokens": prompt.tokens})[1].get("layout_info")

        def lookups() -> list[Any]:
            return [lookup(replica) for replica in replicas]

        eventually(f"each replica's lookup of the {prompt.name} prompt", lookups, [want] * len(replicas))

    def cache(self, outputs: OutputChecker, engine: Engine, prompt: Prompt) -> Prompt:
        """Sends a prompt, and waits until the index lists it in the engine's memory."""
        outputs.check(engine, prompt, cached=None)
        self.wait_in_memory(engine, prompt, len(prompt.tokens) // CHUNK_TOKENS * CHUNK_TOKENS)
        return prompt

    def wait_in_memory(self, engine: Engine, prompt: Prompt, tokens: int, seconds: float = 60) -> None:
        eventually(f"tokens of the {prompt.name} prompt in the memory of {engine.name}",
                   lambda: self.tokens_in_memory(engine, prompt), tokens, seconds)

    def fill(self, outputs: OutputChecker, engine: Engine) -> tuple[list[Prompt], int]:
        """Stores new prompts that fill an engine's CPU cache exactly. It returns them, and how many of their chunks the cache keeps."""
        prompts = [outputs.store(engine, "filler") for _ in range(CPU_CACHE_CHUNKS // PROMPT_CHUNKS)]
        self.wait_in_memory(engine, prompts[-1], prompts[-1].hit)
        return prompts, sum(self.tokens_in_memory(engine, prompt) for prompt in prompts) // CHUNK_TOKENS

    def check_capacity(self, outputs: OutputChecker, engine: Engine) -> None:
        prompts, chunks = self.fill(outputs, engine)
        expect(f"chunks that fit in the cache of {engine.name}", chunks, CPU_CACHE_CHUNKS)
        outputs.check(engine, *prompts)

    def start_full_sync(self, engine: Engine) -> None:
        """Returns when the engine has frozen its cache for the sync."""
        def syncs() -> int:
            return self._processes[engine].log().count("freeze mode set to True")

        before = syncs()
        self.kvctrld("forget", engine.name)
        wait_until(f"{engine.name} starts a full sync", lambda: syncs() > before)

    def wait_full_sync(self, engine: Engine) -> None:
        def is_done() -> bool:
            log = self._processes[engine].log()
            return log.count("freeze mode set to True") == log.count("freeze mode set to False")

        wait_until(f"{engine.name} finishes its full sync", is_done)

    def fail_over(self) -> None:
        """Restarts the previous victim, kills the leader with SIGKILL, and waits for its successor."""
        self.cluster.start()
        self.cluster.wait_whole()
        leader = self.cluster.leader()
        leader.kill()
        self.cluster.front.wait_down(leader.name)
        self.cluster.leader()

    def check_cluster(self) -> None:
        """Restarts the last victim, and checks that the replicas agree and report no problem."""
        def problems() -> str:
            status = self.cluster.cli("status", "--strict")
            return status.stdout + status.stderr if status.returncode else "none"

        self.cluster.start()
        expect("number of different states among the replicas", len(self.cluster.wait_whole()), 1)
        eventually("problems in status --strict", problems, "none")

    def check_health(self, engine: Engine) -> None:
        _, response = self.cluster.endpoint.request("POST", "/health", {"instance_id": engine.name})
        expect(f"error codes of {engine.name} in {response}", response.get("error_codes"), {"0": 0})

    def check_logs(self, *unwanted: str) -> None:
        for engine, process in self._processes.items():
            log = process.log()
            expect(f"unwanted messages in the log of {engine.name}", [text for text in unwanted if text in log], [])

    def _reported_plugins(self) -> list[bool]:
        _, response = self.cluster.endpoint.request("GET", "/instances")
        return [bool(worker.get("plugin")) for instance in response.get("instances", ()) for worker in instance["workers"]]

    def _wait_started(self, engine: Engine, has_gpu_defaults: bool = True) -> None:
        wait_healthy(self._processes[engine], f"{engine.url}/health")
        if has_gpu_defaults:
            self._launcher.check_gpu_defaults(self._processes[engine])

    def _start_engine(self, name: str, model: Model, flags: Sequence[str], disk: bool, without: str | None = None, yaml: str = "",
                      more_variables: dict[str, str] | None = None) -> Engine:
        recipe = Recipe()
        port = self.ports.take()
        directory = os.path.join(self._launcher.run_dir, name)
        os.mkdir(directory)
        if without:
            Path(directory, f"without-{without}").touch()
        if not self.has_plugin and without != "transfer":
            Path(directory, "repair-only-copies").touch()
        with open(os.path.join(directory, "lmcache.yaml"), "w") as config:
            config.write(recipe.lmcache_yaml(name, self.cluster.endpoint, self.ports, model, disk) + yaml)
        has_plugin = self.has_plugin and {"VLLM_PLUGINS", "PYTHONPATH"}.isdisjoint(more_variables or ())  # These select an older one, or none.
        variables, command = recipe.engine(model, self._launcher.installation.versions["lmcache"], port, has_plugin)
        if self._recompute:
            index = command.index("--kv-transfer-config") + 1
            command[index] = json.dumps(json.loads(command[index]) | {"kv_load_failure_policy": "recompute"})
        engine = Engine(name, f"http://127.0.0.1:{port}")
        self.probes[engine] = Probes(directory)
        self._processes[engine] = self._launcher.start(name, [*command, *flags], directory, variables | (more_variables or {}))
        return engine
