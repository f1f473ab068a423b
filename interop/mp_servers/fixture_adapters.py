"""Two MP servers that share L2 pools. The fixture compares the coordinator's index and usage with what the pools really hold."""

from __future__ import annotations

import contextlib
import json
import os
import random
import time
import urllib.request
from typing import Any

from engine import INSIDE
from mp_servers.fixture_coordinator import Coordinator, url
from mp_servers.pools import Key, Pool
from processes import START, Ports, Process, wait_until
from release import Release

# After a delete in a bucket, the coordinator waits for 720 eviction checks before it lists the bucket again. That is an hour by
# default, and about 15 s with this interval.
QUICK = ["--instance-timeout", "12", "--health-check-interval", "1", "--eviction-check-interval", "0.02"]
SALT = "tenant"
PROMPTS = 24  # The steps use the prompts below this number, and work() makes up the later ones.
CHUNKS = 4  # the chunks of a prompt
TOKENS = 256  # the tokens of a chunk
CHUNK_KIB = 64  # the size of a chunk on each of an engine's two workers
PATIENCE = 240  # In seconds. It exceeds the minute for which the coordinator avoids a failed server.


class AdaptersFixture:
    def __init__(self, coordinator: Coordinator, release: Release, ports: Ports, pools: list[Pool]) -> None:
        self.coordinator, self.pools = coordinator, pools
        self.remarks: list[str] = []
        self.random = random.Random(20)
        self._release = release
        self._ports = {name: (ports.take(), ports.take()) for name in ("mp-0", "mp-1")}  # the port for engines, and the HTTP port
        self.servers = list(self._ports)
        self._forks: Process | None = None
        self._next = PROMPTS  # the number of the next new prompt

    def start(self) -> list[int]:
        """Returns the chunk size that each server gives its engine."""
        run_dir = self.coordinator.run_dir
        command = [self._release.python, os.path.join(INSIDE, "mp_forks.py")]
        self._forks = Process("mp", command, os.path.join(run_dir, "mp.log"), self._release.env(), run_dir, answers=True)
        for pool in self.pools:
            pool.start()
        self.coordinator.start()
        self._forks.answer(START)  # The fork server prints a line when it is ready.
        launched = {server: self._launch(server) for server in self.servers}
        return [self._attach(server, pid) for server, pid in launched.items()]

    def restart(self, server: str, signal: str) -> int:
        self.do("end", server, signal)
        return self.start_again(server)

    def start_again(self, server: str) -> int:
        return self._attach(server, self._launch(server))

    def drain(self, server: str) -> int:
        """Drains a server, and returns how many bytes were copied."""
        _, answer = self.coordinator.endpoint.request("POST", f"/instances/{server}/drain", {})
        path = f"/events/{answer['event_id']}"
        wait_until("the drain has ended", lambda: self.ask("GET", path).get("finished_us"), PATIENCE)
        event = self.ask("GET", path)
        self.remarks.append(f"{event['status']}, {event['unsaved']}")
        copied: int = event["copied_bytes"]
        return copied

    def _launch(self, server: str) -> int:
        """Returns the id of the server's process."""
        log = os.path.join(self.coordinator.run_dir, server + ".log")
        pid: int = self.do("start", server, log, self._arguments(server, self.pools))
        return pid

    def _arguments(self, server: str, pools: list[Pool]) -> list[str]:
        engine_port, http_port = self._ports[server]
        adapters = []
        for pool in pools:
            adapters += ["--l2-adapter", json.dumps(pool.adapter())]
        return [
            "--instance-id", server, "--host", "127.0.0.1", "--port", str(engine_port),
            "--http-host", "127.0.0.1", "--http-port", str(http_port),
            "--l1-size-gb", "0.125", "--no-l1-use-lazy", "--eviction-policy", "LRU", *adapters,
            "--coordinator-url", url(self.coordinator.endpoint), "--coordinator-advertise-ip", "127.0.0.1",
            "--coordinator-event-reporting", "--coordinator-event-flush-interval", "0.1",
            "--coordinator-heartbeat-interval", "1"]

    def _attach(self, server: str, pid: int) -> int:
        """Gives a server an engine once it is ready, and returns the chunk size that the engine is told."""
        engine_port, http_port = self._ports[server]
        health_url = f"http://127.0.0.1:{http_port}/healthcheck"

        def is_ready() -> bool:
            if _is_zombie(pid):  # LMCache exits if a store is slow to respond.
                raise TimeoutError(f"{server} has ended, as its log says")
            with contextlib.suppress(OSError), urllib.request.urlopen(health_url, timeout=2):
                return True
            return False

        def is_registered() -> bool:
            instances = self.ask("GET", "/instances")["instances"]
            return any(instance["instance_id"] == server for instance in instances)

        wait_until(f"{server} is ready", is_ready, START)
        chunk_size: int = self.do("engine", server, f"tcp://127.0.0.1:{engine_port}", CHUNK_KIB)
        wait_until(f"{server} is registered", is_registered, START)
        return chunk_size

    def do(self, command: str, server: str, *more: Any) -> Any:
        """Gives a command of inside/mp_forks.py, and returns its answer."""
        assert self._forks
        self._forks.tell(json.dumps([command, server, *more]))
        return json.loads(self._forks.answer(PATIENCE))

    def ask(self, method: str, path: str, body: Any = None) -> Any:
        status, answer = self.coordinator.endpoint.request(method, path, body)
        return answer if status == 200 else {"status": status, "answer": answer}

    def store(self, server: str, prompts: range) -> None:
        """Has an engine compute prompts and store them."""
        for prompt in prompts:
            if self.do("store", server, *span(prompt), SALT) != CHUNKS * TOKENS:
                raise RuntimeError(f"{server} does not store prompt {prompt}")

    def delete(self, server: str, prompt: int) -> Any:
        return self.ask("POST", "/cache/delete", {
            "instance_id": server, "model_name": "m", "world_size": 2, "token_ids": list(range(*span(prompt))), "cache_salt": SALT})

    def work(self, times: int) -> int:
        """Performs a number of random stores, reads, clears and deletes. Returns the number of new prompts.

        If one server stores a chunk and another deletes it within a second, their events do not show which came last.
        To avoid that, no prompt is stored twice, and only prompts from before this call are deleted.
        """
        first = self._next
        for _ in range(times):
            server = self.random.choice(self.servers)
            action = self.random.choices(["store", "retrieve", "clear", "delete"], weights=[75, 15, 5, 5])[0]
            end = first if action == "delete" else self._next
            recent = self.random.randrange(max(0, end - 40), end)
            if action == "store":
                self.store(server, range(self._next, self._next + 1))
                self._next += 1
            elif action == "delete":
                self.delete(server, recent)
            elif action == "retrieve":
                self.do("retrieve", server, *span(recent), SALT)
            else:
                self.do("clear", server)
        return self._next - first

    def differences(self) -> dict[str, Any]:
        """Waits until the usage and the index agree with the pools, and the usage is within the quota.

        The usage must also stay unchanged for a second, in case a report is on its way. Returns what still differs after PATIENCE.
        """
        deadline = time.monotonic() + PATIENCE
        correct_usage, correct_since = None, 0.0
        while True:
            found, usage, stored = self._compare()
            if found or usage != correct_usage:
                correct_usage = None if found else usage
                correct_since = time.monotonic()
            has_settled = not found and time.monotonic() - correct_since > 1
            if has_settled or time.monotonic() > deadline:
                counts = ", ".join(f"{name} {keys} keys" for name, keys in stored.items())
                self.remarks.append(f"{usage >> 20} MiB in L2: {counts}")
                return found
            time.sleep(0.2)

    def _listed_sizes(self) -> dict[str, dict[Key, int]]:
        """Returns the size of each key that the index lists in L2, by the type of its pool."""
        listed: dict[str, dict[Key, int]] = {pool.type: {} for pool in self.pools}
        for row in self.ask("GET", "/directory/keys?limit=10000&tier=l2")["keys"]:
            fields = row["key"]
            key = Key(model=fields["model_name"], rank=fields["kv_rank"], group=fields["object_group_id"],
                      chunk=fields["chunk_hash_hex"], salt=fields["cache_salt"])
            for placement in row["placements"]:
                if placement["tier"] == "l2":
                    listed[placement["backend"]][key] = placement["size_bytes"]
        return listed

    def _compare(self) -> tuple[dict[str, Any], int, dict[str, int]]:
        """Returns the current differences, the tenant's usage in bytes, and the number of keys in each pool."""
        listed = self._listed_sizes()
        stored = {pool.type: pool.stored() for pool in self.pools}
        found: dict[str, Any] = {}
        for name, sizes in stored.items():
            wrong = {
                "not listed": len(sizes.keys() - listed[name].keys()),
                "not stored": len(listed[name].keys() - sizes.keys()),
                "of another size": sum(size != sizes[key] for key, size in listed[name].items() if key in sizes),
            }
            if any(wrong.values()):
                found[name] = wrong

        quota = self.ask("GET", f"/quota/{SALT}")
        usage = round(quota["usage_gb"] * 2**30)
        limit = round(quota["quota_limit_gb"] * 2**30)
        stored_bytes = sum(sum(sizes.values()) for sizes in stored.values())
        if usage != stored_bytes:
            found["usage"] = usage
        if quota["quota_exists"] and usage > limit:
            found["over quota"] = usage - limit
        return found, usage, {name: len(sizes) for name, sizes in stored.items()}

    def close(self) -> None:
        """Does nothing: the caller ends all processes of the run."""


def _is_zombie(pid: int) -> bool:
    with open(f"/proc/{pid}/stat") as stat:
        after_name = stat.read().rsplit(") ", 1)[1]  # begins with the state of the process
    return after_name.startswith("Z")


def span(prompt: int) -> tuple[int, int]:
    """Returns the start and the end of a prompt's range of token IDs."""
    return prompt * 100_000, prompt * 100_000 + CHUNKS * TOKENS
