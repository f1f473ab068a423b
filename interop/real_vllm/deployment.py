"""Follows the setup of docs/in-process.md on clean Debian machines, and routes chats while the leader's machine fails."""

from __future__ import annotations

import json
import os
import random
import re
import shlex
import subprocess
import uuid
from typing import Any

from acceptance.machines import CLUSTER_DIR, WORKSTATION, Machine, Machines
from acceptance.shell import CommandFailed
from processes import Process, end_all, wait_until
from real_vllm import deployment_recipe as recipe
from real_vllm import kernels
from real_vllm.chat import Conversation, random_text
from real_vllm.install import Installation, Router
from real_vllm.launcher import CPU_ENVIRONMENT, CPU_PLUGINS, ENVIRONMENT, START_TIMEOUT_SECONDS
from real_vllm.model import CHUNK_TOKENS, Model
from real_vllm.outputs import DO_NOT_STORE, REPORTED_CANDIDATES, TOLERANCE, CheckFailed, Output, chat_output, difference, eventually, expect

CONVERSATIONS = 8
EVENTS_PORT = 8300


class DeploymentTest:
    """Without a router, it stops after verifying the engines and testing a backup."""

    def __init__(self, installation: Installation, router: Router | None, run_dir: str, seed: int) -> None:
        self._installation = installation
        self._router = router
        self._run_dir = run_dir
        self._model = Model(installation.truncated_model)
        self._rng = random.Random(seed)
        self._machines = Machines()
        self._chunks_of_verify = 0

    def run(self) -> None:
        try:
            self._set_up_cluster()
            self._start_engines()
            for block in recipe.check():
                self._machines.follow(block)
            self._chunks_of_verify = self._indexed_chunks()
            self._test_backup()
            if self._router:
                self._start_router(self._router)
                self._route_chats()
        finally:
            end_all()
            self._machines.close()

    def _set_up_cluster(self) -> None:
        self._machines.prepare("haproxy")
        self._machines.reset()
        for number in recipe.REPLICAS:
            self._machines.boot(number)
        shared = (*_python_directories(self._installation.bin_dir), self._model.path, CPU_PLUGINS,
                  str(kernels.directory_of(self._installation.versions["lmcache"])),
                  self._installation.cache_dir, self._installation.plugin_path, *self._installation.paths)
        for number in recipe.ENGINES:
            self._machines.boot(number, shared)
        for block in recipe.cluster():
            self._machines.follow(block)

    def _start_engines(self) -> None:
        variables = ENVIRONMENT | CPU_ENVIRONMENT | {
            "UCX_NET_DEVICES": "eth0", "INTEROP_NIXL": "released", "VLLM_CACHE_ROOT": self._installation.cache_dir,
            "PYTHONPATH": os.pathsep.join([CPU_PLUGINS, self._installation.plugin_path, *self._installation.paths])}
        del variables["VLLM_ENABLE_V1_MULTIPROCESSING"]  # Here, the scheduler and the worker are separate processes, as usual.
        engines = {}
        for number, name in recipe.ENGINES.items():
            self._machines[number].write("/root/lmcache.yaml", recipe.lmcache_yaml(name, self._model))
            engines[number] = self._start(name, self._machines[number], self._installation.bin_dir, variables, recipe.engine(self._model))
        for number, engine in engines.items():
            self._wait_healthy(engine, recipe.url(number))

    def _test_backup(self) -> None:
        self._machines.boot(recipe.SPARE)
        for block in recipe.backup_test():
            self._machines.follow(block)
        members = sorted(node["node_id"] for node in self._kvctrld("status")["nodes"])
        expect("production's members", members, [f"n{number}" for number in recipe.REPLICAS])
        self._machines.power_off(recipe.SPARE)

    def _start_router(self, router: Router) -> None:
        print(f"  production-stack is at commit {router.commit}", flush=True)
        machine = self._machines.boot(recipe.ROUTER, _python_directories(router.bin_dir))
        self._machines.follow(recipe.copy_router_files())
        process = self._start("router", machine, router.bin_dir, recipe.ROUTER_VARIABLES, recipe.router())
        self._wait_healthy(process, recipe.url(recipe.ROUTER))
        self._machines.follow(recipe.first_chat())

    def _route_chats(self) -> None:
        system_prompt = random_text(self._rng, CHUNK_TOKENS)
        conversations = [Conversation(system_prompt) for _ in range(CONVERSATIONS)]
        # The first turns bypass the router, so that only kvctrl can tell it where they are, and both engines hold some.
        engines = list(recipe.ENGINES)
        lengths = []  # the prompt tokens of each conversation's latest turn
        for i, conversation in enumerate(conversations):
            response = self._next_turn(conversation, engines[i % 2])
            lengths.append(response["usage"]["prompt_tokens"])

        def follow_up(when: str, tokens: int = CHUNK_TOKENS) -> None:
            """Sends another turn of each conversation through the router. It must hit all chunks of the last turn."""
            for number in engines:  # Every hit must come from LMCache.
                expect("result of a cache reset", self._post(number, "/reset_prefix_cache", {})["success"], True)
            outputs = {}
            for i in self._rng.sample(range(CONVERSATIONS), CONVERSATIONS):
                response = self._next_turn(conversations[i], recipe.ROUTER, tokens)
                usage = response["usage"]
                outputs[i] = chat_output(response)
                cached = usage["prompt_tokens_details"]["cached_tokens"]
                want = lengths[i] // CHUNK_TOKENS * CHUNK_TOKENS
                if cached < want:
                    raise CheckFailed(f"a follow-up chat {when} had {cached} cached tokens, want {want}")
                lengths[i] = usage["prompt_tokens"]
            changes = []
            for i, output in outputs.items():
                cold_output = self._cold_output(conversations[i], engines[i % 2])
                changes.append(difference(output, cold_output))
            change = max(changes)
            if change > TOLERANCE:
                raise CheckFailed(f"wrong output for a follow-up chat {when}: "
                                  f"a log probability differs from the cold run by {change:.2g}")
            print(f"  all {CONVERSATIONS} follow-up chats {when} hit their cache, "
                  f"and differ from cold runs by at most {change:.2g}", flush=True)

        self._wait_indexed(lengths)
        follow_up("with three replicas")
        self._wait_indexed(lengths)
        self._machines.type("kvctrld status --strict")

        # In the worst case, the leader is also the replica that the engines use.
        [victim] = self._connected_replicas(engines[0])
        if self._kvctrld("status")["leader"]["node_id"] != f"n{victim}":
            self._machines.type(f"kvctrld transfer n{victim}")
        self._machines.power_off(victim)
        # These turns add only one token, because the cache event of a new chunk could be lost now.
        follow_up("right after the leader's machine failed", tokens=1)
        wait_until("the engines reconnect", lambda: all(self._connected_replicas(number) - {victim} for number in engines))
        follow_up("with two replicas")
        self._wait_indexed(lengths)

    def _connected_replicas(self, node: int) -> set[int]:
        """Returns the replicas to which a GPU node's HAProxy is forwarding events."""
        # Replica N has the address 10.0.0.N. /proc/net/tcp writes it in hexadecimal, with its bytes reversed, and
        # follows it with the port and the state, in which 01 means established.
        established = rf" (\w\w)00000A:{EVENTS_PORT:04X} 01 "
        connections = self._machines[node].run("cat /proc/net/tcp")
        return {int(number, 16) for number in re.findall(established, connections)}

    def _wait_indexed(self, lengths: list[int]) -> None:
        """Waits until the index has all chunks of conversations with these lengths."""
        conversation_chunks = sum(length // CHUNK_TOKENS - 1 for length in lengths)  # without the shared system prompt
        system_prompt_chunks = len(recipe.ENGINES)  # one on each engine
        want = conversation_chunks + system_prompt_chunks + self._chunks_of_verify
        eventually("indexed chunks", self._indexed_chunks, want)

    def _indexed_chunks(self) -> int:
        """Counts those in memory, and not their copies on the disks."""
        locations = (each for engine in self._kvctrld("instances")["instances"] for worker in engine["workers"] for each in worker["locations"])
        return sum(each["key_count"] for each in locations if each["location"] == "LocalCPUBackend")

    def _next_turn(self, conversation: Conversation, machine: int, tokens: int = CHUNK_TOKENS) -> Any:
        """Adds a message to a conversation, and returns the response."""
        conversation.user_messages.append(random_text(self._rng, tokens))
        return self._chat(conversation, machine)

    def _cold_output(self, conversation: Conversation, engine: int) -> Output:
        response = self._chat(conversation, engine, cache_salt=uuid.uuid4().hex, **DO_NOT_STORE)
        expect("cached tokens of a cold run", response["usage"]["prompt_tokens_details"]["cached_tokens"], 0)
        return chat_output(response)

    def _chat(self, conversation: Conversation, machine: int, **fields: Any) -> Any:
        fields |= {"model": recipe.SERVED_MODEL, "logprobs": True, "top_logprobs": REPORTED_CANDIDATES,
                   "return_tokens_as_token_ids": True}
        return self._post(machine, "/v1/chat/completions", conversation.request() | fields)

    def _post(self, machine: int, path: str, body: Any) -> Any:
        command = ["curl", "-sS", "--fail-with-body", "-m", "100", "--json", json.dumps(body), recipe.url(machine) + path]
        return json.loads(self._machines[WORKSTATION].run(shlex.join(command)))

    def _kvctrld(self, command: str) -> Any:
        return json.loads(self._machines[WORKSTATION].run(f". {CLUSTER_DIR}/operator/env; kvctrld {command} --json"))

    def _start(self, name: str, machine: Machine, bin_dir: str, variables: dict[str, str], commands: str) -> Process:
        """Runs commands of the page in root's home directory, with a Python environment activated."""
        print(f"{machine.address}$ {commands.strip()}", flush=True)
        script = f"cd; PATH={shlex.quote(bin_dir)}:$PATH\n{commands}"
        command = machine.command(*(f"{key}={value}" for key, value in variables.items()), "bash", "-ec", script)
        return Process(name, command, os.path.join(self._run_dir, f"{name}.log"), None, "/")

    def _wait_healthy(self, process: Process, url: str) -> None:
        def is_healthy() -> bool:
            try:
                self._machines[WORKSTATION].run(f"curl -sf -m 5 {url}/health")
            except CommandFailed:
                return False
            return True

        wait_until(f"{process.name} is healthy", is_healthy, START_TIMEOUT_SECONDS, process, interval=2)


def _python_directories(bin_dir: str) -> tuple[str, ...]:
    """Returns a virtual environment and its Python, unless that is Debian's, which the machines have too."""
    command = [os.path.join(bin_dir, "python3"), "-c", "import sys; print(sys.prefix); print(sys.base_prefix)"]
    prefixes = subprocess.check_output(command, text=True, timeout=60).splitlines()
    return tuple(prefix for prefix in prefixes if prefix != "/usr")
