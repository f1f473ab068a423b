"""Test fixture for the hit rate: three replicas and two real MP servers, which start without P2P."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

from mp_servers.fixture_coordinator import Coordinators, url
from mp_servers.fixture_jobs import PROMPT_TOKENS, TIMEOUT_SECONDS, JobsFixture, Server
from processes import Ports, wait_until
from release import Release

TURN_TOKENS = 512  # two chunks
UNKNOWN_PROMPT = 99  # is never stored
# The fields of total_tokens in GET /admin/status, and the counters of LMCache that they sum.
COUNTERS = {"requested": "requested", "hit": "hit", "hit_l1": "hit_l1", "hit_l2": "hit_l2", "prompt": "prompt", "prompt_hit": "request_hit"}


class HitRateFixture(JobsFixture):
    """The servers connect to the first replica, which is never killed."""

    def __init__(self, cluster: Coordinators, release: Release, ports: Ports) -> None:
        super().__init__(cluster.replicas[0], release, ports)
        self.cluster = cluster
        self.servers = (self.small, self.large)
        self.p2p = False
        self._ended: Counter[str] = Counter()  # the final counters of killed servers
        self._totals: Counter[str] = Counter()  # at the end of the previous step
        self._requested = 0  # the tokens that the engines have looked up

    def start(self) -> None:
        for replica in self.cluster.replicas[1:]:
            replica.launch()
        super().start()

    def wait_for_peer(self, server: Server) -> None:
        if self.p2p:
            super().wait_for_peer(server)

    def restart(self, server: Server) -> None:
        self._ended += counters_of(server)
        super().restart(server)

    def kill_leader(self) -> None:
        self.cluster.transfer(self.cluster.replicas[-1]).kill()
        self.cluster.leader()

    def store(self, server: Server, prompts: Iterable[int]) -> None:
        """Also waits until the directory lists the prompts for both ranks."""
        prompts = list(prompts)
        super().store(server, prompts)
        self.wait_until_listed(server, prompts)

    def converse(self, conversations: range, turns: int, route: Callable[[int, range], Server]) -> None:
        """Sends each turn of each conversation to route(request number, tokens), whose engine computes what it does not find."""
        requests = 0
        for turn in range(1, turns + 1):
            sent = []
            for conversation in conversations:
                first_token = conversation * 100_000
                tokens = range(first_token, first_token + turn * TURN_TOKENS)
                server = route(requests, tokens)
                requests += 1
                hit_tokens = self._command("retrieve", server, tokens.start, tokens.stop, "")
                if hit_tokens < len(tokens):
                    self._command("store", server, tokens.start, tokens.stop, "")
                sent.append((server, tokens))
            for server, tokens in sent:
                self._wait_until_cached(server, tokens)

    def cached(self, server: Server, tokens: range) -> int:
        """Returns the length of the prefix that the directory lists on a server."""
        prompt = {"model_name": "m", "world_size": 2, "token_ids": list(tokens)}
        matches = self.request("POST", "/directory/match", prompt)["instances"]
        return max((int(match["tokens"]) for match in matches if match["instance_id"] == server.name), default=0)

    def added_totals(self) -> Counter[str]:
        """Returns the increase of the fleet's totals since the last call, including every store that the directory lists by now.

        The leader counts in rounds, and a round that is already under way may lack the latest stores. So this sends two lookups,
        and waits for each to be counted. The round that counts the second one began after the first was sent.
        """
        lookups = 2
        for _ in range(lookups):
            self.hits(self.large, [UNKNOWN_PROMPT])
            totals = self._wait_for_counters()
        added = totals - self._totals
        self._totals = totals
        added["requested"] -= lookups * PROMPT_TOKENS
        return added

    def _wait_for_counters(self) -> Counter[str]:
        """Waits until all replicas have counted every lookup and report the sum of the servers' counters. Returns their totals."""
        def totals() -> Counter[str]:
            """Returns an empty counter, which wait_until takes for false, until the replicas have caught up."""
            statuses = self.cluster.statuses().values()
            reports = [status.get("hit_rate", {}).get("total_tokens", {}) for status in statuses]
            reported = Counter[str](reports[0])
            replicas_agree = all(report == reports[0] for report in reports)
            if reported["requested"] != self._requested or not replicas_agree:
                return Counter()
            expected = self._ended.copy()
            for server in self.servers:
                expected += counters_of(server)
            if any(reported[name] != expected[name] for name in COUNTERS):
                return Counter()
            return reported

        return wait_until("all replicas report the sum of the servers' counters", totals, TIMEOUT_SECONDS)

    def _wait_until_cached(self, server: Server, tokens: range) -> None:
        wait_until(f"the directory lists a turn on {server.name}", lambda: self.cached(server, tokens) == len(tokens), TIMEOUT_SECONDS)

    def _command(self, command: str, server: Server, *arguments: Any) -> Any:
        if command == "retrieve":
            start, stop, _ = arguments
            self._requested += stop - start
        return super()._command(command, server, *arguments)

    def _launch(self, server: Server) -> None:
        arguments = server.arguments(url(self.coordinator.endpoint))
        if not self.p2p:
            flag = arguments.index("--p2p-advertise-url")
            del arguments[flag:flag + 2]  # the flag and its value
        log = os.path.join(self.coordinator.run_dir, server.name + ".log")
        self._command("start", server, log, arguments)


def counters_of(server: Server) -> Counter[str]:
    """Returns the server's own lookup counters, summed over their labels."""
    text: Any = server.http.request("GET", "/metrics")[1]
    counters: Counter[str] = Counter()
    for name, counter in COUNTERS.items():
        samples = re.findall(rf"^lmcache_mp_lookup_{counter}_tokens_total\S* (\S+)$", text, re.MULTILINE)
        counters[name] = sum(int(float(sample)) for sample in samples)
    return counters
