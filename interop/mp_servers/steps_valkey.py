"""The script of steps_storage.py, with further steps for a Valkey that is configured as the storage guide says."""

from __future__ import annotations

from typing import Any

from acceptance import pages
from mp_servers import steps_storage
from mp_servers.fixture_adapters import SALT
from mp_servers.fixture_storage import LIMIT, PAUSE, PROMPT_BYTES, PROMPTS, SLACK_SECONDS, StorageFixture
from mp_servers.pools import Valkey
from processes import wait_until
from script import Script

STEPS = Script()
step = STEPS.step

FIRST = steps_storage.FIRST + PROMPTS  # the first prompt that steps_storage.py does not use
HEADROOM = 1.5  # the guide's factor for maxmemory
_WRITE_STEP = [one.id for one in steps_storage.STEPS].index("write")  # the position of the step that restarts servers


def settings() -> tuple[str, ...]:
    """Returns the guide's flags for Valkey, with the size that its rule gives for this test."""
    maxmemory = int(HEADROOM * (LIMIT + SLACK_SECONDS * PROMPT_BYTES / PAUSE))
    block = pages.block("mp/storage.md", "Let only kvctrl evict", "valkey-server")
    commands = block.adapted({"100gb": str(maxmemory)})
    _program, *flags = commands.splitlines()[0].split()
    return tuple(flags)


def _valkey(fixture: StorageFixture) -> Valkey:
    assert isinstance(fixture.pool, Valkey)
    return fixture.pool


# The comparisons precede the restarts, because nothing can repair this index after a killed server has lost events.
STEPS.extend(steps_storage.STEPS[:_WRITE_STEP])


@step("steady", "five times the limit is written: where index and store differ after each fifth", [{}] * 5)
def _(fixture: StorageFixture) -> Any:
    differences = []
    for first in range(FIRST, FIRST + PROMPTS, PROMPTS // 5):
        fixture.write(range(first, first + PROMPTS // 5))
        differences.append(fixture.differences())
    return differences


@step("room", "the keys that Valkey has evicted, and the writes that it has refused", ["0", None])
def _(fixture: StorageFixture) -> Any:
    info = _valkey(fixture).info()
    fixture.remarks.append(f"a peak of {info['used_memory_peak_human']} for {max(fixture.usage) / (1 << 20):.1f} MiB of chunks, "
                           f"with a maxmemory of {info['maxmemory_human']}")
    return [info["evicted_keys"], info.get("errorstat_OOM")]


@step("full", "Valkey reaches maxmemory, and refuses writes: where index and store differ", {})
def _(fixture: StorageFixture) -> Any:
    valkey = _valkey(fixture)
    maxmemory = valkey.info()["maxmemory"]
    valkey.ask("config", "set", "maxmemory", str(LIMIT // 2))
    fixture.write(range(FIRST + PROMPTS, FIRST + PROMPTS + 2))
    wait_until("a write is refused", lambda: "errorstat_OOM" in valkey.info())
    differences = fixture.differences()
    valkey.ask("config", "set", "maxmemory", maxmemory)
    return differences


STEPS.extend(steps_storage.STEPS[_WRITE_STEP:])


@step("own-eviction", "the adapter gets its own eviction policy: whether status reports a problem", [True])
def _(fixture: StorageFixture) -> Any:
    def findings() -> list[bool]:
        problems = fixture.ask("GET", "/admin/status").get("problems", [])
        return [problem["urgent"] for problem in problems if problem["code"] == "adapter_evicts"]

    if findings():
        return "it was reported before"
    fixture.adapter_settings = {"max_capacity_gb": 1, "eviction": {"eviction_policy": "LRU"}}
    fixture.replace_server("SIGTERM", fixture.server)
    return wait_until("status names the adapter's eviction", findings)


@step("purge", "Valkey loses all keys without an event, and the tenant is purged with --force",
      {"verified": False, "warns": True, "differences": {}})
def _(fixture: StorageFixture) -> Any:
    _valkey(fixture).ask("flushall")
    report = fixture.kvctrld("purge", "--tenant", SALT, "--yes", "--force", "--require-verified=false")
    if report.get("error"):
        return report
    warns = any(warning["reason"] == "not_confirmed" for warning in report["warnings"])
    return {"verified": report["verified"], "warns": warns, "differences": fixture.differences()}
