"""A step of the cluster script: the order of lookups after an engine's disk has lost events in a failover."""

import os
import signal
from typing import Any

from engine import CHUNK, Engine
from in_process.stand import CPU
from processes import wait_until

DISK = "LocalDiskBackend"
# The first token IDs of the conversations before and after the failover, and of the chunks that are written during it.
EARLIER, LATER, TRAFFIC = 200_000, 300_000, 400_000
LENGTH = 8192  # the tokens of a conversation
# Both conversations have the same ranking: the whole prompt on the lossy disk comes before one chunk in inst0's memory.
EXPECTED = [[["on-disk", DISK, LENGTH], ["inst0", CPU, CHUNK]]] * 2


def store_despite_sync(engine: Engine, start: int, end: int) -> None:
    """Retries until the engine has the prompt, because it stores nothing during a full sync."""
    def is_stored() -> bool:
        engine.store(start, end)
        return engine.verify(start, end) == (end - start) // CHUNK

    wait_until(f"{engine.instance} stores the prompt", is_stored, 60, engine.process)


def write_chunk(engine: Engine, start: int) -> None:
    """Stores a chunk and waits for its file, because LMCache writes and reports it in the background."""
    files = engine.count_files()
    store_despite_sync(engine, start, start + CHUNK)
    wait_until("the chunk is on disk", lambda: engine.count_files() > files, 60, engine.process)


def rank_after_lost_disk_events(stand: Any) -> Any:
    """Kills the replica of an engine that is writing to its disk, so that some of the disk's events are lost.

    Returns a function that looks up two conversations, one from before the kill and one from after it. The engine has
    both only on its disk, and inst0 has the first chunk of each in memory.
    """
    stand.start_missing()  # An earlier step has killed a replica.
    engine = stand.add_engine("on-disk", disk_gb=1)
    engine.wait_registered()
    engine.wait_settled()

    def locations() -> dict[str, Any]:
        instances = stand.controller.leader().endpoint.request("GET", "/instances")[1]["instances"]
        (worker,) = next(i["workers"] for i in instances if i["instance_id"] == engine.instance)
        return {location["location"]: location for location in worker["locations"]}

    def store_conversation(start: int) -> None:
        store_despite_sync(stand.engines[0], start, start + CHUNK)
        store_despite_sync(engine, start, start + LENGTH)

    store_conversation(EARLIER)
    wait_until("the conversation is on disk", lambda: locations().get(DISK, {}).get("key_count") == LENGTH // CHUNK, 60, engine.process)

    # The follower is paused first, so that some events are certain to be in its socket when it dies.
    follower = stand.home(engine)  # the replica that the engine is connected to
    stand.controller.transfer(stand.somebody_elses(engine))  # Another replica becomes the leader.
    os.kill(follower.process.popen.pid, signal.SIGSTOP)
    for i in range(40):
        if i == 20:
            stand.kill(follower)
        write_chunk(engine, TRAFFIC + i * CHUNK)
    for client in engine, stand.engines[0]:
        stand.home(client)  # waits until the engine is connected to a replica
        client.wait_settled()
    store_conversation(LATER)
    wait_until("the disk is lossy", lambda: locations()[DISK]["lossy"], 60, engine.process)

    def is_only_on_disk() -> bool:
        stand.post("/clear", instance_id=engine.instance, location=CPU)  # It skips chunks that are still being written.
        return not engine.keys()

    wait_until("the CPU cache is empty", is_only_on_disk, 60, engine.process)
    stand.remarks.append(f"gaps in the disk's events: {locations()[DISK]['gaps']}")

    def ranking(endpoint: Any, start: int) -> list[list[Any]]:
        found = endpoint.request("POST", "/lookup", {"tokens": list(range(start, start + LENGTH))})[1]
        return [[instance, *hit] for instance, hit in found["layout_info"].items()]

    return lambda: stand.everywhere(lambda endpoint: [ranking(endpoint, start) for start in (EARLIER, LATER)])
