"""The transfers that can harm an in-process engine: a long prompt from disk, and compressed chunks."""

from typing import Any

from engine import CHUNK, CHUNK_GB
from in_process.stand import CPU, Stand
from in_process.steps import DISK
from script import Script, error

CACHE_CHUNKS = 32
LONG_CHUNKS = 20  # more than half of the cache

# The prompts, as ranges of token IDs.
LONG = (0, LONG_CHUNKS * CHUNK)
COMPRESSED = (10000, 10512)
PLAIN = (20000, 20512)
AFTER_MOVE = (30000, 30512)
AFTER_REFUSAL = (40000, 40512)

# The expected result of store_on_both: each engine's worker 0 has the error code 0, and both engines have the prompt.
HEALTHY = {"health": {"inst0": {"0": 0}, "inst1": {"0": 0}}, "lookup": {"inst0": [CPU, 512], "inst1": [CPU, 512]}}

STEPS = Script()
step = STEPS.step


def store_on_both(fixture: Stand, prompt: tuple[int, int]) -> Any:
    for engine in fixture.engines:
        engine.store(*prompt)
    return lambda: {"health": fixture.health(), "lookup": fixture.lookup(*prompt)}


@step("start", "inst1 stores a prompt of more than half its CPU cache, which is then cleared; lookup", {"inst1": [DISK, LONG[1]]})
def _(fixture: Stand) -> Any:
    for engine in fixture.engines:
        engine.cpu_gb = CACHE_CHUNKS * CHUNK_GB
    fixture.engines[1].disk_gb = 0.1
    fixture.start()
    fixture.wait_settled()
    fixture.store(fixture.engines[0], *PLAIN)
    fixture.engines[1].store(*LONG)
    fixture.wait_keys("inst1", 2 * LONG_CHUNKS)  # in memory and on disk
    fixture.post("/clear", instance_id="inst1", location=CPU)
    return lambda: fixture.lookup(*LONG)


@step("disk", "move from inst1's disk to inst0", {"moved": LONG[1], "intact chunks": LONG_CHUNKS})
def _(fixture: Stand) -> Any:
    moved = fixture.move("inst1", "inst0", *LONG, copy=False, source_location=DISK)
    return {"moved": moved, "intact chunks": fixture.engines[0].verify(*LONG)}


@step("disk-health", "both engines store another prompt", HEALTHY)
def _(fixture: Stand) -> Any:
    return store_on_both(fixture, AFTER_MOVE)


@step("compressed", "inst0 compresses a prompt; move to inst1", error(409, "compressed"))
def _(fixture: Stand) -> Any:
    fixture.store(fixture.engines[0], *COMPRESSED)
    fixture.engines[0].load_compression()
    fixture.on_tokens("/compress", COMPRESSED, method="cachegen")
    return fixture.move("inst0", "inst1", *COMPRESSED, copy=False)


@step("compressed-p2p", "inst1 looks for a peer with that prompt", {"promised_chunks": 0, "fetched_chunks": 0})
def _(fixture: Stand) -> Any:
    return fixture.engines[1].p2p_lookup(*COMPRESSED)


@step("compressed-other", "move of another prompt", {"moved": 512, "intact chunks": 2})
def _(fixture: Stand) -> Any:
    return {"moved": fixture.move("inst0", "inst1", *PLAIN, copy=False), "intact chunks": fixture.engines[1].verify(*PLAIN)}


@step("compressed-health", "both engines store another prompt", HEALTHY)
def _(fixture: Stand) -> Any:
    return store_on_both(fixture, AFTER_REFUSAL)
