"""Two MP servers that share storages, and what the coordinator says of these, held against what is in them."""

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

# The coordinator looks at quotas all the time. After the time of 720 looks, which is an hour by default, it compares what was
# deleted in a bucket with what is there.
QUICK = ["--instance-timeout", "12", "--health-check-interval", "1", "--eviction-check-interval", "0.02"]
SALT = "tenant"
PROMPTS = 24  # those that the steps name
CHUNKS = 4  # of a prompt
TOKENS = 256  # of a chunk
CHUNK_KIB = 64  # on each of an engine's two workers
PATIENCE = 240  # seconds; a server that has failed is left alone for a minute


class AdaptersFixture:
    def __init__(self, coordinator: Coordinator, release: Release, ports: Ports, pools: list[Pool]) -> None:
        self.coordinator, self.pools = coordinator, pools
        self.remarks: list[str] = []
        self.random = random.Random(20)
        self._release = release
        self._ports = {name: (ports.take(), ports.take()) for name in ("mp-0", "mp-1")}
        self.servers = list(self._ports)
        self._forks: Process | None = None
        self._next = PROMPTS  # the next one that is made up

    def start(self) -> list[int]:
        """Returns the chunk size that each server gives its engine."""
        run_dir = self.coordinator.run_dir
        self._forks = Process("mp", [self._release.python, os.path.join(INSIDE, "mp_forks.py")], os.path.join(run_dir, "mp.log"),
                              self._release.env(), run_dir, answers=True)
        for pool in self.pools:
            pool.start()
        self.coordinator.start()
        self._forks.answer(START)  # it is ready
        launched = {server: self._launch(server) for server in self.servers}
        return [self._attach(*one) for one in launched.items()]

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
        pid: int = self.do("start", server, os.path.join(self.coordinator.run_dir, server + ".log"), self._arguments(server, self.pools))
        return pid

    def _arguments(self, server: str, pools: list[Pool]) -> list[str]:
        engines, http = self._ports[server]
        mounts = [word for pool in pools for word in ("--l2-adapter", json.dumps(pool.adapter()))]
        return [
            "--instance-id", server, "--host", "127.0.0.1", "--port", str(engines), "--http-host", "127.0.0.1", "--http-port", str(http),
            "--l1-size-gb", "0.125", "--no-l1-use-lazy", "--eviction-policy", "LRU", *mounts,
            "--coordinator-url", url(self.coordinator.endpoint), "--coordinator-advertise-ip", "127.0.0.1",
            "--coordinator-event-reporting", "--coordinator-event-flush-interval", "0.1", "--coordinator-heartbeat-interval", "1"]

    def _attach(self, server: str, pid: int) -> int:
        """Gives a server an engine once it is ready."""
        engines, http = self._ports[server]

        def ready() -> bool:
            with open(f"/proc/{pid}/stat") as stat:
                if stat.read().rsplit(") ", 1)[1].startswith("Z"):
                    raise TimeoutError(f"{server} has ended, as its log says")  # LMCache gives up if a storage is slow to answer
            with contextlib.suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{http}/healthcheck", timeout=2):
                return True
            return False

        wait_until(f"{server} is ready", ready, START)
        chunk_size: int = self.do("engine", server, f"tcp://127.0.0.1:{engines}", CHUNK_KIB)
        wait_until(f"{server} is registered", lambda: server in {i["instance_id"] for i in self.ask("GET", "/instances")["instances"]}, START)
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
        """Does what engines and people do, at random, so many times. Returns the number of new prompts.

        Reports have no times, so nobody can say which was last if one server stores a chunk and another one deletes it within a second.
        So no prompt is stored twice, and those that are deleted were there before.
        """
        first = self._next
        for _ in range(times):
            server = self.random.choice(self.servers)
            what = self.random.choices(["store", "retrieve", "clear", "delete"], [75, 15, 5, 5])[0]
            end = first if what == "delete" else self._next
            known = self.random.randrange(max(0, end - 40), end)
            if what == "store":
                self.store(server, range(self._next, self._next + 1))
                self._next += 1
            elif what == "delete":
                self.delete(server, known)
            else:
                self.do(what, server, *([*span(known), SALT] if what == "retrieve" else []))
        return self._next - first

    def differences(self) -> dict[str, Any]:
        """Waits until usage, directory and storages agree, and the usage is within the quota, for as long as a report takes. Returns
        what is still different after PATIENCE.
        """
        deadline, last, since = time.monotonic() + PATIENCE, None, 0.0
        while True:
            found, usage, stored = self._compare()
            if found or usage != last:
                last, since = None if found else usage, time.monotonic()
            if not found and time.monotonic() - since > 1 or time.monotonic() > deadline:
                self.remarks.append(f"{usage >> 20} MiB in L2: " + ", ".join(f"{name} {n} keys" for name, n in stored.items()))
                return found
            time.sleep(0.2)

    def _compare(self) -> tuple[dict[str, Any], int, dict[str, int]]:
        listed: dict[str, dict[Key, int]] = {pool.type: {} for pool in self.pools}
        for row in self.ask("GET", "/directory/keys?limit=10000&tier=l2")["keys"]:
            key = row["key"]
            for place in row["placements"]:
                if place["tier"] == "l2":
                    listed[place["backend"]][Key(key["model_name"], key["kv_rank"], key["object_group_id"], key["chunk_hash_hex"],
                                                 key["cache_salt"])] = place["size_bytes"]
        found: dict[str, Any] = {}
        stored = {pool.type: pool.stored() for pool in self.pools}
        for name, has in stored.items():
            wrong = {"not listed": len(has.keys() - listed[name].keys()), "not stored": len(listed[name].keys() - has.keys()),
                     "of another size": sum(size != has[key] for key, size in listed[name].items() if key in has)}
            if any(wrong.values()):
                found[name] = wrong
        quota = self.ask("GET", f"/quota/{SALT}")
        usage, limit = round(quota["usage_gb"] * 2**30), round(quota["quota_limit_gb"] * 2**30)
        if usage != sum(sum(has.values()) for has in stored.values()):
            found["usage"] = usage
        if quota["quota_exists"] and usage > limit:
            found["over quota"] = usage - limit
        return found, usage, {name: len(has) for name, has in stored.items()}

    def close(self) -> None:
        """The processes are ended together."""


def span(prompt: int) -> tuple[int, int]:
    """Returns the first token of a prompt, and the end."""
    return prompt * 100_000, prompt * 100_000 + CHUNKS * TOKENS
