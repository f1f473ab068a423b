"""The benchmark of the controller's commands, P11: their latency beside LMCache's controller and an older release.

The three systems take turns, so that a change in the machine's speed affects them all alike.
"""

import contextlib
import http.client
import json
import os
import random
import statistics
import subprocess
import time
import urllib.request
from collections import defaultdict
from typing import Any

from controllers import Endpoint
from document_commands import COMMANDS, LENGTHS, OLDER, OLDER_COMMIT, RANKS, ROUNDS, older_row_name, row_name
from legs import ROOT, Leg, Row
from processes import GaveUp, Process, wait_until
from systems import System

CPU = "LocalCPUBackend"
FLAGS = ("--raft-multiplier", "5")  # so that a stalled disk causes no election
VOCABULARY = 128_000
WARMUP_ROUNDS = 2
PAUSE_SECONDS = 0.1  # lets a controller process the cache events of one command before the next is timed
# The targets for the longest prompt.
MAX_RATIOS_TO_LMCACHE = {"pin": 0.5, "compress": 0.8, "decompress": 0.8, "move": 0.8, "clear": 0.8}


def body_of(command: str, tokens: list[int]) -> dict[str, Any]:
    on_source = {"instance_id": "source", "location": CPU, "tokens": tokens}
    bodies: dict[str, dict[str, Any]] = {
        "lookup": {"tokens": tokens},
        "pin": on_source,
        "compress": {"method": "cachegen", **on_source},
        "decompress": {"method": "cachegen", **on_source},
        "move": {"old_position": ["source", CPU], "new_position": ["target", CPU], "tokens": tokens, "copy": False},
        "clear": {"instance_id": "target", "location": CPU},
    }
    return bodies[command]


class Fleet:
    """Mock engines that are connected to a running controller, or to a follower of its cluster."""

    def __init__(self, leg: Leg, system: System, instances: list[str], ranks: int) -> None:
        self.name = system.name
        endpoints = [controller.endpoint for controller in system.controllers]
        self.endpoint = endpoints[0] if len(endpoints) == 1 else next(filter(is_follower, endpoints))
        package = leg.systems.package
        home = leg.systems.home()
        command = [package.python, os.path.join(ROOT, "interop", "inside", "instant_engines.py"),
                   self.endpoint.address("pull"), self.endpoint.address("reply"), str(ranks), *instances]
        log = os.path.join(home, "engines.log")
        self.engines = Process("the mock engines", command, log, package.env(), home, answers=True)

    def store(self, instance: str, tokens: list[int]) -> None:
        self.engines.tell(json.dumps([instance, tokens]))
        self.engines.answer(60)
        self.await_holder(instance, tokens)

    def await_holder(self, instance: str, tokens: list[int]) -> None:
        def is_only_holder() -> bool:
            _, response = self.endpoint.request("POST", "/lookup", {"tokens": tokens})
            return bool(response["layout_info"] == {instance: [CPU, len(tokens)]})

        wait_until(f"{self.name} finds the prompt only on {instance}", is_only_holder)


class Subject(Fleet):
    """A system under test, with a source and a target engine, and its latencies by command and prompt length."""

    def __init__(self, leg: Leg, system: System) -> None:
        super().__init__(leg, system, ["source", "target"], RANKS)
        self.milliseconds: dict[tuple[str, int], list[float]] = defaultdict(list)

    def measure(self, command: str, tokens: list[int]) -> None:
        """Times one request, and checks that it has applied to the whole prompt."""
        body = json.dumps(body_of(command, tokens)).encode()
        connection = http.client.HTTPConnection(self.endpoint.host, self.endpoint.rest, timeout=60)
        with contextlib.closing(connection):
            connection.connect()
            time.sleep(PAUSE_SECONDS)
            began = time.perf_counter()
            connection.request("POST", "/" + command, body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            text = response.read().decode()
            self.milliseconds[command, len(tokens)].append(1000 * (time.perf_counter() - began))
        if response.status != 200 or (command != "lookup" and json.loads(text)["num_tokens"] != len(tokens)):
            raise GaveUp(f"{self.name}: {command} of {len(tokens)} tokens returned {response.status} {text}")
        if command == "move":
            self.await_holder("target", tokens)

    def median(self, command: str, length: int) -> float:
        return statistics.median(self.milliseconds[command, length][WARMUP_ROUNDS:])


def is_follower(endpoint: Endpoint) -> bool:
    with urllib.request.urlopen(endpoint.url + "/readyz", timeout=30) as response:
        return bool(response.headers["X-Kvctrl-Role"] == "follower")


def older_binary(directory: str) -> str:
    """Returns the binary of the older release, which is built in directory unless BEFORE names it."""
    if given := os.environ.get("BEFORE"):
        version = subprocess.run([given, "version"], capture_output=True, text=True).stdout
        if OLDER not in version and OLDER_COMMIT not in version:
            raise GaveUp(f"BEFORE is not kvctrld {OLDER}")
        return os.path.abspath(given)
    try:
        archive = subprocess.run(["git", "archive", OLDER_COMMIT], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
        subprocess.run(["tar", "-x"], cwd=directory, input=archive, check=True)
        subprocess.run(["go", "build", "-o", "kvctrld", "./cmd/kvctrld"], cwd=directory, check=True)
    except subprocess.CalledProcessError as error:
        raise GaveUp(f"cannot build kvctrld {OLDER}, so set BEFORE to its binary: {error}") from None
    return os.path.join(directory, "kvctrld")


def require_lmcache(leg: Leg) -> None:
    if not leg.systems.package:
        raise GaveUp("the mock engines need LMCache's environment, which make interop installs")


def commands(leg: Leg) -> list[Row]:
    """Times each command with a new prompt in every round."""
    systems = leg.systems
    require_lmcache(leg)
    rng = random.Random(1)
    with contextlib.ExitStack() as running:
        lmcache = systems.lmcache()
        older = systems.three(*FLAGS, binary=older_binary(systems.home()))
        current = systems.three(*FLAGS, "--unsafe-commands")  # The source stores in every round, and so looks like a serving engine.
        subjects = [Subject(leg, running.enter_context(system)) for system in (lmcache, older, current)]
        for _ in range(WARMUP_ROUNDS + leg.part_of(ROUNDS)):
            for length in LENGTHS:
                measure_round(subjects, length, rng)
    leg.commands.append("make bench LEGS=commands")
    if os.getloadavg()[0] > (os.cpu_count() or 1):
        leg.notes.append("The machine was shared with other work.")

    rows = []
    for length in LENGTHS:
        for command in COMMANDS:
            lmcache_ms, older_ms, current_ms = (subject.median(command, length) for subject in subjects)
            rows += rows_of(command, length, lmcache_ms, older_ms, current_ms)
    return rows


def measure_round(subjects: list[Subject], length: int, rng: random.Random) -> None:
    """Stores a new prompt in every system, and times each command on all systems, in random order."""
    tokens = rng.choices(range(VOCABULARY), k=length)
    for subject in subjects:
        subject.store("source", tokens)
    for command in COMMANDS:
        for subject in rng.sample(subjects, len(subjects)):
            subject.measure(command, tokens)


def rows_of(command: str, length: int, lmcache: float, older: float, current: float) -> list[Row]:
    row = Row("P11", row_name(command, length), "ms", current, lmcache, want=f"at most {OLDER}'s", reached=current <= older)
    if length == LENGTHS[-1] and command in MAX_RATIOS_TO_LMCACHE:
        row.want += f", and {MAX_RATIOS_TO_LMCACHE[command]:g}x LMCache's"
        row.reached = current <= min(older, MAX_RATIOS_TO_LMCACHE[command] * lmcache)
    return [row, Row("P11", older_row_name(command, length), "ms", older, lmcache)]


ALONE = {"commands": commands}
