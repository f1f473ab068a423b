"""Sends commands that the plugin must reject: those for another engine, and those of a deposed leader."""

import json
import os
import subprocess
import time
from typing import Any

from real_vllm.in_process_fixture import CPU, InProcessFixture
from real_vllm.launcher import Launcher
from real_vllm.model import Model
from real_vllm.outputs import Engine, OutputChecker, eventually, expect

SEND_COMMAND = os.path.join(os.path.dirname(os.path.dirname(os.path.abspath(__file__))), "inside", "send_command.py")
TAKEOVER_SECONDS = 20


class FenceTest:
    def __init__(self, launcher: Launcher, fixture: InProcessFixture, model: Model, seed: int) -> None:
        self._launcher = launcher
        self._fixture = fixture
        self._model = model
        self._outputs = OutputChecker(seed)

    def run(self) -> None:
        for scenario in self.late_pin, self.lower_term, self.other_clusters_engine:
            print(f"  {scenario.__name__}", flush=True)
            scenario()
        print(f"  {self._outputs.summary()}", flush=True)

    def late_pin(self) -> None:
        """A dead leader's pin arrives after its successor's unpin."""
        fixture, engine = self._fixture, self._fixture.b
        prompt = fixture.cache(self._outputs, engine, self._outputs.store(engine, "unpinned"))
        old_term = self._term()
        fixture.command(prompt, "pin", engine.name)
        fixture.fail_over()
        fixture.command(prompt, "unpin", engine.name)
        response = self._send(engine, old_term, type="PinWorkerMsg", location=CPU, tokens=prompt.tokens)
        expect(f"whether {response} is a rejection", "fenced off" in response.get("error", ""), True)
        expect("pins", fixture.cluster.endpoint.request("GET", f"/pins?instance_id={engine.name}")[1]["pins"], [])
        self._outputs.check(engine, prompt)

    def lower_term(self) -> None:
        """The engine has just obeyed a higher term than the cluster's, as it has if the cluster is new or restored."""
        fixture, engine = self._fixture, self._fixture.b
        prompt = fixture.cache(self._outputs, engine, self._outputs.store(engine, "cleared"))
        self._send(engine, self._term() + 100, type="HealthWorkerMsg")
        began = time.monotonic()
        expect("response to the first clear", self._clear(fixture, engine), (409, "fenced"))
        self._outputs.check(engine, prompt)
        eventually("response to a clear", lambda: self._clear(fixture, engine), (200, None), began + TAKEOVER_SECONDS - time.monotonic())
        self._outputs.check(engine, prompt, cached=0)

    def other_clusters_engine(self) -> None:
        """An engine crashes, and one that belongs to another cluster gets its addresses."""
        ours, outputs = self._fixture, self._outputs
        addresses = "".join(f"{name}: [{ours.ports.take()}]\n" for name in ("lmcache_worker_ports", "p2p_init_ports", "p2p_lookup_ports"))
        crashed = ours.add_engine("vllm-crashed", yaml=addresses)
        ours.cache(outputs, crashed, outputs.store(crashed, "lost"))
        theirs = InProcessFixture(self._launcher, self._model, has_engines=False, cluster_dir="other-cluster")
        ours.kill_engine(crashed)
        stranger = theirs.add_engine("vllm-stranger", yaml=addresses)
        kept = theirs.cache(outputs, stranger, outputs.store(stranger, "kept"))

        expect("response to the clear of the crashed engine", self._clear(ours, crashed), (409, "fenced"))
        moved = ours.cache(outputs, ours.b, outputs.store(ours.b, "moved"))
        ours.check_refused_move(moved, ours.b, crashed, "has taken the address")
        outputs.check(stranger, kept)
        outputs.check(stranger, moved, cached=0)
        expect("response to a clear from its own cluster", self._clear(theirs, stranger), (200, None))
        outputs.check(stranger, kept, cached=0)

    def _term(self) -> int:
        return int(self._fixture.cluster.leader().endpoint.request("GET", "/admin/status")[1]["term"])

    @staticmethod
    def _clear(fixture: InProcessFixture, engine: Engine) -> tuple[int, str | None]:
        status, response = fixture.cluster.endpoint.request("POST", "/clear", {"instance_id": engine.name, "location": CPU})
        return status, response.get("code")

    def _send(self, engine: Engine, term: int, **fields: object) -> Any:
        """Sends a command to an engine's worker, as the leader of a term would."""
        _, listing = self._fixture.cluster.endpoint.request("GET", f"/controller/workers?instance_id={engine.name}")
        (worker,) = listing["workers"]
        command = {"worker_event_id": "test", "kvctrl_instance": engine.name, "kvctrl_term": term, **fields}
        python = os.path.join(self._launcher.installation.bin_dir, "python3")
        return json.loads(subprocess.run([python, SEND_COMMAND, f"{worker['ip']}:{worker['port']}"], input=json.dumps(command),
                                         stdout=subprocess.PIPE, text=True, check=True, timeout=60).stdout)
