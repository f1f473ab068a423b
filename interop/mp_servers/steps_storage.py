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

KEYS = 2 * CHUNKS  # of a prompt
OLD, PINNED, FIRST = range(0, 3), 3, 10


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
    # The scan fails until the server has reported its adapters.
    fixture.remarks.append(str(wait_until("a scan succeeds", lambda: "error" not in (result := fixture.scan()) and result)))
    return lambda: sum(KEYS - fixture.keys_in_l2(number) for number in OLD)


@step("pin", "a prompt is stored and pinned: its keys in L2", KEYS)
def _(fixture: StorageFixture) -> Any:
    fixture.store(fixture.server, range(PINNED, PINNED + 1))
    fixture.remarks.append(str(fixture.ask("POST", "/cache/pins", fixture.prompt(PINNED))))
    return lambda: fixture.keys_in_l2(PINNED)


@step("write", "five times the limit is written across three restarts, two with a new ID, and a leader kill: violated bounds", [])
def _(fixture: StorageFixture) -> Any:
    fifths = (range(first, first + PROMPTS // 5) for first in itertools.count(FIRST, PROMPTS // 5))
    fixture.write(next(fifths))
    fixture.replace_server("SIGTERM", "mp-0")
    fixture.write(next(fifths))
    fixture.replace_server("SIGKILL", "mp-1")
    fixture.write(next(fifths))
    fixture.cluster.without_leader(lambda: fixture.write(next(fifths)))
    fixture.replace_server("SIGTERM", "mp-2")
    fixture.write(next(fifths))
    samples = len(fixture.usage)
    wait_until("the last writes are measured", lambda: len(fixture.usage) >= samples + 5)

    usage = list(fixture.usage)
    reached = list(itertools.dropwhile(lambda used: used < LIMIT, usage)) or [0]
    excess_seconds = (max(usage) - LIMIT) / PROMPT_BYTES * fixture.pause
    fixture.remarks.append(f"between {min(reached) / LIMIT:.0%} and {max(usage) / LIMIT:.0%} of the limit; "
                         f"the excess is {excess_seconds:.1f} s of writes")
    violated = {"ceiling": excess_seconds > SLACK_SECONDS, "floor": min(reached) < FLOOR * LIMIT}
    return [bound for bound, is_violated in violated.items() if is_violated]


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
