"""The processes of docs/mp/vllm.md on one machine: three replicas, HAProxy, two MP servers, two engines and the routers."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping, Sequence
from typing import Any

import release
from cluster import Cluster
from controllers import Endpoint, Kvctrld
from processes import Process, wait_until
from real_vllm.client import call, is_healthy, metric_sum
from real_vllm.launcher import Launcher, wait_healthy
from real_vllm.model import Model
from real_vllm.mp_recipe import COORDINATOR_PORT, NODES, PEER_PORT, PROXY_HOST, REPLICA_HOSTS, Node, Recipe
from real_vllm.outputs import CheckFailed, eventually
from real_vllm.probes import MPProbes, Switches

COORDINATOR_URL = f"http://{PROXY_HOST}:{COORDINATOR_PORT}"
# The policies of vllm-router. The last two follow the cache without kvctrl.
CACHE_AWARE = "kv_aware"
ROUND_ROBIN = "round_robin"
ROUTER_HISTORY = "cache_aware"
SESSION_AFFINITY = "consistent_hash"
# Two more setups with the policy ROUTER_HISTORY.
HISTORY_REPLICAS = "cache_aware, 3 replicas"
HISTORY_RESTARTED = "cache_aware, restarted"
# The ports of the router replicas of each setup. A setup's name begins with its policy.
ROUTER_PORTS = {CACHE_AWARE: [30000], ROUND_ROBIN: [30010], ROUTER_HISTORY: [30020], SESSION_AFFINITY: [30030],
                HISTORY_RESTARTED: [30040], HISTORY_REPLICAS: [30050, 30060, 30070]}

RECONNECTED = "resuming normal operation"  # LMCache's connector logs this when a heartbeat succeeds after an outage.
HEARTBEATS_PER_ENGINE = 2  # The scheduler and the worker each have their own connection.
USES_KERNEL = "The MP server copies with the CUDA kernel"  # from inside/vllm_plugins/lmcache_cpu_server.py


def router_url(setup: str, replica: int = 0) -> str:
    return f"http://{PROXY_HOST}:{ROUTER_PORTS[setup][replica]}"


class Replica(Kvctrld):
    """A replica that runs the documented command."""

    def __init__(self, binary: str, recipe: Recipe, name: str, host: str, run_dir: str) -> None:
        super().__init__(binary, None, Endpoint(host, COORDINATOR_PORT, {}, PEER_PORT), run_dir, name)
        self._command = [binary, *recipe.replica(name, host)[1:]]
        self.url = f"http://{host}:{COORDINATOR_PORT}"
        with open(os.path.join(run_dir, f"{name}-map.yml"), "w") as pod_map:
            pod_map.write(recipe.pod_map(host))

    def command(self) -> list[str]:
        return self._command


class Replicas(Cluster):
    """The three replicas of the recipe."""

    process = None

    def __init__(self, binary: str, recipe: Recipe, run_dir: str) -> None:
        with open(os.path.join(run_dir, "engines.yml"), "w") as engines:
            engines.write(recipe.engines_file())
        self.replicas = [Replica(binary, recipe, f"kv-{i}", host, run_dir) for i, host in enumerate(REPLICA_HOSTS, 1)]

    @property
    def endpoint(self) -> Endpoint:
        endpoint: Endpoint = self.running()[0].endpoint
        return endpoint

    def start(self) -> None:
        """Starts the replicas that are not running, and waits until all replicas are ready."""
        for replica in self.replicas:
            if not replica.process or not replica.process.running():
                replica.launch()
        for replica in self.replicas:
            replica.wait_ready()


class MPFixture:
    """Starts and restarts the processes of the recipe."""

    def __init__(self, launcher: Launcher, model: Model, engine_flags: Sequence[str] = (),
                 server_flags: Mapping[Node, Sequence[str]] | None = None) -> None:
        self._launcher = launcher
        self._recipe = Recipe(model)
        self._run_dir = launcher.run_dir
        self._engine_flags = engine_flags
        self._server_flags = server_flags or {}
        self._servers: dict[Node, Process] = {}
        self._engines: dict[Node, Process] = {}
        self._routers: dict[int, Process] = {}  # by port
        self.cluster = Replicas(launcher.installation.kvctrld, self._recipe, self._run_dir)
        self.probes: dict[Node, MPProbes] = {}
        for node in NODES:
            os.makedirs(self._engine_dir(node), exist_ok=True)
            self.probes[node] = MPProbes(self._engine_dir(node))
        self.server_switches = Switches(self._run_dir)
        self.is_supported_pair = not launcher.installation.user_supplied
        self.lmcache_version = release.numbers(launcher.installation.versions["lmcache"])
        self.model = model
        self.p2p = False
        self.shares_disk = False
        self.has_coordinator = True

    def start(self, l1_chunks: int, p2p: bool = False, engines: Sequence[Node] = NODES) -> None:
        """Starts the replicas, HAProxy, both MP servers and the given engines."""
        self.p2p = p2p
        self.cluster.start()
        proxy = self._launcher.start("haproxy", self._recipe.proxy(self._launcher.installation.haproxy))
        wait_until("HAProxy forwards requests", lambda: is_healthy(f"{COORDINATOR_URL}/healthz"), 60, proxy)
        self.start_servers(NODES, l1_chunks)
        for node in engines:
            self.launch_engine(node, self.model, *self._engine_flags)
        for node in engines:
            self.wait_engine(node)

    def launch_engine(self, node: Node, model: Model, *flags: str, variables: dict[str, str] | None = None) -> None:
        directory = self._engine_dir(node)
        self._engines[node] = self._launcher.start(os.path.basename(directory), [*Recipe(model).engine(node), *flags], directory, variables)

    def wait_engine(self, node: Node) -> None:
        wait_healthy(self._engines[node], f"{node.engine_url}/health")
        self._launcher.check_gpu_defaults(self._engines[node])

    def stop_engine(self, node: Node) -> None:
        self._engines.pop(node).terminate()

    def check_kernel(self, node: Node) -> None:
        """Checks that an MP server which has stored something did not use LMCache's fallback for CPUs."""
        if self.is_supported_pair and USES_KERNEL not in self._servers[node].log():
            raise CheckFailed(f"the log of {node.server_id} lacks {USES_KERNEL!r}")

    def restart_routers(self, setup: str) -> None:
        """Kills the router replicas of a setup, if they are running, and starts them."""
        for replica, port in enumerate(ROUTER_PORTS[setup]):
            if port in self._routers:
                self._routers[port].kill()
            policy = setup.split(",")[0]
            command = self._recipe.router(policy, port)
            self._routers[port] = self._launcher.start(f"router-{port}", command)
            wait_healthy(self._routers[port], f"{router_url(setup, replica)}/health")

    def restart_servers(self, nodes: Sequence[Node], l1_chunks: int, p2p: bool = False) -> None:
        """Kills MP servers, starts them again at once, and waits until their engines have reconnected.

        Each engine must have served a request before, because the connector starts its heartbeats with the first request.
        """
        reconnections = {node: self.engine_log(node).count(RECONNECTED) + HEARTBEATS_PER_ENGINE for node in nodes}
        self.kill_servers(nodes)
        self.p2p = p2p
        self.start_servers(nodes, l1_chunks)

        def have_reconnected() -> bool:
            return all(self.engine_log(node).count(RECONNECTED) >= reconnections[node] for node in nodes)

        wait_until("the engines reconnect", have_reconnected, seconds=180)

    def kill_servers(self, nodes: Sequence[Node]) -> None:
        for node in nodes:
            self._servers[node].kill()

    def start_servers(self, nodes: Sequence[Node], l1_chunks: int) -> None:
        for node in nodes:
            command = [*self._recipe.mp_server(node, l1_chunks, self.p2p, self.shares_disk, self.has_coordinator), *self._server_flags.get(node, ())]
            self._servers[node] = self._launcher.start(node.server_id, command)
        for node in nodes:
            wait_healthy(self._servers[node], f"{node.server_url}/healthcheck")
        if self.p2p:
            wait_until("each MP server has a P2P peer", lambda: all(call(f"{n.server_url}/status")["p2p_peers"] for n in nodes), 120)

    def wait_index_current(self) -> None:
        """Waits until the MP servers are idle and every running replica has indexed as many bytes as the servers hold."""

        def unsettled() -> dict[str, object]:
            return {node.server_id: values for node in NODES if (values := self._unsettled(node))}

        eventually("values that show a busy MP server or an outdated index", unsettled, {}, 60)

    def look_up_chunks(self, model_name: str, tokens: Sequence[int]) -> list[dict[str, Any]]:
        """As in LMCache's coordinator, this lookup must name the tag that LMCache 0.6.0 gives every key. Its value depends on the CPU."""
        keys = call(f"{COORDINATOR_URL}/directory/keys?limit=1")["keys"]
        tags = {name: value for entry in keys for name, value in entry["key"]["tags"].items() if name == "kv_dtype"}
        body = {"model_name": model_name, "world_size": 1, "token_ids": tokens, "tags": tags}
        return list(call(f"{COORDINATOR_URL}/directory/lookup", body)["results"])

    def engine_log(self, node: Node) -> str:
        return self._engines[node].log()

    def server_log(self, node: Node) -> str:
        return self._servers[node].log()

    def kvctrld(self, *arguments: str, timeout: float = 120) -> subprocess.CompletedProcess[str]:
        """Runs a kvctrld client command against the cluster."""
        addresses = ",".join(replica.url for replica in self.cluster.replicas)
        command = [self._launcher.installation.kvctrld, *arguments, "--addr", addresses]
        return subprocess.run(command, env=self._launcher.env, capture_output=True, text=True, timeout=timeout)

    def _engine_dir(self, node: Node) -> str:
        return os.path.join(self._run_dir, f"engine-{NODES.index(node) + 1}")

    def _unsettled(self, node: Node) -> dict[str, object]:
        """Returns the values which show that a server is busy, or that an index differs from its contents.

        A request keeps its blocks until its stores have ended. The server's active_sessions cannot tell: a store that it handles after
        the end of its request creates the session again, for ten minutes.
        """
        if node in self._engines and self._engines[node].running() and (used := metric_sum(node.engine_url, "vllm:kv_cache_usage_perc")):
            return {"the engine's kv_cache_usage_perc": used}
        storage = call(f"{node.server_url}/status")["storage_manager"]
        l1 = storage["l1_manager"]
        stores = storage["store_controller"]
        counts = {"write_locked_count": l1["write_locked_count"]} | {name: stores[name] for name in ("pending_keys_count", "in_flight_task_count")}
        if any(counts.values()):
            return counts
        if l1["memory_usage_ratio"] >= storage["l1_eviction_controller"]["trigger_watermark"]:
            return {"memory_usage_ratio": l1["memory_usage_ratio"]}  # An eviction is due.
        l2_files = os.scandir(os.path.join(self._run_dir, node.l2_dir))
        want = {"l1": l1["memory_used_bytes"], "l2": sum(file.stat().st_size for file in l2_files)}
        for replica in self.cluster.running():
            indexed = dict.fromkeys(want, 0)
            for module in call(f"{replica.url}/instances/{node.server_id}/usage")["modules"]:
                indexed[module["tier"]] += module["used_bytes"]
            if indexed != want:
                return {"bytes on the server": want, f"bytes in the index of {replica.url}": indexed}
        return {}
