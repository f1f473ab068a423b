"""The measurement of what routers ask, R1 and R2, beside NVIDIA Dynamo's indexer."""

import contextlib
import ctypes
import os
import statistics

from controllers import Controller, Endpoint
from coordinators import Coordinators, CoordinatorSystem
from legs import ROOT, Row
from namespace import loopback_up
from processes import CannotHave, GaveUp
from routing.routers import BLOCK, prepare

MODEL = "meta-llama/Llama-3.1-8B-Instruct"  # that of the load tool
CLONE_NEWNET = 0x40000000


class Indexer(Controller):
    """Dynamo's indexer, which reads the events of one engine."""

    name = "dynamo_indexer"

    def __init__(self, python, endpoint, run_dir):
        super().__init__(endpoint, run_dir)
        self._python, self.events = python, f"tcp://{endpoint.address('pull')}"

    def command(self):
        return [self._python, "-m", "dynamo.indexer", "--port", str(self.endpoint.rest), "--block-size", str(BLOCK),
                "--model-name", MODEL, "--workers", f"1={self.events}"]

    def env(self):
        return None

    def ready(self):
        return self.endpoint.status_of("/health") == 200


@contextlib.contextmanager
def apart():
    """Has whatever is started meanwhile in a network namespace of its own, with nothing but loopback: the indexer listens on
    all interfaces.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    home = os.open("/proc/self/ns/net", os.O_RDONLY)
    try:
        if libc.unshare(CLONE_NEWNET):
            raise GaveUp(f"no network namespace: {os.strerror(ctypes.get_errno())}")
        loopback_up()
        yield
    finally:
        libc.setns(home, CLONE_NEWNET)
        os.close(home)


def query(leg):
    """R1: the rate of both, in turns on the same machine. R2: the latency beside events."""
    flags = {"tokens": 8192, "duration": f"{leg.part_of(4)}s"}
    new, python = Coordinators(leg.systems), None
    try:
        python = prepare(os.environ.get("KVCTRL_ROUTERS_VENV") or os.path.join(ROOT, ".interop", "routers"))
    except CannotHave as why:
        leg.notes.append(f"Nothing to compare with: {why}.")
    with apart():
        rates = {"dynamo": [], "query": [], "msgpack": []}
        with new.replicas(1) as ours, contextlib.ExitStack() as stack:
            theirs = None
            if python:
                indexer = Indexer(python, Endpoint.take(leg.systems.ports), leg.systems.home())
                theirs = stack.enter_context(CoordinatorSystem("Dynamo's indexer", leg.systems.binary, [indexer]))
            for _ in range(3):
                if theirs:
                    rates["dynamo"].append(theirs.load("mp-lookup", publish=indexer.events, **flags)[0]["per_second"])
                for how in ("query", "msgpack"):
                    rates[how].append(ours.load("mp-lookup", ranks=1, **flags, **{how: True})[0]["per_second"])
        beside = {}
        with new.replicas(1) as busy:
            for how in ("query", "msgpack"):
                events = busy.start_load("mp-events", servers=1, entries=10_000, ranks=1, rate=10, duration=f"{leg.part_of(12)}s")
                beside[how] = busy.load("mp-lookup", ranks=1, rate=500, tokens=8192, duration=f"{leg.part_of(8)}s", **{how: True})[0]["p99_ms"]
                events.figures()
    leg.commands += dict.fromkeys(command for system in (theirs, ours, busy) if system for command in system.commands)
    middle = {how: statistics.median(all_) if all_ else None for how, all_ in rates.items()}
    leg.notes.append("The column LMCache has Dynamo's indexer (ai-dynamo-runtime), which is asked in JSON. "
                     "Rates are the medians of three runs in turns.")
    return [Row.times("R1", "POST /query, 8192 tokens in JSON", "/s", middle["query"], middle["dynamo"], 2),
            Row.times("R1", "the same in msgpack", "/s", middle["msgpack"], middle["dynamo"], 2),
            Row.most("R2", "500/s of them beside 100 000 events/s, in JSON: p99", "ms", beside["query"], 5),
            Row.most("R2", "the same in msgpack: p99", "ms", beside["msgpack"], 5)]


LEGS = {"query": query}
