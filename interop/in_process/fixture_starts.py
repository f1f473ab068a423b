"""Three replicas behind HAProxy, and engines with the plugin that start while the replicas cannot register them."""

import os
import re
import time
from functools import partial
from typing import Any

from cluster import Cluster, Replica
from engine import CHUNK, CHUNK_GB, Engine
from in_process.stand_cluster import PATIENCE, ClusterStand
from processes import START, Ports, wait_until
from release import Release

# A replica without a quorum holds a registration for 20 s. An engine that waits less never gets that response.
SHORT_PATIENCE = 10

Prompt = tuple[int, int]  # the tokens [start, end)


class StartsFixture(ClusterStand):
    """The engines send no heartbeats, so no full sync can make up for lost events."""

    def __init__(self, cluster: Cluster, release: Release, ports: Ports) -> None:
        super().__init__(cluster, release, ports)
        self.early = self._new_engine("early", PATIENCE)
        self.stopped = self._new_engine("stopped", PATIENCE)
        self.stopped.settings["enable_p2p"] = False  # LMCache's P2P backend hangs in NixlChannel.close.
        self.interrupted = self._new_engine("interrupted", SHORT_PATIENCE)
        self.engines: list[Engine] = []  # those that have started
        self.prompts: dict[Engine, list[Prompt]] = {self.early: [], self.interrupted: []}
        self._next_token = 0

    def _new_engine(self, instance: str, patience: int) -> Engine:
        engine = Engine(instance, self.release, self.controller.endpoint, self._ports, self.controller.run_dir, patience)
        engine.script = "plugin_engine.py"
        engine.cpu_gb = 16 * CHUNK_GB
        engine.heartbeats = False
        engine.p2p_seconds = 30
        engine.env["INTEROP_PLUGIN"] = os.environ.get("INTEROP_PLUGIN", "on")
        return engine

    def start_engines(self, *engines: Engine) -> None:
        """Returns when the engines have sent their registrations, and can store prompts."""
        for engine in engines:
            engine.start()
            self.engines.append(engine)
        for engine in engines:
            engine.wait_registering()
            wait_until(f"{engine.instance} serves its API", partial(_serves_api, engine), START, engine.process, 0.25)

    def store_prompt(self, engine: Engine) -> int:
        """Stores a new prompt of two chunks, and returns how many of them the engine holds."""
        prompt = (self._next_token, self._next_token + 2 * CHUNK)
        self._next_token += 2 * CHUNK
        self.prompts[engine].append(prompt)
        engine.store(*prompt)
        return engine.verify(*prompt)

    def let_wait(self, engine: Engine, seconds: float) -> None:
        """Returns when that time has passed since the engine's first registration."""
        first_registration = engine.said("Registering lmcache instance-worker")[0]
        time.sleep(max(first_registration + seconds - time.time(), 0))

    def wait_holding_registration(self, replica: Replica) -> None:
        def pending() -> bool:
            _, metrics = replica.endpoint.request("GET", "/metrics")
            return re.search(r'^kvctrl_ingest_active{socket="reply"} [1-9]', metrics, re.MULTILINE) is not None
        wait_until(f"{replica.name} holds a registration", pending, process=replica.process, interval=0.25)

    def index_of(self, engine: Engine) -> dict[str, Any]:
        """Waits until the replicas have counted an engine's chunks, and returns what they know of it."""
        self.wait_keys(engine.instance, 2 * len(self.prompts[engine]))
        _, worker = self.controller.endpoint.request("GET", f"/controller/workers?instance_id={engine.instance}&worker_id=0")
        return {"lookups": [self.lookup(*prompt) for prompt in self.prompts[engine]], "plugin": worker.get("plugin")}

    def move_first_prompt(self, source: Engine, destination: Engine) -> dict[str, Any]:
        prompt = self.prompts[source][0]
        response = self.move(source.instance, destination.instance, *prompt, copy=False, timeout=120)
        return {"tokens": response, "chunks": [source.verify(*prompt), destination.verify(*prompt)]}


def _serves_api(engine: Engine) -> bool:
    try:
        engine.keys()
    except OSError:
        return False
    return True
