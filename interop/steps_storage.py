"""The script for --l2-limit and kvctrld scan: five times the limit is written across three restarts and a leader kill."""

from __future__ import annotations

import itertools
from typing import Any

from processes import wait_until
from script import Script
from stand_adapters import CHUNKS, SALT, TOKENS, span
from stand_storage import FLOOR, LIMIT, PROMPT_BYTES, PROMPTS, SLACK_SECONDS, Disk, StorageStand

STEPS = Script()
step = STEPS.step

KEYS = 2 * CHUNKS  # of a prompt
OLD, PINNED, FIRST = range(0, 3), 3, 10


@step("start", "a server starts; on a disk, it finds three prompts from before kvctrl", 256)
def _(stand: StorageStand) -> Any:
    stand.start_processes()
    if isinstance(stand.pool, Disk):
        stand.store_without_kvctrl(OLD)
    return stand.start_again(stand.server)


@step("scan", "on a disk, a scan indexes them: keys that lookups still miss", 0)
def _(stand: StorageStand) -> Any:
    if not isinstance(stand.pool, Disk):
        return 0
    # The scan fails until the server has reported its adapters.
    stand.remarks.append(str(wait_until("a scan succeeds", lambda: "error" not in (result := stand.scan()) and result)))
    return lambda: sum(KEYS - stand.keys_in_l2(number) for number in OLD)


@step("pin", "a prompt is stored and pinned: its keys in L2", KEYS)
def _(stand: StorageStand) -> Any:
    stand.store(stand.server, range(PINNED, PINNED + 1))
    stand.remarks.append(str(stand.ask("POST", "/cache/pins", stand.prompt(PINNED))))
    return lambda: stand.keys_in_l2(PINNED)


@step("write", "five times the limit is written across three restarts, two with a new ID, and a leader kill: violated bounds", [])
def _(stand: StorageStand) -> Any:
    fifths = (range(first, first + PROMPTS // 5) for first in itertools.count(FIRST, PROMPTS // 5))
    stand.write(next(fifths))
    stand.replace_server("SIGTERM", "mp-0")
    stand.write(next(fifths))
    stand.replace_server("SIGKILL", "mp-1")
    stand.write(next(fifths))
    stand.cluster.without_leader(lambda: stand.write(next(fifths)))
    stand.replace_server("SIGTERM", "mp-2")
    stand.write(next(fifths))
    samples = len(stand.usage)
    wait_until("the last writes are measured", lambda: len(stand.usage) >= samples + 5)

    usage = list(stand.usage)
    reached = list(itertools.dropwhile(lambda used: used < LIMIT, usage)) or [0]
    excess_seconds = (max(usage) - LIMIT) / PROMPT_BYTES * stand.pause
    stand.remarks.append(f"between {min(reached) / LIMIT:.0%} and {max(usage) / LIMIT:.0%} of the limit; "
                         f"the excess is {excess_seconds:.1f} s of writes")
    violated = {"ceiling": excess_seconds > SLACK_SECONDS, "floor": min(reached) < FLOOR * LIMIT}
    return [bound for bound, is_violated in violated.items() if is_violated]


@step("hits", "L1 is cleared: the tokens that hit of the pinned prompt, and of one from before kvctrl", [CHUNKS * TOKENS, 0])
def _(stand: StorageStand) -> Any:
    stand.do("clear", stand.server)
    return [stand.do("retrieve", stand.server, *span(number), SALT) for number in (PINNED, OLD[0])]


@step("agree", "on a disk, a scan repairs what the stopped servers had not reported: where index and disk differ", {})
def _(stand: StorageStand) -> Any:
    if not isinstance(stand.pool, Disk):
        return {}
    stand.remarks.append(str(stand.scan()))
    return stand.differences()
