"""Runs the five operations on in-process engines, each after the leader was killed, and checks the model's outputs."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

from real_vllm.in_process_fixture import CPU, DISK, SLOW, InProcessFixture
from real_vllm.in_process_recipe import CPU_CACHE_CHUNKS
from real_vllm.outputs import LOSSY_TOLERANCE, Engine, OutputChecker, Prompt, expect, must_fail

SERVING_SECONDS = 15  # An engine counts as serving 10 s after its first store.


class InProcessTest:
    """Each scenario returns its prompt, whose output must then survive a turnover of both caches."""

    def __init__(self, fixture: InProcessFixture, seed: int) -> None:
        self._fixture = fixture
        self._outputs = OutputChecker(seed)
        self._a, self._b = fixture.a, fixture.b

    def run(self) -> None:
        self._outputs.check_sensitivity(self._a)
        for scenario in self.lookup, self.move, self.copy, self.move_from_disk, self.pin, self.clear, self.compress:
            print(f"  {scenario.__name__}", flush=True)
            prompt = scenario()
            for engine in self._a, self._b:
                self._check_still_caches(engine, prompt)
            self._fixture.check_logs("degraded mode")
            if scenario != self.compress:  # LMCache gives decompressed chunks a negative reference count.
                self._fixture.check_logs("Double free")
        self._fixture.check_cluster()
        print(f"  {self._outputs.summary()}", flush=True)
        if not self._fixture.has_plugin:
            self.commands_while_serving()
            must_fail(self.hit_without_any_repair, "because of LMCache issue 4463", "wrong output")

    def commands_while_serving(self) -> None:
        """An unmodified engine that keeps storing gets no clear, no compression and no delete."""
        print("  commands_while_serving", flush=True)
        a, b = self._a, self._b
        prompt = self._store(b, "in use")
        self._fixture.command(prompt, "pin", b.name)  # Otherwise, the traffic would evict it.
        done = threading.Event()

        def serve() -> None:
            while not done.is_set():
                self._outputs.store(b, "traffic", chunks=1)

        def post(path: str, **body: object) -> str:
            return str(self._fixture.cluster.endpoint.request("POST", path, body))

        with ThreadPoolExecutor(1) as pool:
            traffic = pool.submit(serve)
            try:
                time.sleep(SERVING_SECONDS)
                refusals = [post("/clear", instance_id=b.name, location=CPU),
                            post("/compress", instance_id=b.name, location=CPU, method="cachegen", tokens=prompt.tokens)]
                moved = post("/move", old_position=[b.name, CPU], new_position=[a.name, CPU], tokens=prompt.tokens)
            finally:
                done.set()
            traffic.result()
        expect(f"refusals in {refusals}", ["engine_serving" in response for response in refusals], [True, True])
        expect(f"whether {moved} says that it is a copy", "is serving" in moved, True)
        for engine in a, b:
            self._outputs.check(engine, prompt)

    def hit_without_any_repair(self) -> None:
        engine = self._fixture.add_engine("vllm-unrepaired", without="transfer")
        prompt = self._store(engine, "corrupt")
        self._outputs.overwrite_blocks(engine)
        self._outputs.check(engine, prompt)

    def lookup(self) -> Prompt:
        prompt = self._store(self._b, "looked-up")
        self._fixture.fail_over()
        self._fixture.wait_lookup(prompt, {self._b: CPU})
        self._outputs.check(self._b, prompt)
        return prompt

    def move(self) -> Prompt:
        prompt = self._store(self._b, "moved")
        self._fixture.fail_over()
        self._fixture.command(prompt, "move", self._b.name, self._a.name)
        self._fixture.wait_lookup(prompt, {self._a: CPU})
        self._outputs.check(self._a, prompt)
        self._outputs.check(self._b, prompt, cached=0)
        return prompt

    def copy(self) -> Prompt:
        prompt = self._store(self._a, "copied")
        self._fixture.fail_over()
        self._fixture.command(prompt, "move", self._a.name, self._b.name, "--copy")
        self._fixture.wait_lookup(prompt, {self._a: CPU, self._b: CPU})
        for engine in self._a, self._b:
            self._outputs.check(engine, prompt)
        return prompt

    def move_from_disk(self) -> Prompt:
        moved = self._store(self._a, "moved")
        loaded = self._store(self._a, "loaded")
        self._turn_over(self._a)
        for prompt in moved, loaded:
            self._fixture.wait_lookup(prompt, {self._a: DISK})
        self._fixture.fail_over()
        self._fixture.command(moved, "move", f"{self._a.name}/{DISK}", self._b.name)
        self._outputs.check(self._b, moved)
        self._outputs.check(self._a, loaded)
        return moved

    def pin(self) -> Prompt:
        pinned = self._store(self._b, "pinned")
        unpinned = self._store(self._b, "unpinned")
        self._fixture.fail_over()
        self._fixture.command(pinned, "pin", self._b.name)
        self._turn_over(self._b)
        self._fixture.wait_lookup(unpinned, {})
        self._outputs.check(self._b, unpinned, cached=0)
        self._outputs.check(self._b, pinned)
        return pinned

    def clear(self) -> Prompt:
        on_disk = self._store(self._a, "disk")
        cleared = self._store(self._b, "cleared")
        self._fixture.fail_over()
        for engine in self._a, self._b:
            self._fixture.kvctrld("clear", engine.name)
        self._fixture.wait_lookup(on_disk, {self._a: DISK})
        self._fixture.wait_lookup(cleared, {})
        self._outputs.check(self._a, on_disk)
        self._outputs.check(self._b, cleared, cached=0)
        return cleared

    def compress(self) -> Prompt:
        prompt = self._store(self._b, "compressed")
        other = self._store(self._b, "uncompressed")
        prompt.tolerance = LOSSY_TOLERANCE
        response = self._fixture.command(prompt, "compress", self._b.name, *SLOW)
        self._fixture.fail_over()

        # LMCache would send another prompt's KV cache, so the new leader must refuse.
        status, refusal = self._fixture.cluster.endpoint.request("POST", "/move", {
            "old_position": [self._b.name, CPU], "new_position": [self._a.name, CPU], "tokens": prompt.tokens})
        self._outputs.check(self._a, prompt, cached=0)
        expect("response to a move of compressed chunks", (status, refusal.get("code")), (409, "compressed"))
        expect(f"whether {response} has a warning", bool(response.get("warnings")), True)

        self._fixture.command(other, "move", self._b.name, self._a.name)
        self._outputs.check(self._a, other)
        self._fixture.command(prompt, "decompress", self._b.name, *SLOW)
        self._outputs.check(self._b, prompt)
        return prompt

    def _store(self, engine: Engine, name: str) -> Prompt:
        prompt = self._outputs.store(engine, name)
        self._fixture.wait_lookup(prompt, {engine: CPU})
        return prompt

    def _turn_over(self, engine: Engine, *watched: Prompt) -> list[Prompt]:
        newest = self._outputs.turn_over(engine, CPU_CACHE_CHUNKS, watched)
        for prompt in newest:
            self._fixture.wait_lookup(prompt, {engine: CPU})
        return newest

    def _check_still_caches(self, engine: Engine, watched: Prompt) -> None:
        self._outputs.check(engine, watched, *self._turn_over(engine, watched))
        self._fixture.check_health(engine)
