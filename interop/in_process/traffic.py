"""Random stores, clears and moves on two engines, and a watch that checks lookups meanwhile."""

import random
import threading
import time
from collections import Counter
from typing import Any

from engine import CHUNK, Engine
from in_process.stand import CPU
from script import error

PROMPTS, LONGEST = 64, 8  # the longest prompt, in chunks; a shorter one is the beginning of it
FIRST = 1_000_000  # the first token; no step uses prompts there
RATE = 25  # per second, so that two cores have time for the engines as well


class Traffic:
    """Runs one action after the other without waiting for the index, which is compared when everything is quiet."""

    def __init__(self, stand, audit, seed, lossy=None):
        """lossy is an engine whose events are being lost, so that the index may be wrong about it."""
        self._lossy = lossy
        self._stand, self._audit, self._random = stand, audit, random.Random(seed)
        self.done = Counter()
        self.refused = Counter()

    def run(self, seconds):
        end = time.monotonic() + seconds
        due = time.monotonic()
        while time.monotonic() < end:
            self._one()
            due = max(due + 1 / RATE, time.monotonic() - 1)
            time.sleep(max(0, due - time.monotonic()))

    def _one(self):
        engine, other = self._random.sample(self._stand.engines, 2)
        start = FIRST + self._random.randrange(PROMPTS) * LONGEST * CHUNK
        prompt = start, start + self._random.randint(1, LONGEST) * CHUNK
        self._audit.know(*prompt)
        what = self._random.choices(["store", "move", "copy", "clear"], [92, 3, 1, 4])[0]
        if what == "store":
            engine.store(*prompt)
            answer = 0
        elif what == "clear":
            answer = self._stand.post("/clear", instance_id=engine.instance, location=CPU)
        else:
            answer = self._stand.move(engine.instance, other.instance, *prompt, copy=what == "copy")
        self.done[what] += 1
        if isinstance(answer, int) or "remaining_chunks" in answer:
            return
        if self._is_justified(answer, what, engine, other, prompt):
            self.done["justified failures"] += 1
        else:
            self.refused[f"{what}: {answer}"] += 1

    def _is_justified(self, failure: Any, what: str, source: Engine, destination: Engine, prompt: tuple[int, int]) -> bool:
        """Checks a reported failure against what the engines hold."""
        if error(502, "had no effect")(failure):  # LMCache cannot clear chunks that were part of a move.
            return source is self._lossy or what == "clear" and bool(source.keys())
        if error(502, "has not reported the chunks")(failure):
            kept = set(source.hashes(*prompt)) & set(source.keys())
            return bool(kept) and (destination is self._lossy or not kept <= set(destination.keys()))
        return False


class Watch:
    """Looks up a prompt again and again in its own thread, and records every wrong answer."""

    def __init__(self, stand, prompt, right):
        self._stand, self._prompt, self._right = stand, prompt, right
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._ask, name="watch", daemon=True)
        self.asked, self.wrong = 0, Counter()

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._over.set()
        self._thread.join()

    def _ask(self):
        while not self._over.wait(0.02):
            try:
                answer = self._stand.lookup(*self._prompt)
            except Exception as why:  # a missing answer counts as a wrong one
                answer = repr(why)
            self.asked += 1
            if answer != self._right:
                self.wrong[str(answer)] += 1
