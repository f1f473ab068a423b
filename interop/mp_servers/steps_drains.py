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
    """One drain. Its settings and its server follow from its number."""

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
        """Reports whether a second drain follows before the server returns to service."""
        return not self.busy and self.number % 3 == 0

    @property
    def minimum(self) -> float:
        return MINIMUMS[self.number % len(MINIMUMS)]

    @property
    def flags(self) -> list[str]:
        flags = ["--min-saved", str(self.minimum)]
        if self.restart:
            flags.append("--restart")
        return flags


@step("start", "three servers fill their caches: those that wrongly hold or lack the system prompt", [])
def _(fixture: DrainsFixture) -> Any:
    fixture.start()
    fixture.wait_for_all_peers()
    first = fixture.servers[0]
    fixture.serve(first)
    first_prompt = fixture.contents(first).l1  # At the end, only its system prompt is left in any L1.
    prompts_per_disk = DISK_LIMIT_BYTES // PROMPT_BYTES
    for _prompt in range(prompts_per_disk * 3 // 2):
        for server in fixture.servers:
            fixture.serve(server)
        time.sleep(0.1)  # A server evicts only once a second.
    fixture.wait_until_quiet()
    holders = [first] if fixture.has_temporary_copies else fixture.servers  # The others have read it from the first.
    return [server.name for server in fixture.servers if bool(fixture.contents(server).l1 & first_prompt) != (server in holders)]


def run_case(case: Case, fixture: DrainsFixture) -> list[str]:
    """Drains a server, returns it to service, and lists what was wrong."""
    server = fixture.servers[case.number % len(fixture.servers)]
    fixture.wait_for_all_peers()
    for _prompt in range(PROMPTS_BETWEEN_DRAINS):
        for other in fixture.servers:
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
    if code == expected or undecided:
        return []
    return [f"exit code {code} with saved_fraction {fraction}: {result.get('error')}"]


def check_account(fixture: DrainsFixture, case: Case, account: dict[str, Any], before: Contents, after: Contents) -> list[str]:
    """Compares the account with the servers' contents before the drain and now."""
    at_risk = before.lost_by_stopping(case.restart)
    saved = at_risk - after.without_copy(at_risk)
    true_fraction = len(saved) / len(at_risk) if at_risk else 1

    # A key is exposed if it had a copy when the drain began, and has lost that copy since. The drain may count exposed
    # keys as unsaved too, so the fraction that it reports must be between lowest_fraction and true_fraction.
    held_before = before.l1 | before.disk
    at_risk_now = after.lost_by_stopping(case.restart)
    exposed = (at_risk_now & held_before) - at_risk
    if case.busy:  # If the copy was in a peer's L1, the key stays exposed even after the drained server has evicted it.
        unevicted = Contents(l1=before.l1, disk=before.disk, other_l1s=after.other_l1s, other_disks=before.other_disks)
        exposed |= unevicted.lost_by_stopping(case.restart) - at_risk
    most_at_risk = len(at_risk | exposed)
    lowest_fraction = len(saved) / most_at_risk if most_at_risk else 1

    fraction = account["saved_fraction"]
    at_risk_keys = account.get("at_risk_bytes", 0) // KEY_BYTES
    fixture.remarks.append(f"reported {fraction:.1%} of {at_risk_keys} keys, really {true_fraction:.1%} of {len(at_risk)}; "
                           f"{len(exposed)} others lost their copy")
    faults = []
    if fraction > true_fraction + ROUNDING:
        faults.append("overstated")
    if fraction < lowest_fraction - ROUNDING:
        faults.append("understated")
    if not len(at_risk) <= at_risk_keys <= most_at_risk:
        faults.append("wrong at_risk_bytes")
    new = at_risk_now - held_before
    max_new_bytes = len(new | exposed) * KEY_BYTES if case.busy else 0
    if account.get("new_unique_bytes", 0) > max_new_bytes:
        faults.append(f"new_unique_bytes is {account['new_unique_bytes']}, but {len(new)} keys are new")
    if account.get("index_incomplete"):
        faults.append("the index is incomplete")
    return faults


def check_repetition(fixture: DrainsFixture, case: Case, server: Server, before: Contents, first: dict[str, Any]) -> list[str]:
    """Drains the server again. The second account must still cover what the server held before the first drain."""
    code, result = fixture.drain(server, case.flags)
    fixture.wait_until_quiet()
    account = fixture.request("GET", f"/events/{result['event_id']}")
    fixture.remarks.append(f"repeated after {first['saved_fraction']:.1%}: exit code {code}")
    faults = check_exit_code(case, code, result) + check_account(fixture, case, account, before, fixture.contents(server))
    return [f"repeated: {fault}" for fault in faults]


def add_drain_steps() -> None:
    for number in range(DRAINS):
        case = Case(number)
        load = "busy" if case.busy else "idle"
        title = f"mp-{number % 3 + 1}, {load}, {' '.join(case.flags)}: what is wrong"
        add_step = step(f"drain {number + 1}", title, [])
        add_step(functools.partial(run_case, case))


add_drain_steps()
