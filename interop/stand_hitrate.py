"""Test fixture for the hit rate: three replicas and two real MP servers, which start without P2P."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable
from typing import Any

from processes import Ports, wait_until
from release import Release
from stand_coordinator import Coordinators, url
from stand_jobs import TIMEOUT_SECONDS, JobsStand, Server

TURN_TOKENS = 512  # two chunks
# The fields of total_tokens in GET /admin/status, and the counters of LMCache that they sum.
COUNTERS = {"requested": "requested", "hit": "hit", "hit_l1": "hit_l1", "hit_l2": "hit_l2", "prompt": "prompt", "prompt_hit": "request_hit"}


class HitRateStand(JobsStand):
    """The servers connect to the first replica, which is never killed."""

    def __init__(self, cluster: Coordinators, release: Release, ports: Ports) -> None:
        super().__init__(cluster.replicas[0], release, ports)
        self.cluster = cluster
        self.servers = (self.small, self.large)
        self.p2p = False
        self._ended: Counter[str] = Counter()  # the final counters of killed servers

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

    def converse(self, conversations: range, turns: int, route: Callable[[int, range], Server]) -> None:
        """Sends each turn of each conversation to route(request number, tokens), whose engine computes what it does not find."""
        requests = 0
        for turn in range(1, turns + 1):
            sent = []
            for conversation in conversations:
                tokens = range(conversation * 100_000, conversation * 100_000 + turn * TURN_TOKENS)
                server = route(requests, tokens)
                requests += 1
                if self._command("retrieve", server, tokens.start, tokens.stop, "") < len(tokens):
                    self._command("store", server, tokens.start, tokens.stop, "")
                sent.append((server, tokens))
            for server, tokens in sent:
                self._wait_until_cached(server, tokens)

    def cached(self, server: Server, tokens: range) -> int:
        """Returns the length of the prefix that the directory lists on a server."""
        matches = self.request("POST", "/directory/match", {"model_name": "m", "world_size": 2, "token_ids": list(tokens)})["instances"]
        return max((int(match["tokens"]) for match in matches if match["instance_id"] == server.name), default=0)

    def settled_totals(self, computed: int) -> Counter[str]:
        """Waits until all replicas report the sum of the servers' counters and at least that many computed tokens."""
        def totals() -> Counter[str]:
            expected = sum(map(counters_of, self.servers), self._ended)
            reports = [status.get("hit_rate", {}).get("total_tokens", {}) for status in self.cluster.statuses().values()]
            first = Counter[str](reports[0])
            agrees = all(report == reports[0] for report in reports) and all(first[name] == expected[name] for name in COUNTERS)
            return first if agrees and first["computed"] >= computed else Counter()

        return wait_until("all replicas report the sum of the servers' counters", totals, TIMEOUT_SECONDS)

    def _wait_until_cached(self, server: Server, tokens: range) -> None:
        wait_until(f"the directory lists a turn on {server.name}", lambda: self.cached(server, tokens) == len(tokens), TIMEOUT_SECONDS)

    def _launch(self, server: Server) -> None:
        arguments = server.arguments(url(self.coordinator.endpoint))
        if not self.p2p:
            at = arguments.index("--p2p-advertise-url")
            del arguments[at:at + 2]
        self._command("start", server, os.path.join(self.coordinator.run_dir, server.name + ".log"), arguments)


def counters_of(server: Server) -> Counter[str]:
    """Returns the server's own lookup counters, summed over their labels."""
    text: Any = server.http.request("GET", "/metrics")[1]
    return Counter({name: sum(int(float(value)) for value in re.findall(rf"^lmcache_mp_lookup_{counter}_tokens_total\S* (\S+)$", text, re.M))
                    for name, counter in COUNTERS.items()})
