"""The engine plugin. The steps check the contents of what requests load, and that no page is lost or freed twice.

f.first (inst0) and f.second (inst1) have the plugin, and only the second has a disk. f.unmodified (inst2) has no plugin.
Sizes are in chunks, and a page is the memory for one chunk. A step returns its observations by name:

  - A command's result is the number of chunks that it has affected, or its error.
  - A request's result counts the chunks that it has loaded: "exact" ones, "lossy" ones after compression, and "wrong" ones.
    A miss is {}. admit() looks a prompt up and leaves the request waiting, and the function that it returns does the load.
  - "room" has the usable pages of both engines with the plugin. f.with_room adds it, and whole_caches expects all pages.
  - "unrepaired" is the result with one of the plugin's repairs turned off, which shows that the step can detect the bug.
"""

import itertools
import os
from collections import Counter
from typing import Any

from engine import CHUNK
from in_process.fixture_plugin import CACHE_CHUNKS, PluginFixture, Prompt
from in_process.stand import CPU
from in_process.steps import DISK
from processes import wait_until
from script import Script

STEPS = Script()
step = STEPS.step

LARGE_DISK_CHUNKS = 20_000 if os.environ.get("LONG_TESTS") == "1" else 2_000


def whole_caches(**results: Any) -> dict[str, Any]:
    """Expects these results, and that both engines can still use all their pages."""
    return {**results, "room": [CACHE_CHUNKS, CACHE_CHUNKS]}


def exact(chunks: int) -> dict[str, int]:
    """Expects a request to load this many chunks with their original contents."""
    return {"exact": chunks}


def fails_with(text: str, response: Any) -> Any:
    """Returns True for an error that contains the text, and otherwise the response."""
    return (isinstance(response, dict) and text in str(response.get("detail"))) or response


@step("start", "inst0 and inst1 start with the plugin, and inst2 without", whole_caches(detected=["inst0", "inst1"]))
def _(f: PluginFixture) -> Any:
    f.start()
    f.new_prompt(f.first, 1)
    f.first.load_compression()
    _, fleet = f.controller.endpoint.request("GET", "/instances")
    detected = [instance["instance_id"] for instance in fleet["instances"] if instance["workers"][0].get("plugin")]
    return f.with_room(detected=sorted(detected))


@step("compress", "compress a prompt that a request waits for; decompress, move and evict it",
      whole_caches(compressed=2, new={}, waiting=exact(2), decompressed=2, hit={"lossy": 2}, copied={"lossy": 2}, evicted={}))
def _(f: PluginFixture) -> Any:
    prompt = f.new_prompt(f.first, 2)
    finish = f.first.admit(prompt)
    compressed = f.command("/compress", f.first, prompt)
    new = f.first.request(prompt)
    waiting = finish()
    decompressed = f.command("/decompress", f.first, prompt)
    hit = f.first.request(prompt)
    f.send(f.first, f.second, prompt, copy=True)
    f.refill(f.first)
    copied = f.second.request(prompt)
    evicted = f.first.request(prompt)
    return f.with_room(compressed=compressed, new=new, waiting=waiting, decompressed=decompressed, hit=hit,
                       copied=copied, evicted=evicted)


@step("compress-overlap", "compress a pinned prefix and then its prompt; store the prefix again; decompress and move",
      whole_caches(compressed=[1, 2], stored=exact(1), read_by_peer=1, decompressed=2, moved=2, loaded={"exact": 1, "lossy": 1}))
def _(f: PluginFixture) -> Any:
    prompt = f.new_prompt(f.first, 2)
    prefix = (prompt[0], prompt[0] + CHUNK)
    f.command("/pin", f.first, prefix)
    compressed = [f.command("/compress", f.first, tokens) for tokens in (prefix, prompt)]
    f.first.store(*prefix)
    stored = f.first.request(prompt)
    read_by_peer = f.second.read_from(f.first, prompt)
    decompressed = f.command("/decompress", f.first, prompt)
    moved = f.send(f.first, f.second, prompt)
    loaded = f.second.request(prompt)
    return f.with_room(compressed=compressed, stored=stored, read_by_peer=read_by_peer, decompressed=decompressed,
                       moved=moved, loaded=loaded)


@step("compress-full", "decompress while requests hold all memory; evict the compressed chunk", whole_caches(refused=True, chunks=CACHE_CHUNKS))
def _(f: PluginFixture) -> Any:
    f.clear(f.first)
    prompt = f.new_prompt(f.first, 1)
    f.command("/compress", f.first, prompt)
    finish = f.first.admit(f.new_prompt(f.first, CACHE_CHUNKS))
    response = f.command("/decompress", f.first, prompt)
    finish()
    f.refill(f.first)
    return f.with_room(refused=fails_with("no room", response), chunks=len(f.first.keys()))


@step("compress-disk", "compress a prompt on disk", whole_caches(refused=True, kept=exact(2)))
def _(f: PluginFixture) -> Any:
    prompt = f.new_prompt(f.second, 2)
    response = f.command("/compress", f.second, prompt, DISK)
    f.clear(f.second)
    return f.with_room(refused=fails_with("compressed", response), kept=f.second.request(prompt))


@step("compress-fp8", "compress a prompt in an FP8 cache", whole_caches(refused=True, kept=exact(2)))
def _(f: PluginFixture) -> Any:
    prompt = f.new_prompt(f.first, 2)
    with f.first.state("fp8"):
        response = f.command("/compress", f.first, prompt)
    return f.with_room(refused=fails_with("would destroy", response), kept=f.first.request(prompt))


@step("many", "move and copy twelve times the cache, from memory and disk",
      whole_caches(arrived=exact(12 * CACHE_CHUNKS), left=exact(4 * CACHE_CHUNKS), stored=[CACHE_CHUNKS, CACHE_CHUNKS]))
def _(f: PluginFixture) -> Any:
    arrived: Counter[str] = Counter()
    left: Counter[str] = Counter()
    # Each of the 8 rounds transfers three prompts of half a cache. Only the copied one stays on its source.
    moves = [
        # source, destination, the source's location, whether it is a copy
        (f.first, f.second, CPU, False),
        (f.second, f.first, DISK, False),
        (f.second, f.first, CPU, True),
    ]
    for source, destination, location, copy in 8 * moves:
        prompt = f.new_prompt(source, CACHE_CHUNKS // 2)
        if location == DISK:
            f.clear(source)
        response = f.send(source, destination, prompt, copy=copy, location=location)
        if response != CACHE_CHUNKS // 2:
            return response
        arrived.update(destination.request(prompt))
        left.update(source.request(prompt))
    return f.with_room(arrived=dict(arrived), left=dict(left), stored=[f.refill(f.first), f.refill(f.second)])


@step("waiting", "move a prompt that two requests wait for, and reuse the source's memory", whole_caches(moved=4, new={}, waiting=2 * [exact(4)]))
def _(f: PluginFixture) -> Any:
    prompt = f.new_prompt(f.first, 4)
    requests = [f.first.admit(prompt), f.first.admit(prompt)]
    moved = f.send(f.first, f.second, prompt)
    new = f.first.request(prompt)
    waiting = []
    for finish in requests:
        f.refill(f.first)
        waiting.append(finish())
    return f.with_room(moved=moved, new=new, waiting=waiting)


@step("clear", "a request arrives during a clear, and the memory is reused", whole_caches(waiting=exact(4), unrepaired={}))
def _(f: PluginFixture) -> Any:
    def request() -> Any:
        finish = f.first.admit(f.new_prompt(f.first, 4), during_clear=True)
        f.refill(f.first)
        return finish()

    with f.first.without("lookup"):
        unrepaired = request()
    return f.with_room(waiting=request(), unrepaired=unrepaired)


@step("clear-prompt", "clear a prompt whose first chunk is pinned in memory, while a request waits for it",
      whole_caches(cleared=[3, 4], remaining=1, warned=True, waiting=exact(4), files=[], left=exact(1), other=[2, 2],
                   unmodified=[409, 2]))
def _(f: PluginFixture) -> Any:
    other = f.new_prompt(f.second, 2)
    prompt = f.new_prompt(f.second, 4)
    beginning = (prompt[0], prompt[0] + CHUNK)
    f.command("/pin", f.second, beginning)
    finish = f.second.admit(prompt)
    body = {"instance_id": "inst1", "location": CPU, "tokens": list(range(*prompt))}
    _, response = f.controller.endpoint.request("POST", "/clear", body)
    cleared_in_memory = response["num_tokens"] // CHUNK  # all but the pinned chunk
    cleared_on_disk = f.command("/clear", f.second, prompt, DISK)
    results = {
        "cleared": [cleared_in_memory, cleared_on_disk],
        "remaining": response["remaining_chunks"],
        "warned": DISK in response["warnings"][-1],
        "files": f.second.files(prompt),
        "other": [f.second.verify(*other), len(f.second.files(other))],  # The other prompt stays in memory and on disk.
    }
    f.refill(f.second)
    results["waiting"] = finish()
    results["left"] = f.second.request(prompt)
    f.command("/unpin", f.second, beginning)

    # kvctrl refuses the same command for an engine without the plugin, which keeps its chunks.
    kept = f.new_prompt(f.unmodified, 2)
    refusal = f.command("/clear", f.unmodified, kept)
    return f.with_room(**results, unmodified=[refusal["status"], f.unmodified.verify(*kept)])


@step("clear-disk", "clear a disk on which one prompt is pinned and a request waits for another; release both, and clear it again",
      whole_caches(remaining=3, files=[3, 0], indexed=[3, 0], waiting=exact(2)))
def _(f: PluginFixture) -> Any:
    pinned = f.new_prompt(f.second, 1)
    awaited = f.new_prompt(f.second, 2)
    f.new_prompt(f.second, 4)
    f.clear(f.second)
    f.command("/pin", f.second, pinned, DISK)
    finish = f.second.admit(awaited)
    remaining = f.clear_disk(f.second)["remaining_chunks"]  # the pinned chunk and the two awaited ones
    files = [f.second.count_files()]
    indexed = [f.indexed_on_disk(f.second)]
    waiting = finish()

    f.command("/unpin", f.second, pinned, DISK)
    f.clear_disk(f.second)
    files.append(f.second.count_files())
    indexed.append(f.indexed_on_disk(f.second))
    return f.with_room(remaining=remaining, files=files, indexed=indexed, waiting=waiting)


@step("clear-large-disk", f"clear {LARGE_DISK_CHUNKS:,} chunks from a slow disk with too short a deadline, and then again",
      whole_caches(first="partial", heartbeats=True, files=0, indexed=0))
def _(f: PluginFixture) -> Any:
    f.new_prompt(f.second, 1)
    f.second.fill_disk(LARGE_DISK_CHUNKS)
    wait_until("the disk is indexed", lambda: f.indexed_on_disk(f.second) > LARGE_DISK_CHUNKS)
    with f.second.state("slow_disk"):
        before = f.second.heartbeats_answered()
        first = f.clear_disk(f.second, timeout="8s")
        heartbeats = f.second.heartbeats_answered() - before
    wait_until("a clear finishes", lambda: "num_tokens" in f.clear_disk(f.second), 300)
    files = f.second.count_files()
    enough_heartbeats = True if heartbeats >= 3 else heartbeats  # A failure shows the count.
    results = f.with_room(first=first.get("code"), heartbeats=enough_heartbeats, files=files)
    return lambda: {**results(), "indexed": f.indexed_on_disk(f.second)}


@step("full-sync", "a full sync begins while a request waits for a prompt on disk", whole_caches(waiting=exact(2), new={}, unrepaired={}))
def _(f: PluginFixture) -> Any:
    def requests() -> tuple[dict[str, int], dict[str, int]]:
        prompt = f.new_prompt(f.second, 2)
        f.clear(f.second)
        finish = f.second.admit(prompt)
        with f.second.state("freeze"):
            return f.second.request(prompt), finish()

    with f.second.without("get_active_storage_backends"):
        _, unrepaired = requests()
    new, waiting = requests()
    return f.with_room(waiting=waiting, new=new, unrepaired=unrepaired)


@step("lost-files", "load prompts whose last file is missing or truncated, and store them again",
      whole_caches(loaded=2 * [{}, exact(1)], stored_again=2 * [exact(1), exact(2)], indexed=True))
def _(f: PluginFixture) -> Any:
    def truncate(path: str) -> None:
        os.truncate(path, 1000)

    def wait_on_disk(prompt: Prompt, chunks: int) -> None:
        wait_until("the prompt is on disk", lambda: len(f.second.files(prompt)) == chunks)

    # Each kind of damage hits a prompt of one chunk and one of two, because LMCache loads a single chunk with other code.
    # The first load misses the damaged chunk. Storing the prompt again replaces the file.
    loaded, stored_again = [], []
    for damage, chunks in itertools.product((os.remove, truncate), (1, 2)):
        prompt = f.new_prompt(f.second, chunks)
        f.clear(f.second)
        damage(f.second.files(prompt)[-1]["path"])
        loaded.append(f.second.request(prompt))
        f.second.store(*prompt)
        wait_on_disk(prompt, chunks)
        f.clear(f.second)
        stored_again.append(f.second.request(prompt))
    results = f.with_room(loaded=loaded, stored_again=stored_again)
    return lambda: {**results(), "indexed": f.indexed_on_disk(f.second) == f.second.count_files()}


@step("truncated", "without that repair, load a truncated file", whole_caches(unrepaired={"wrong": 1}))
def _(f: PluginFixture) -> Any:
    prompt = f.new_prompt(f.second, 1)
    f.refill(f.second)
    os.truncate(f.second.files(prompt)[0]["path"], 1000)
    with f.second.without("read_file"):
        return f.with_room(unrepaired=f.second.request(prompt))


@step("failed-writes", "store while the disk's directory is gone", whole_caches(hit=exact(2), files=[]))
def _(f: PluginFixture) -> Any:
    os.rename(f.second.disk_path, f.second.disk_path + "-gone")
    prompt = f.new_prompt(f.second, 2, on_disk=False)
    os.rename(f.second.disk_path + "-gone", f.second.disk_path)
    return f.with_room(hit=f.second.request(prompt), files=f.second.files(prompt))


@step("waiting-disk", "move a prompt from disk while a request waits for half of it", whole_caches(moved=4, waiting=exact(2), left=exact(2)))
def _(f: PluginFixture) -> Any:
    prompt = f.new_prompt(f.second, 4)
    f.clear(f.second)
    finish = f.second.admit((prompt[0], prompt[0] + 2 * CHUNK))
    moved = f.send(f.second, f.first, prompt, location=DISK)
    waiting = finish()
    return f.with_room(moved=moved, waiting=waiting, left=f.second.request(prompt))


@step("peer", "move a prompt while a peer reads it", whole_caches(moved=4, read={"promised_chunks": 4, "fetched_chunks": 4}, left={}))
def _(f: PluginFixture) -> Any:
    prompt = f.new_prompt(f.first, 4)
    with f.first.pausing(lambda: f.unmodified.p2p_lookup(*prompt)) as read:
        moved = f.send(f.first, f.second, prompt)
        f.refill(f.first)
    return f.with_room(moved=moved, read=read.result(), left=f.first.request(prompt))


@step("full-destination", "move 8 chunks to an engine with room for 4", whole_caches(refused=True, source=exact(8), destination=exact(4)))
def _(f: PluginFixture) -> Any:
    finish = f.first.admit(f.new_prompt(f.first, CACHE_CHUNKS - 4))
    other = f.new_prompt(f.first, 4)
    prompt = f.new_prompt(f.second, 8)
    response = f.send(f.second, f.first, prompt)
    finish()
    return f.with_room(refused=fails_with("no room", response), source=exact(f.second.verify(*prompt)),
                       destination=f.first.request(other))


@step("full-source", "move 8 chunks from the disk of an engine with room for 4", whole_caches(moved=4, arrived=exact(4), deleted=0))
def _(f: PluginFixture) -> Any:
    prompt = f.new_prompt(f.second, 8)
    finish = f.second.admit(f.new_prompt(f.second, CACHE_CHUNKS - 4))
    files = f.second.count_files()
    moved = f.send(f.second, f.first, prompt, location=DISK)
    finish()
    arrived = f.first.request(prompt)
    deleted = files - f.second.count_files()
    return f.with_room(moved=moved, arrived=arrived, deleted=deleted)


@step("full-load", "load 4 chunks from disk while another request waits for all that are in memory",
      whole_caches(loaded=exact(4), waiting=exact(CACHE_CHUNKS), unrepaired=exact(1)))
def _(f: PluginFixture) -> Any:
    prompt = f.new_prompt(f.second, 4)
    finish = f.second.admit(f.new_prompt(f.second, CACHE_CHUNKS))
    with f.second.without("retrieve"):
        unrepaired = f.second.request(prompt)
    loaded = f.second.request(prompt)
    return f.with_room(loaded=loaded, waiting=finish(), unrepaired=unrepaired)


@step("no-memory", "load from disk while a transfer holds all memory, and afterward", whole_caches(during={}, afterward=exact(2)))
def _(f: PluginFixture) -> Any:
    prompt = f.new_prompt(f.second, 2)
    other = f.new_prompt(f.second, CACHE_CHUNKS)
    with f.first.pausing(lambda: f.send(f.second, f.first, other, copy=True)):
        during = f.second.request(prompt)
    return f.with_room(during=during, afterward=f.second.request(prompt))


@step("same-engine", "copy from an engine's disk to its own memory", whole_caches(copied=2, intact=2))
def _(f: PluginFixture) -> Any:
    prompt = f.new_prompt(f.second, 2)
    f.clear(f.second)
    copied = f.send(f.second, f.second, prompt, copy=True, location=DISK)
    return f.with_room(copied=copied, intact=f.second.verify(*prompt))


@step("one-side", "move to and from the unmodified engine, and then more than fits",
      whole_caches(moved=[4, 4], arrived=2 * [exact(4)], left=[{}, {}], refused=True, kept=exact(CACHE_CHUNKS + 1)))
def _(f: PluginFixture) -> Any:
    moved, arrived, left = [], [], []
    for source, destination in (f.first, f.unmodified), (f.unmodified, f.second):
        prompt = f.new_prompt(source, 4)
        moved.append(f.send(source, destination, prompt))
        arrived.append(destination.request(prompt))
        left.append(source.request(prompt))
    prompt = f.new_prompt(f.unmodified, CACHE_CHUNKS + 1)
    response = f.send(f.unmodified, f.second, prompt)
    kept = f.unmodified.request(prompt)
    return f.with_room(moved=moved, arrived=arrived, left=left, refused=fails_with("no room", response), kept=kept)


@step("unpin", "pin a prompt twice and its first half once, and unpin them in turn",
      whole_caches(pinned=[4, 4, 2], released=[4, 0, 2], kept=[4, 2, 2, 0]))
def _(f: PluginFixture) -> Any:
    prompt = f.new_prompt(f.first, 4)
    half = (prompt[0], prompt[0] + 2 * CHUNK)
    pinned = [f.command("/pin", f.first, tokens) for tokens in (prompt, prompt, half)]
    f.clear(f.first)
    # The whole prompt is kept at first. Its first unpin leaves the pinned half, the second has no effect, and the
    # unpin of the half frees the rest.
    released = []
    kept = [f.survivors(f.first, prompt)]
    for tokens in prompt, prompt, half:
        released.append(f.command("/unpin", f.first, tokens))
        kept.append(f.survivors(f.first, prompt))
    return f.with_room(pinned=pinned, released=released, kept=kept)


@step("pin-limit", "pin more than half of the cache",
      whole_caches(pinned=[6, 2], warned=[False, True], stored=CACHE_CHUNKS // 2, released=[6, 2]))
def _(f: PluginFixture) -> Any:
    # Pins may hold half of the cache's 16 chunks, so the second pin gets only 2 of its 6.
    prompts = [f.new_prompt(f.first, 6) for _ in range(2)]
    pinned, warned = [], []
    for prompt in prompts:
        body = {"instance_id": "inst0", "location": CPU, "tokens": list(range(*prompt))}
        _, response = f.controller.endpoint.request("POST", "/pin", body)
        pinned.append(response["num_tokens"] // CHUNK)
        warned.append("half" in str(response.get("warnings")))
    stored = f.refill(f.first)
    released = [f.command("/unpin", f.first, prompt) for prompt in prompts]
    return f.with_room(pinned=pinned, warned=warned, stored=stored, released=released)


@step("pin-disk", "pin a prompt on disk and unpin it; pin it again and move it",
      whole_caches(pinned=[[True, True], [False, False]], left=[], released=0))
def _(f: PluginFixture) -> Any:
    prompt = f.new_prompt(f.second, 2)
    pinned = []  # whether each file is pinned, after the pin and after the unpin
    for path in "/pin", "/unpin":
        f.command(path, f.second, prompt, DISK)
        pinned.append([file["pinned"] for file in f.second.files(prompt)])

    # The move takes the pin away with the files, so an unpin finds nothing to release.
    f.command("/pin", f.second, prompt, DISK, ttl_seconds=3600)
    f.send(f.second, f.first, prompt, location=DISK)
    left = f.second.files(prompt)
    released = f.command("/unpin", f.second, prompt, DISK)
    return f.with_room(pinned=pinned, left=left, released=released)


@step("pin-shared", "pin a system prompt and two chats that begin with it; move one chat and compress the other",
      whole_caches(moved=[3, 1, True], compressed=[2, True], kept=1, pins=["system"], loaded=exact(3)))
def _(f: PluginFixture) -> Any:
    start, end = f.new_prompt(f.first, 3)
    system = start, start + CHUNK
    f.command("/pin", f.first, system, event_id="system")

    def run_on_pinned_chat(path: str, **body: Any) -> Any:
        """The chat ends with a partial chunk, which the second message of a move omits."""
        f.command("/pin", f.first, (start, end + 1))
        return f.controller.endpoint.request("POST", path, {"tokens": list(range(start, end + 1)), **body}, 60)[1]

    moved = run_on_pinned_chat("/move", old_position=[f.first.instance, CPU], new_position=[f.second.instance, CPU])
    loaded = f.second.request((start, end))
    f.first.store(start, end)
    wait_until("the chat is indexed again", lambda: f.lookup(start, end).get(f.first.instance) == [CPU, end - start])
    compressed = run_on_pinned_chat("/compress", instance_id=f.first.instance, location=CPU, method="cachegen")
    f.command("/decompress", f.first, (start, end))
    kept = f.survivors(f.first, system)
    pins = [pin["event_id"] for pin in f.pins(f.first)]
    f.command("/unpin", f.first, system)
    return f.with_room(
        moved=[moved["num_tokens"] // CHUNK, moved["remaining_chunks"], "has ended" in str(moved["warnings"])],
        compressed=[compressed["num_tokens"] // CHUNK, "has ended" in str(compressed["warnings"])],
        kept=kept, pins=pins, loaded=loaded)


@step("pin-lost", "list the pins that have used up the limit, and release them without their tokens",
      whole_caches(listed=[["lost-on-disk", DISK, 2, 1], ["lost", CPU, CACHE_CHUNKS // 2, None]], blocked=True,
                   released=CACHE_CHUNKS // 2 + 2, left=[], files=[False, False], kept=0, unmodified=409))
def _(f: PluginFixture) -> Any:
    on_disk = f.new_prompt(f.second, 2)
    f.command("/pin", f.second, on_disk, DISK, ttl_seconds=3600, event_id="lost-on-disk")
    lost = f.new_prompt(f.second, CACHE_CHUNKS // 2)
    f.command("/pin", f.second, lost, event_id="lost")
    beyond_limit = f.new_prompt(f.second, 1)
    blocked = fails_with("at most half", f.command("/pin", f.second, beyond_limit))

    listed = []
    for pin in f.pins(f.second):
        seconds = pin["expires_in_seconds"]  # None for a pin without a TTL
        hours = round(seconds / 3600) if seconds else seconds
        listed.append([pin["event_id"], pin["location"], pin["num_tokens"] // CHUNK, hours])

    _, response = f.controller.endpoint.request("POST", "/unpin", {"instance_id": f.second.instance, "all": True})
    return f.with_room(
        listed=listed,
        blocked=blocked,
        released=response["num_tokens"] // CHUNK,
        left=f.pins(f.second),
        files=[file["pinned"] for file in f.second.files(on_disk)],
        kept=f.survivors(f.second, lost),
        unmodified=f.pins(f.unmodified),
    )


@step("pin-ttl", "pin a prompt for an hour and for two seconds, then only for two seconds, and stop the controller",
      whole_caches(kept=[4, 0], longer=[True, 1], unmodified=409))
def _(f: PluginFixture) -> Any:
    unmodified = f.command("/pin", f.unmodified, f.new_prompt(f.unmodified, 1), ttl_seconds=2)
    prompt = f.new_prompt(f.first, 4)
    f.command("/pin", f.first, prompt, ttl_seconds=3600)
    request = {"instance_id": f.first.instance, "location": CPU, "tokens": list(range(*prompt)), "ttl_seconds": 2}
    _, shorter = f.controller.endpoint.request("POST", "/pin", request, 60)
    longer = ["a longer pin" in str(shorter["warnings"]), *(round(pin["expires_in_seconds"] / 3600) for pin in f.pins(f.first))]
    kept = [f.survivors(f.first, prompt)]
    f.command("/unpin", f.first, prompt)
    f.command("/pin", f.first, prompt, ttl_seconds=2)
    f.controller.kill()
    wait_until("the pin expires", lambda: f.first.room() == CACHE_CHUNKS)
    kept.append(f.survivors(f.first, prompt))
    f.controller.start()
    f.wait_settled()
    return f.with_room(kept=kept, longer=longer, unmodified=unmodified["status"])


@step("slow-exchange", "both engines copy a prompt to each other, and need 8 s for it",
      whole_caches(chunks=[4, 4, 4], arrived=[exact(4), exact(4)]))
def _(f: PluginFixture) -> Any:
    there = f.new_prompt(f.first, 4)
    back = f.new_prompt(f.second, 4)
    chunks = f.exchange(there, back)
    return f.with_room(chunks=chunks, arrived=[f.second.request(there), f.first.request(back)])


@step("late", "the destination reads after the move has timed out and the source has stored other prompts",
      whole_caches(failed=True, arrived=exact(4)))
def _(f: PluginFixture) -> Any:
    prompt = f.new_prompt(f.first, 4)
    with f.second.pausing(lambda: f.send(f.first, f.second, prompt)) as move:
        f.refill(f.first)
        response = move.result()
        f.refill(f.first)
    wait_until("the chunks arrive", lambda: set(f.second.hashes(*prompt)) <= set(f.second.keys()))
    return f.with_room(failed=fails_with("did not finish", response), arrived=f.second.request(prompt))


@step("killed", "the destination is killed during a transfer, and the move is repeated after its restart",
      {"failed": True, "stored": CACHE_CHUNKS - 4, "kept": exact(4), "moved": 4, "arrived": exact(4),
       "room": [CACHE_CHUNKS - 4, CACHE_CHUNKS]})
def _(f: PluginFixture) -> Any:
    prompt = f.new_prompt(f.first, 4)
    # The source cannot know that the transfer has ended, so it does not reuse the prompt's 4 pages.
    with f.second.pausing(lambda: f.send(f.first, f.second, prompt)) as move:
        f.second.kill()
    f.second.start(same_ports=True)
    f.second.wait_settled()
    failed = fails_with("did not finish", move.result())
    stored = f.refill(f.first)
    kept = f.first.request(prompt)
    moved = f.send(f.first, f.second, prompt)
    arrived = f.second.request(prompt)
    return f.with_room(failed=failed, stored=stored, kept=kept, moved=moved, arrived=arrived)
