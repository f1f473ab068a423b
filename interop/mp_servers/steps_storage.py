"""The script for --l2-limit and kvctrld scan: five times the limit is written across three restarts and a leader kill."""

from __future__ import annotations

import itertools
from typing import Any

from mp_servers.fixture_adapters import CHUNKS, SALT, TOKENS, span
from mp_servers.fixture_storage import FLOOR, LIMIT, PROMPT_BYTES, PROMPTS, SLACK_SECONDS, Disk, StorageFixture
from processes import wait_until
from script import Script

STEPS = Script()
step = STEPS.step

KEYS = 2 * CHUNKS  # the keys of a prompt, for an engine with two workers

# Prompts, by number.
OLD = range(0, 3)  # stored before kvctrl starts
PINNED = 3
FIRST = 10  # the first of the prompts that exceed the limit


@step("start", "a server starts; on a disk, it finds three prompts from before kvctrl", 256)
def _(fixture: StorageFixture) -> Any:
    fixture.start_processes()
    if isinstance(fixture.pool, Disk):
        fixture.store_without_kvctrl(OLD)
    return fixture.start_again(fixture.server)


@step("scan", "on a disk, a scan indexes them: keys that lookups still miss", 0)
def _(fixture: StorageFixture) -> Any:
    if not isinstance(fixture.pool, Disk):
        return 0

    def scan() -> dict[str, Any]:
        """Returns nothing while the scan fails, which it does until the server has reported its adapters."""
        result = fixture.scan()
        return {} if "error" in result else result

    report = wait_until("a scan succeeds", scan)
    fixture.remarks.append(str(report))
    return lambda: sum(KEYS - fixture.keys_in_l2(number) for number in OLD)


@step("pin", "a prompt is stored and pinned: its keys in L2", KEYS)
def _(fixture: StorageFixture) -> Any:
    fixture.store(fixture.server, range(PINNED, PINNED + 1))
    fixture.remarks.append(str(fixture.ask("POST", "/cache/pins", fixture.prompt(PINNED))))
    return lambda: fixture.keys_in_l2(PINNED)


@step("write", "five times the limit is written across three restarts, two with a new ID, and a leader kill: violated bounds", [])
def _(fixture: StorageFixture) -> Any:
    def write_fifth(index: int) -> None:
        count = PROMPTS // 5
        first = FIRST + index * count
        fixture.write(range(first, first + count))

    write_fifth(0)
    fixture.replace_server("SIGTERM", new_id="mp-0")
    write_fifth(1)
    fixture.replace_server("SIGKILL", new_id="mp-1")
    write_fifth(2)
    fixture.cluster.without_leader(lambda: write_fifth(3))
    fixture.replace_server("SIGTERM", new_id="mp-2")
    write_fifth(4)
    samples = len(fixture.usage)
    wait_until("the last writes are measured", lambda: len(fixture.usage) >= samples + 5)

    usage = list(fixture.usage)
    since_full = itertools.dropwhile(lambda used: used < LIMIT, usage)
    lowest = min(since_full, default=0)  # A usage that never reaches the limit violates the floor.
    highest = max(usage)
    excess_seconds = (highest - LIMIT) / PROMPT_BYTES * fixture.pause
    fixture.remarks.append(f"between {lowest / LIMIT:.0%} and {highest / LIMIT:.0%} of the limit; "
                           f"the excess is {excess_seconds:.1f} s of writes")
    violated = []
    if excess_seconds > SLACK_SECONDS:
        violated.append("ceiling")
    if lowest < FLOOR * LIMIT:
        violated.append("floor")
    return violated


@step("hits", "L1 is cleared: the tokens that hit of the pinned prompt, and of one from before kvctrl", [CHUNKS * TOKENS, 0])
def _(fixture: StorageFixture) -> Any:
    fixture.do("clear", fixture.server)
    return [fixture.do("retrieve", fixture.server, *span(number), SALT) for number in (PINNED, OLD[0])]


@step("agree", "on a disk, a scan repairs what the stopped servers had not reported: where index and disk differ", {})
def _(fixture: StorageFixture) -> Any:
    if not isinstance(fixture.pool, Disk):
        return {}
    fixture.remarks.append(str(fixture.scan()))
    return fixture.differences()
