"""A test stand with one replica and links that can lose the engines' messages, to check how losses are repaired."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from engine import LMCACHES_SYNC, SHORT_SYNC
from in_process.audit import Audit
from in_process.stand import CPU, Stand
from in_process.traffic import Traffic, Watch
from lossy import LossyLink
from processes import wait_until

NO_SYNCS_AT_FIRST = 11  # seconds in which a new leader asks nobody for a full sync, plus one


class RepairStand(Stand):
    """Each engine pushes its events through a link; registrations, requests and heartbeats bypass it.

    inst0's link loses messages in every step but the last. inst0 starts with LMCache's default settings for a full
    sync; after its restart it has short ones, and batches of four keys. inst1 keeps the defaults.
    """

    def start(self):
        self.controller.start()
        self._started = time.monotonic()
        self.audit = Audit(self)
        self._links = []
        self.lossy, self.other = self.engines
        for engine in self.engines:
            link = LossyLink("127.0.0.1", self._ports.take(), self.controller.endpoint.address("pull"))
            self._links.append(link)
            engine.pull, engine.sync = link.address, LMCACHES_SYNC
            engine.start()
            engine.wait_registered()
        self.link, self.other_link = self._links
        self.wait_settled()
        wait_until("a new leader asks for full syncs",
                   lambda: time.monotonic() > self._started + NO_SYNCS_AT_FIRST, 60, self.controller.process)

    def close(self):
        for link in getattr(self, "_links", []):
            link.close()

    def store_apart(self, *prompts):
        """Stores prompts at inst0, each in its own messages."""
        for prompt in prompts:
            before = self.link.seen()
            self.audit.know(*prompt)
            self.lossy.store(*prompt)
            self.link.wait_seen(before + 1)

    def keep(self, *prompt):
        """Stores a prompt at inst0 that no clear removes."""
        self.audit.know(*prompt)
        self.store(self.lossy, *prompt)
        return self.on_tokens("/pin", prompt)

    def restart(self):
        """Kills inst0 with kill -9, and starts the same instance again with an empty cache."""
        self.lossy.kill()
        self.lossy.sync = {**SHORT_SYNC, "full_sync_batch_size": 4}
        self.lossy.start()

    def wait_forgotten(self, *prompt):
        """Looks up an old process's prompt until nobody has it, then waits until the new process has registered.

        Returns how many lookups still found it. A remark says how much later than the registration the last of them
        was.
        """
        kept = 0

        def forgotten():
            nonlocal kept
            if self.lookup(*prompt) == {}:
                return True
            kept += 1
            self._last_kept = time.time()
        wait_until("the old keys are gone", forgotten, 120, self.lossy.process)
        self.lossy.wait_registered()
        registered = self.lossy.said("Received heartbeat_url from controller")[0]
        self.remarks.append(f"last seen {(registered - self._last_kept) * 1000:.0f} ms before the engine had its answer")
        return kept

    def stream(self, instance="inst0"):
        """Returns the state of an engine's event stream as the controller sees it."""
        _, answer = self.controller.endpoint.request("GET", "/instances")
        (worker,) = next(row for row in answer["instances"] if row["instance_id"] == instance)["workers"]
        return next(row for row in worker["locations"] if row["location"] == CPU)

    def traffic(self, seed):
        return Traffic(self, self.audit, seed, lossy=self.other)

    def wait_sound(self, engine, seconds=120):
        """Waits until an engine's events are complete, as far as the controller can tell, and it is not in a full sync.
        """
        def sound():
            starts, ends = (len(engine.said(text)) for text in ("Starting full sync", "Exiting freeze mode"))
            return starts == ends and not self.stream(engine.instance)["lossy"]
        wait_until(f"{engine.instance}'s stream is sound", sound, seconds, engine.process)

    def differences(self, seconds=30):
        """Returns the differences between the index and the engines' own lists; {} if there are none."""
        return self.audit.settle([self.controller.endpoint], seconds)[0]

    @contextmanager
    def repair(self, kept, seconds=60):
        """Wraps the action that makes a loss visible, and waits until the loss is repaired. Fills the yielded
        dictionary with what was observed.

        kept is a prompt of inst0 that was known before and must stay known.
        """
        seen = {}
        begun, gaps = time.time(), self.stream()["gaps"]

        def await_gap() -> float:
            wait_until("the loss is noticed", lambda: self.stream()["gaps"] > gaps, 60, self.controller.process)
            return time.time()

        with Watch(self, kept, {"inst0": [CPU, kept[1] - kept[0]]}) as watch, ThreadPoolExecutor(1) as poller:
            gap = poller.submit(await_gap)
            yield seen
            noticed = gap.result()
            wait_until("the stream is sound", lambda: not self.stream()["lossy"], seconds, self.controller.process)
            repaired = time.time()
            wait_until("inst0 is released", lambda: self._after(begun, "Exiting freeze mode"), 60, self.lossy.process)
        asked = self._after(begun, "Received full sync command")[0]
        frozen, released = (self._after(asked, text)[0] for text in ("Entering freeze mode", "Exiting freeze mode"))
        # The count starts once the gap is committed, which takes seconds on a busy disk.
        heartbeats = len([t for t in self._after(noticed, "Received heartbeat response with") if t <= asked])
        questions = len([t for t in self._after(frozen, "Sync status:") if t <= released])
        seen.update({
            "asked within two heartbeats": heartbeats <= 2, "questions until released": questions,
            "old keys missing": dict(watch.wrong), "differences": self.differences()})
        self.remarks.append(
            f"noticed after {noticed - begun:.2f} s, asked after {asked - begun:.2f} s at heartbeat {heartbeats}, "
            f"frozen after {frozen - begun:.2f} s, repaired {repaired - frozen:.2f} s later, "
            f"released {released - frozen:.2f} s after it froze; {watch.asked} lookups of old keys meanwhile")

    def _after(self, when, text):
        return [t for t in self.lossy.said(text) if t >= when - 0.001]
