"""Two engines with the engine plugin, of which the second has a disk, and an unmodified one."""

import os
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from engine import CHUNK, CHUNK_GB, Engine
from in_process.stand import CPU, Stand
from in_process.steps import DISK
from processes import wait_until

PLUGIN_RELEASES = ("0.5.6", "0.5.7.post1", "0.6.0")
CACHE_CHUNKS = 16

Prompt = tuple[int, int]  # the tokens [start, end)


class PluginEngine(Engine):
    """An engine with the routes of inside/plugin_engine.py."""

    def admit(self, prompt: Prompt, during_clear: bool = False) -> Callable[[], dict[str, int]]:
        """Looks a prompt up, and leaves the request waiting.

        Returns the function that loads the hit and counts its exact, lossy and wrong chunks.
        """
        start, end = prompt
        query = f"id={uuid.uuid4()}&start={start}"
        route = "admit_during_clear" if during_clear else "admit"
        hit_tokens = self._post(f"/interop/{route}?{query}&end={end}")

        def finish() -> dict[str, int]:
            verdicts = self._post(f"/interop/load?{query}&end={start + hit_tokens}")
            return dict(Counter(verdicts))

        return finish

    def request(self, prompt: Prompt) -> dict[str, int]:
        return self.admit(prompt)()

    def read_from(self, peer: Engine, prompt: Prompt) -> Any:
        return self._post(f"/interop/read_from?start={prompt[0]}&end={prompt[1]}&peer=127.0.0.1:{peer.p2p_port}")

    def files(self, prompt: Prompt) -> Any:
        """Returns the path of each of a prompt's chunks on disk, and whether it is pinned."""
        return self._post(f"/interop/files?start={prompt[0]}&end={prompt[1]}")

    def fill_disk(self, chunks: int) -> None:
        self._post(f"/interop/fill_disk?chunks={chunks}", 300)

    def heartbeats_answered(self) -> int:
        return int(self._count("Received heartbeat response with"))

    @contextmanager
    def state(self, name: str) -> Iterator[None]:
        """Turns on "freeze", "fp8", "slow_disk" or "slow_moves"."""
        self._post(f"/interop/{name}?on=true")
        yield
        self._post(f"/interop/{name}?on=false")

    @contextmanager
    def without(self, repair: str) -> Iterator[None]:
        """Turns one of the plugin's repairs off. inside/vllm_plugins/plugin_switches.py watches for the file."""
        switch = Path(self.home, f"without-{repair}")
        switch.touch()
        yield
        switch.unlink()

    def room(self) -> Any:
        """Returns the number of usable pages, or the details if the disk has lost space."""
        room = self._post("/interop/room")
        return room if room["lost disk bytes"] else room["pages"]

    @contextmanager
    def pausing(self, action: Callable[[], Any]) -> Iterator[Future[Any]]:
        """Starts an action, and pauses the transfer that it causes in this engine until the block ends."""
        before = self._count("A transfer is paused")
        self._post("/interop/pause?on=true")
        with ThreadPoolExecutor() as pool:
            result = pool.submit(action)
            try:
                wait_until(f"{self.instance} begins a transfer", lambda: self._count("A transfer is paused") > before or result.done())
                if result.done():
                    raise RuntimeError(f"{self.instance} began no transfer: {result.result()}")
                yield result
            finally:
                if self.process.running():
                    self._post("/interop/pause?on=false")


class PluginFixture(Stand):
    def __init__(self, controller: Any, release: Any, ports: Any) -> None:
        super().__init__(controller, release, ports, engines=3)
        self.first, self.second, self.unmodified = self.engines
        self.first.p2p_seconds = 6  # Two steps wait for this timeout.
        self.second.disk_gb = 0.1
        self.unmodified.cpu_gb *= 4
        self.unmodified.env["INTEROP_PLUGIN"] = "off"
        self._next_token = 0

    def make_engine(self, instance: str) -> PluginEngine:
        engine = PluginEngine(instance, self.release, self.controller.endpoint, self._ports, self.controller.run_dir)
        engine.script = "plugin_engine.py"
        engine.cpu_gb = CACHE_CHUNKS * CHUNK_GB
        engine.p2p_seconds = 30
        engine.env["INTEROP_PLUGIN"] = os.environ.get("INTEROP_PLUGIN", "on")
        return engine

    def start(self) -> None:
        self.controller.start()
        for engine in self.engines:
            engine.start()
        self.wait_settled()

    def new_prompt(self, engine: PluginEngine, chunks: int, on_disk: bool = True) -> Prompt:
        """Stores a new prompt, and waits until the index lists it in memory, and on disk if the engine has one."""
        prompt = self._take_tokens(chunks)
        engine.store(*prompt)
        wait_until("the prompt is indexed", lambda: self.lookup(*prompt).get(engine.instance) == [CPU, chunks * CHUNK], 30)
        wait_until("the disk has no writes in progress", lambda: isinstance(engine.room(), int), 30)
        if engine.disk_gb and on_disk:  # Each location sends its own events.
            wait_until("the disk is indexed", lambda: self.indexed_on_disk(engine) == engine.count_files(), 30)
        return prompt

    def refill(self, engine: PluginEngine) -> int:
        """Overwrites every page that the engine can reuse, and returns their number."""
        prompt = self._take_tokens(CACHE_CHUNKS + 1)
        engine.store(*prompt)
        return engine.verify(*prompt)

    def send(self, source: PluginEngine, destination: PluginEngine, prompt: Prompt, copy: bool = False, location: str = CPU) -> Any:
        """Moves or copies a prompt, and returns the number of chunks or the error."""
        response = self.post("/move", 60, old_position=[source.instance, location],
                             new_position=[destination.instance, CPU], tokens=list(range(*prompt)), should_copy=copy)
        return _chunks(response)

    def exchange(self, there: Prompt, back: Prompt) -> list[Any]:
        """Copies one prompt from the first engine to the second, and another one back, while transfers are slow.

        The second copy starts during the first, and a pin waits behind the second. Returns the three results.
        """
        with self.first.state("slow_moves"), self.second.state("slow_moves"), ThreadPoolExecutor() as pool:
            before = self.first._count("A slow move begins")
            outward = pool.submit(self.send, self.first, self.second, there, copy=True)
            wait_until("the first copy begins", lambda: self.first._count("A slow move begins") > before or outward.done())
            inward = pool.submit(self.send, self.second, self.first, back, copy=True)
            wait_until("the second copy is accepted", lambda: self._open_operations() == 2 or inward.done())
            behind = self.command("/pin", self.second, back, ttl_seconds=1)
            return [outward.result(), inward.result(), behind]

    def _open_operations(self) -> int:
        events = self.controller.endpoint.request("GET", "/events")[1]["events"]
        return sum(event["status"] in ("pending", "running") for event in events)

    def command(self, path: str, engine: PluginEngine, prompt: Prompt, location: str = CPU, **fields: Any) -> Any:
        """Pins, unpins, clears, compresses or decompresses a prompt, and returns the number of chunks or the error."""
        if path.endswith("compress"):
            fields["method"] = "cachegen"
        return _chunks(self.post(path, 60, instance_id=engine.instance, location=location, tokens=list(range(*prompt)), **fields))

    def pins(self, engine: PluginEngine) -> Any:
        """Returns an engine's pins, or the HTTP status of an error."""
        status, body = self.controller.endpoint.request("GET", f"/pins?instance_id={engine.instance}")
        return body["pins"] if status == 200 else status

    def survivors(self, engine: PluginEngine, prompt: Prompt) -> int:
        """Turns the CPU cache over, and counts the prompt's chunks that are still in it."""
        self.refill(engine)
        return engine.verify(*prompt)

    def clear(self, engine: PluginEngine) -> None:
        self.post("/clear", instance_id=engine.instance, location=CPU)

    def clear_disk(self, engine: PluginEngine, timeout: str = "40s") -> Any:
        return self.controller.endpoint.request("POST", f"/clear?timeout={timeout}", {"instance_id": engine.instance, "location": DISK}, 120)[1]

    def with_room(self, **results: Any) -> Callable[[], dict[str, Any]]:
        """Returns a function that adds the current room of both engines with the plugin to a step's results."""
        return lambda: {**results, "room": [self.first.room(), self.second.room()]}

    def indexed_on_disk(self, engine: PluginEngine) -> int:
        instances = self.controller.endpoint.request("GET", "/instances")[1]["instances"]
        (worker,) = next(i["workers"] for i in instances if i["instance_id"] == engine.instance)
        return sum(row["key_count"] for row in worker["locations"] if row["location"] == DISK)

    def _take_tokens(self, chunks: int) -> Prompt:
        start = self._next_token
        self._next_token += chunks * CHUNK
        return start, self._next_token


def _chunks(response: Any) -> Any:
    """Converts a command's result from tokens to chunks. An error is returned unchanged."""
    tokens = response.get("num_tokens") if isinstance(response, dict) else response
    return response if tokens is None else tokens // CHUNK
