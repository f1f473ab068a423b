"""Real MP servers with one coordinator: three replicas of kvctrld, or LMCache's own process."""

from __future__ import annotations

import json
import os
import random
import re
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from cluster import REPLICAS, Cluster
from controllers import Controller, Endpoint, Kvctrld
from mp_servers import gets
from mp_servers.bucket import Bucket
from mp_servers.servers import MPServer
from processes import START, Ports, wait_until
from release import Release

# kvctrld and LMCache's coordinator both take these flags. LMCache's defaults are 30, 10 and 5 seconds, and servers
# send a heartbeat every 5 seconds.
FLAGS = ["--instance-timeout", "12", "--health-check-interval", "1", "--eviction-check-interval", "1"]
QUIET = ["--instance-timeout", "600"]  # for replays, whose servers send no heartbeats
# What `lmcache query coordinator --api` takes.
QUERIES = ["usage", "instances", "health", "directory", "keys", "quota", "quota-config", "metrics", "prefetch"]


class Coordinator(Kvctrld):
    """A replica that MP servers talk to."""

    def command(self) -> list[str]:
        return [self._binary, "coordinator", "--host", self.endpoint.host, "--port", str(self.endpoint.rest),
                "--data-dir", os.path.join(self.run_dir, self.name + "-data"),
                "--peer-addr", f"{self.endpoint.host}:{self.endpoint.peer}", *self._more]


class Relay(Kvctrld):
    """A relay, which keeps an MP server's events on disk until a replica has accepted them."""

    def command(self) -> list[str]:
        return [self._binary, "relay", "--listen", f"{self.endpoint.host}:{self.endpoint.rest}",
                "--data-dir", os.path.join(self.run_dir, self.name + "-data"), *self._more]

    def ready(self) -> bool:
        return bool(self.endpoint.status_of("/relay/healthz") == 200)


class Coordinators(Cluster):
    """Three replicas and a relay, without a load balancer."""

    process = None

    def __init__(self, binary: str, ports: Ports, run_dir: str, flags: list[str] = FLAGS) -> None:
        self.binary = binary
        self.run_dir = run_dir
        # The replicas share their port numbers and differ in their loopback addresses, so one name can stand for all.
        network = f"127.{random.randint(1, 200)}.{random.randint(0, 249)}"
        first = Endpoint.take(ports, f"{network}.1")
        endpoints = [replace(first, host=f"{network}.{i}") for i in range(1, REPLICAS + 1)]
        join = ",".join(url(endpoint) for endpoint in endpoints)
        more = ["--join", join, "--bootstrap-expect", str(REPLICAS), *flags]
        self.replicas = [Coordinator(binary, None, endpoint, run_dir, f"kv-{i}", ["--node-id", f"kv-{i}", *more])
                         for i, endpoint in enumerate(endpoints, 1)]
        self.relay = Relay(binary, None, Endpoint.take(ports), run_dir, "relay", ["--coordinator", join])

    def addresses(self, server: int) -> tuple[list[str], int]:
        """Returns the hosts and the port to which a server reports. Server 0 uses the relay, and the others use any replica."""
        targets = [self.relay] if server == 0 else self.replicas
        return [process.endpoint.host for process in targets], targets[0].endpoint.rest

    @property
    def endpoint(self) -> Endpoint:
        """Returns the endpoint for requests that any replica can answer."""
        endpoint: Endpoint = self.running()[0].endpoint
        return endpoint

    def start(self) -> None:
        """Starts what is not running."""
        for replica in [*self.replicas, self.relay]:
            if not replica.process or not replica.process.running():
                replica.launch()
        for replica in self.replicas:
            replica.wait_ready()

    def without_leader(self, act: Callable[[], Any]) -> Any:
        """Kills the leader and calls act at once. Returns its result when all replicas are back."""
        self.leader().kill()
        return self._act_and_recover(act)

    def without_quorum(self, act: Callable[[], Any]) -> Any:
        """Is like without_leader, but kills a follower first, so that no leader is elected while act runs."""
        leader = self.leader()
        follower = next(replica for replica in self.replicas if replica is not leader)
        follower.kill()
        leader.kill()
        return self._act_and_recover(act)

    def hurt(self) -> None:
        """Kills the leader and then a follower, and keeps each down for 3 seconds."""
        leader = self.leader()
        follower = next(replica for replica in self.replicas if replica is not leader)
        for replica in (leader, follower):
            time.sleep(1)
            replica.kill()
            time.sleep(3)
            self.start()

    def _act_and_recover(self, act: Callable[[], Any]) -> Any:
        result = act()
        self.start()
        self.leader()
        return result


class LMCacheCoordinator(Controller):
    """LMCache's own coordinator: a single process that is not killed, because it would forget everything."""

    name = "lmcache-coordinator"

    def __init__(self, release: Release, endpoint: Endpoint, run_dir: str, flags: list[str] = FLAGS) -> None:
        super().__init__(endpoint, run_dir)
        self._release, self._flags = release, flags
        self.replicas = [self]

    def command(self) -> list[str]:
        return [self._release.python, "-m", "lmcache.cli.main", "coordinator", "--host", self.endpoint.host,
                "--port", str(self.endpoint.rest), *self._flags]

    def env(self) -> dict[str, str]:
        return self._release.env()

    def ready(self) -> bool:
        return bool(self.endpoint.status_of("/healthz") == 200)

    def running(self) -> list[LMCacheCoordinator]:
        return [self]

    def addresses(self, server: int) -> tuple[list[str], int]:
        return [self.endpoint.host], self.endpoint.rest

    def without_leader(self, act: Callable[[], Any]) -> Any:
        return act()

    without_quorum = without_leader

    def hurt(self) -> None:
        pass


class CoordinatorFixture:
    """Runs two MP servers with a coordinator, and sends the requests of steps_coordinator.py."""

    def __init__(self, coordinator: Coordinators | LMCacheCoordinator, release: Release, ports: Ports,
                 rclone: str | None) -> None:
        self.coordinator, self.release, self._ports = coordinator, release, ports
        self.remarks: list[str] = []
        self.first: dict[str, float] = {}  # the time of each server's first registration
        self._ids = {"request_id": ""}  # the IDs in the response to the last write
        self._prefetch = ("", "")  # the server and the request ID of the last prefetch
        self._bucket = Bucket(rclone, ports, coordinator.run_dir) if rclone else None
        # Only mp-1 mounts the bucket, so it can get mp-0's chunks only over P2P.
        self.servers = [MPServer(f"mp-{i}", release, *coordinator.addresses(i), ports, coordinator.run_dir, bucket)
                        for i, bucket in enumerate((None, self._bucket))]

    def start(self) -> None:
        if self._bucket:
            self._bucket.start()
        for server in self.servers:
            server.start()
        self.coordinator.start()
        for server in self.servers:
            server.wait_engine()
        self.first = wait_until("both servers are registered", self._registrations_if_complete, START)

    def ask(self, method: str, path: str, body: Any = None) -> Any:
        """Returns the answer that all running replicas give, or the answer of each one if they differ."""
        answers = {}
        for replica in self.coordinator.running():
            status, answer = replica.endpoint.request(method, path, body)
            answers[replica.name] = answer if status == 200 else {"status": status, "answer": answer}
        first = next(iter(answers.values()))
        return first if all(answer == first for answer in answers.values()) else answers

    def tell(self, method: str, path: str, body: Any = None) -> Any:
        """Sends a write to a random replica. Returns the response without its IDs, which differ in every run and go to self._ids."""
        status, answer = random.choice(self.coordinator.running()).endpoint.request(method, path, body)
        if status != 200:
            return {"status": status, "answer": answer}
        self._ids = {field: answer.pop(field, "") for field in ("request_id", "event_id", "move_id")}
        return answer

    def registrations(self) -> dict[str, float]:
        """Returns when each listed server has registered."""
        return {instance["instance_id"]: instance["registration_time"]
                for instance in self.ask("GET", "/instances").get("instances", [])}

    def _registrations_if_complete(self) -> dict[str, float]:
        found = self.registrations()
        return found if len(found) == len(self.servers) else {}

    def prompt(self, start: int, end: int, salt: str = "") -> dict[str, Any]:
        """Returns the fields of a request that name a prompt."""
        return {"model_name": "m", "world_size": 2, "token_ids": list(range(start, end)), "cache_salt": salt}

    def holders(self, start: int, end: int, salt: str = "") -> dict[str, int]:
        """Counts the prompt's keys in the index by server and tier, as in {"mp-0 l1": 8}. If it has none, returns the whole response."""
        answer = self.ask("POST", "/directory/lookup", self.prompt(start, end, salt))
        counts: Counter[str] = Counter()
        for result in answer.get("results", [answer]):
            counts.update(f"{place['instance_id']} {place['tier']}" for place in result.get("placements", []))
        return dict(sorted(counts.items())) or answer

    def prefetch(self, server: str, start: int, end: int) -> Any:
        answer = self.tell("POST", "/cache/prefetches", {"instance_id": server, **self.prompt(start, end)})
        self._prefetch = (server, self._ids["request_id"])
        return answer

    def move(self, source: str, target: str, start: int, end: int, **more: Any) -> None:
        self._ids["move_id"] = ""  # stays empty if the request is rejected
        body = {"source_instance_id": source, "target_instance_id": target, **self.prompt(start, end), **more}
        answer = self.tell("POST", "/cache/moves", body)
        self.remarks.append(str(answer.get("status")))

    def wait_for_move(self) -> str:
        """Waits for the move that the last write started, and returns its final status. LMCache's coordinator has no moves."""
        move_id = self._ids.get("move_id")
        if not move_id:
            return "not started"

        def final_status() -> str:
            endpoint = self.coordinator.running()[0].endpoint
            status, move = endpoint.request("GET", f"/cache/moves/{move_id}?consistency=linearizable")
            if status != 200 or move["status"] == "pending":
                return ""
            return str(move["status"])

        return wait_until("the move has finished", final_status, 120)

    def drain(self, server: str) -> None:
        """Drains a server, if the coordinator can."""
        endpoint = self.coordinator.running()[0].endpoint
        status, answer = endpoint.request("POST", f"/instances/{server}/drain", {})
        if status != 202:
            self.remarks.append(f"{status} {answer}")
            return
        path = f"/events/{answer['event_id']}"
        wait_until("the drain has ended", lambda: endpoint.request("GET", path)[1].get("finished_us"), 120)
        _, job = endpoint.request("GET", path)
        self.remarks.append(f"{job['status']}, {job['copied_bytes']} bytes, {job['unsaved']}")

    def query(self) -> Any:
        """Runs each query of LMCache's CLI, and returns the output of those that fail.

        If none fails, returns the result of the last query, which asks for the status of the prefetch.
        """
        server, request_id = self._prefetch
        failed, last_result = {}, {}
        for api in QUERIES:
            replica_url = url(self.coordinator.running()[-1].endpoint)
            command = ["query", "coordinator", "--api", api, "--url", replica_url, "--format", "json"]
            if api == "prefetch":
                command += ["--instance", server, "--request-id", request_id]
            printed = self.servers[0].lmcache(*command)
            if api == "metrics" and "lmcache_coordinator_" in printed:  # This query prints Prometheus text, not JSON.
                continue
            try:
                last_result = json.loads(printed)["metrics"]
            except ValueError:
                failed[api] = printed
        return failed or {field: value for field, value in last_result.items() if field != "request_id"}

    def replay(self) -> Any:
        """Replays both servers' recorded events into a new LMCache coordinator and a new cluster, and compares their responses.

        Returns the differences that differences.py does not explain. The explanations of the others become remarks.
        """
        if isinstance(self.coordinator, LMCacheCoordinator):
            return "nothing to compare it with"
        home = os.path.join(self.coordinator.run_dir, "replay")
        os.mkdir(home)
        theirs = LMCacheCoordinator(self.release, Endpoint.take(self._ports), home, QUIET)
        ours = Coordinators(self.coordinator.binary, self._ports, home, QUIET)
        theirs.launch()
        ours.start()
        theirs.wait_ready()

        # Each server's engine process runs one replay of both traces, so the two replays run at the same time.
        traces = [server.trace for server in self.servers]
        for server, endpoint in zip(self.servers, (theirs.endpoint, ours.endpoint)):
            self._set_quotas_and_pin(endpoint)
            server.tell("lmcache", "trace", "replay-events", *traces,
                        "--coordinator-url", url(endpoint), "--heartbeat-interval", "0")
        outputs = [server.answer()["printed"] for server in self.servers]
        for output in outputs:
            batch_counts = re.findall(r"Batches applied: +(\d+)", output)
            self.remarks.append(" ".join(batch_counts) + " batches")

        lookups = [
            self.prompt(0, 1024),  # mp-0's first prompt
            self.prompt(5000, 6024),  # mp-1's first prompt
            self.prompt(0, 4096, "alice"),
            self.prompt(1_000_000, 1_016_384),  # the beginning of mp-0's traffic
            self.prompt(7, 999),  # never stored
        ]
        found, reasons = gets.compare(theirs.endpoint, ours.replicas[-1].endpoint, lookups, self.release.version)
        self.remarks += sorted(reasons)
        return found

    def _set_quotas_and_pin(self, endpoint: Endpoint) -> None:
        """Gives a new coordinator some of the state that events do not carry, so that the comparison covers it."""
        writes = [
            ("PUT", "/quota/config", {"default_limit_gb": 0.3}),
            ("PUT", "/quota/alice", {"limit_gb": 0.02}),
            ("POST", "/cache/pins", self.prompt(0, 256, "alice")),
        ]
        for method, path, body in writes:
            status, answer = endpoint.request(method, path, body)
            if status != 200:
                self.remarks.append(f"{method} {path}: {status} {answer}")

    def tiers(self) -> list[str]:
        """Returns the tiers in which the directory has anything."""
        return [tier for tier in ("l1", "l2") if self.ask("GET", f"/directory/keys?limit=1&tier={tier}").get("total")]

    def audit(self) -> dict[str, Any]:
        """Compares the index of every replica with what the servers hold.

        Returns what still differs after 15 seconds. In each entry, "said" tells whether GET /status reports a gap for that server.
        """
        deadline = time.monotonic() + 15
        found = self._audit()
        while found and time.monotonic() < deadline:
            time.sleep(0.5)
            found = self._audit()
        if not found:
            return {}
        _, status = self.coordinator.running()[0].endpoint.request("GET", "/status")
        for where, wrong in found.items():
            server = where.split()[0]
            wrong["said"] = status["ingest"]["streams"][server]["gap_detected"]
        return found

    def _audit(self) -> dict[str, dict[str, int]]:
        held = {}
        for server in self.servers:
            for tier, keys in server.held().items():
                held[server.name, tier] = {text(key) for key in keys}

        found = {}
        for replica in self.coordinator.running():
            for (name, tier), held_keys in held.items():
                listed = _listed_keys(replica.endpoint, name, tier)
                wrong = {"not listed": len(held_keys - listed), "not held": len(listed - held_keys)}
                if any(wrong.values()):
                    found[f"{name} {tier} at {replica.name}"] = wrong
        return found

    def close(self) -> None:
        """Does nothing: the caller ends all processes of the run."""


def _listed_keys(endpoint: Endpoint, server: str, tier: str) -> set[str]:
    """Returns the keys that a replica lists in one tier of a server, from all pages."""
    listed: set[str] = set()
    while True:
        path = f"/directory/keys?limit=10000&offset={len(listed)}&instance_id={server}&tier={tier}"
        _, page = endpoint.request("GET", path)
        listed |= {text(row["key"]) for row in page["keys"]}
        if len(listed) >= page["total"]:
            return listed


def url(endpoint: Endpoint) -> str:
    return f"http://{endpoint.host}:{endpoint.rest}"


def text(key: dict[str, Any]) -> str:
    """Returns a key in a comparable form. LMCache before 0.5.8 omits the tags, and later releases list them even if there are none."""
    return json.dumps({"tags": {}, **key}, sort_keys=True)
