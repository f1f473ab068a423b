"""Thirty drains in a full, healthy fleet. Each exit code and figure must agree with what the servers really hold.

A drain's account is its report in GET /events/{id}: the bytes that stopping the server would lose, and the fraction it has saved.
"""

from __future__ import annotations

import functools
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from mp_servers.fixture_drains import DISK_LIMIT_BYTES, KEY_BYTES, Contents, DrainsFixture
from mp_servers.fixture_jobs import PROMPT_BYTES, Server
from script import Script

STEPS = Script()
step = STEPS.step

DRAINS = 30
MINIMUMS = (0, 0.8, 0.1, 0, 0.5)  # the values of --min-saved
PROMPTS_BETWEEN_DRAINS = 6  # for each server
ROUNDING = 1e-9


@dataclass(frozen=True)
class Case:
    """One drain. Every combination of its settings occurs on each server."""

    number: int

    @property
    def restart(self) -> bool:
        return self.number % 2 == 1

    @property
    def busy(self) -> bool:
        return self.number % 4 >= 2

    @property
    def lacks_files(self) -> bool:
        """Reports whether some chunks lose their files first. Otherwise, a restart would find nearly everything on the disk."""
        return self.restart and self.number % 8 < 6

    @property
    def is_repeated(self) -> bool:
        return not self.busy and self.number % 3 == 0

    @property
    def minimum(self) -> float:
        return MINIMUMS[self.number % len(MINIMUMS)]

    @property
    def flags(self) -> list[str]:
        return ["--min-saved", str(self.minimum), *(["--restart"] if self.restart else [])]


@step("start", "three servers fill their caches: those that hold the system prompt", ["mp-1"])
def _(fixture: DrainsFixture) -> Any:
    fixture.start()
    fixture.wait_for_all_peers()
    first = fixture.servers[0]
    fixture.serve(first)
    first_prompt = fixture.contents(first).l1
    for _prompt in range(3 * DISK_LIMIT_BYTES // PROMPT_BYTES // 2):  # one and a half times what a disk may hold
        for server in fixture.servers:
            fixture.serve(server)
        time.sleep(0.1)  # A server evicts only once a second.
    fixture.wait_until_quiet()
    return [server.name for server in fixture.servers if fixture.contents(server).l1 & first_prompt]


def run_case(case: Case, fixture: DrainsFixture) -> list[str]:
    """Drains a server, returns it to service, and lists what was wrong."""
    server = fixture.servers[case.number % len(fixture.servers)]
    fixture.wait_for_all_peers()
    for other in fixture.servers * PROMPTS_BETWEEN_DRAINS:
        fixture.serve(other)
    if case.lacks_files:
        fixture.wait_until_quiet()  # LMCache can report the delete of a new file before its store.
        fixture.delete_files_of_l1(server, chunks=9)
    fixture.wait_until_quiet()

    before = fixture.contents(server)
    with ThreadPoolExecutor(1) as pool:
        drain = pool.submit(fixture.drain, server, case.flags)
        # The drain's first scan of the index determines the bytes at risk. Traffic waits for it, so that it sees the same as `before`.
        fixture.wait_for_first_scan(server)
        with fixture.traffic(list(fixture.servers) if case.busy else []):
            code, result = drain.result()
    peers_left = [other.name for other in fixture.servers if server.name in other.status()["p2p_peers"]]
    fixture.wait_until_quiet()
    account = fixture.request("GET", f"/events/{result['event_id']}")

    faults = [f"still a peer of {peers_left}"] if peers_left else []
    faults += check_exit_code(case, code, result)
    faults += check_account(fixture, case, account, before, fixture.contents(server))
    fixture.remarks.append(f"exit code {code}")
    if case.is_repeated:
        faults += check_repetition(fixture, case, server, before, account)
    fixture.request("DELETE", f"/instances/{server.name}/drain")
    return faults


def check_exit_code(case: Case, code: int, result: dict[str, Any]) -> list[str]:
    """In a healthy fleet, a drain must fail exactly if it has saved less than the minimum, or nothing of what it could have saved."""
    fraction = result["saved_fraction"]
    evicted = sum(skipped["bytes"] for skipped in result["unsaved"] if skipped["reason"] == "evicted")
    saved_nothing = fraction == 0 and result.get("at_risk_bytes", 0) > evicted and not result.get("lost_copy_bytes")
    expected = 1 if fraction < case.minimum or saved_nothing else 0
    # Copies that are lost after the drain has ended can hide the reason for its verdict.
    undecided = fraction == 0 and case.minimum == 0 and result.get("lost_copy_bytes")
    return [] if code == expected or undecided else [f"exit code {code} with saved_fraction {fraction}: {result.get('error')}"]


def check_account(fixture: DrainsFixture, case: Case, account: dict[str, Any], before: Contents, after: Contents) -> list[str]:
    """Compares the account with the servers' contents before the drain and now."""
    at_risk = before.lost_by_stopping(case.restart)
    saved = at_risk - after.without_copy(at_risk)
    truth = len(saved) / len(at_risk) if at_risk else 1

    # A key is exposed if it had a copy when the drain began, and has lost it since. The drain may count those as unsaved too,
    # so the fraction that it reports must be between lowest and truth.
    exposed = (after.lost_by_stopping(case.restart) & (before.l1 | before.disk)) - at_risk
    if case.busy:  # If the copy was in a peer's L1, the key stays exposed even after the drained server has evicted it.
        unevicted = Contents(before.l1, before.disk, after.other_l1s, before.other_disks)
        exposed |= unevicted.lost_by_stopping(case.restart) - at_risk
    lowest = len(saved) / len(at_risk | exposed) if at_risk | exposed else 1

    fraction, at_risk_keys = account["saved_fraction"], account.get("at_risk_bytes", 0) // KEY_BYTES
    fixture.remarks.append(f"reported {fraction:.1%} of {at_risk_keys} keys, really {truth:.1%} of {len(at_risk)}; "
                         f"{len(exposed)} others lost their copy")
    faults = []
    if fraction > truth + ROUNDING:
        faults.append("overstated")
    if fraction < lowest - ROUNDING:
        faults.append("understated")
    if not len(at_risk) <= at_risk_keys <= len(at_risk | exposed):
        faults.append("wrong at_risk_bytes")
    new = after.lost_by_stopping(case.restart) - before.l1 - before.disk
    max_new_bytes = len(new | exposed) * KEY_BYTES if case.busy else 0
    if account.get("new_unique_bytes", 0) > max_new_bytes:
        faults.append(f"new_unique_bytes is {account['new_unique_bytes']}, but {len(new)} keys are new")
    if account.get("index_incomplete"):
        faults.append("the index is incomplete")
    return faults


def check_repetition(fixture: DrainsFixture, case: Case, server: Server, before: Contents, first: dict[str, Any]) -> list[str]:
    code, result = fixture.drain(server, case.flags)
    fixture.wait_until_quiet()
    account = fixture.request("GET", f"/events/{result['event_id']}")
    fixture.remarks.append(f"repeated after {first['saved_fraction']:.1%}: exit code {code}")
    faults = check_exit_code(case, code, result) + check_account(fixture, case, account, before, fixture.contents(server))
    return [f"repeated: {fault}" for fault in faults]


for _case in map(Case, range(DRAINS)):
    _title = f"mp-{_case.number % 3 + 1}, {'busy' if _case.busy else 'idle'}, {' '.join(_case.flags)}: what is wrong"
    step(f"drain {_case.number + 1}", _title, [])(functools.partial(run_case, _case))
