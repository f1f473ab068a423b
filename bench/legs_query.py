"""The benchmark of POST /query: its throughput beside NVIDIA Dynamo's indexer (R1), and its latency while events arrive (R2)."""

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
JSON, MSGPACK = "query", "msgpack"  # the flags of kvctrld bench mp-lookup that send POST /query in each encoding


class Indexer(Controller):
    """Dynamo's indexer, which reads the events of one engine."""

    name = "dynamo_indexer"

    def __init__(self, python, endpoint, run_dir):
        super().__init__(endpoint, run_dir)
        self._python = python
        self.events = f"tcp://{endpoint.address('pull')}"

    def command(self):
        return [self._python, "-m", "dynamo.indexer", "--port", str(self.endpoint.rest), "--block-size", str(BLOCK),
                "--model-name", MODEL, "--workers", f"1={self.events}"]

    def env(self):
        return None

    def ready(self):
        return self.endpoint.status_of("/health") == 200


@contextlib.contextmanager
def private_network():
    """Moves this thread, and the processes that it starts, into a network namespace that has only a loopback interface.

    Dynamo's indexer needs this because it listens on all interfaces.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    original = os.open("/proc/self/ns/net", os.O_RDONLY)
    try:
        if libc.unshare(CLONE_NEWNET):
            raise GaveUp(f"no network namespace: {os.strerror(ctypes.get_errno())}")
        loopback_up()
        yield
    finally:
        libc.setns(original, CLONE_NEWNET)
        os.close(original)


def query(leg):
    """Measures the throughput of one replica and of the indexer in alternating runs, and then the replica's latency."""
    flags = {"tokens": 8192, "duration": f"{leg.part_of(4)}s"}
    coordinators = Coordinators(leg.systems)
    python = None  # the interpreter that has Dynamo
    try:
        python = prepare(os.environ.get("KVCTRL_ROUTERS_VENV") or os.path.join(ROOT, ".interop", "routers"))
    except CannotHave as why:
        leg.notes.append(f"Nothing to compare with: {why}.")

    with private_network():
        rates = {"dynamo": [], JSON: [], MSGPACK: []}
        with coordinators.replicas(1) as ours, contextlib.ExitStack() as stack:
            theirs = None
            if python:
                indexer = Indexer(python, Endpoint.take(leg.systems.ports), leg.systems.home())
                theirs = stack.enter_context(CoordinatorSystem("Dynamo's indexer", leg.systems.binary, [indexer]))
            for _ in range(3):
                if theirs:
                    rates["dynamo"].append(send_queries(theirs, publish=indexer.events, **flags)["per_second"])
                for encoding in (JSON, MSGPACK):
                    rates[encoding].append(send_queries(ours, ranks=1, **flags, **{encoding: True})["per_second"])
        with coordinators.replicas(1) as busy:
            p99_ms = {encoding: latency_during_events(leg, busy, encoding) for encoding in (JSON, MSGPACK)}

    commands = [command for system in (theirs, ours, busy) if system for command in system.commands]
    leg.commands += dict.fromkeys(commands)  # without duplicates
    medians = {name: statistics.median(runs) if runs else None for name, runs in rates.items()}
    leg.notes.append("The column LMCache has Dynamo's indexer (ai-dynamo-runtime), which is asked in JSON. "
                     "Rates are the medians of three runs in turns.")
    return [Row.times("R1", "POST /query, 8192 tokens in JSON", "/s", medians[JSON], medians["dynamo"], factor=2),
            Row.times("R1", "the same in msgpack", "/s", medians[MSGPACK], medians["dynamo"], factor=2),
            Row.most("R2", "500/s of them beside 100 000 events/s, in JSON: p99", "ms", p99_ms[JSON], limit=5),
            Row.most("R2", "the same in msgpack: p99", "ms", p99_ms[MSGPACK], limit=5)]


def send_queries(system, **flags):
    """Runs the load tool with one prompt length, and returns its figures."""
    return system.load("mp-lookup", **flags)[0]


def latency_during_events(leg, system, encoding):
    """Returns the p99 latency in milliseconds of 500 queries per second, while 100,000 events per second arrive."""
    events = system.start_load("mp-events", servers=1, entries=10_000, ranks=1, rate=10, duration=f"{leg.part_of(12)}s")
    queries = send_queries(system, ranks=1, rate=500, tokens=8192, duration=f"{leg.part_of(8)}s", **{encoding: True})
    events.figures()  # Wait for the load to end.
    return queries["p99_ms"]


LEGS = {"query": query}
