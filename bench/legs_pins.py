"""The benchmark of a stream of pins, P12: their rate and CPU time beside LMCache's controller and an older release.

Each system has the machine to itself, because an idle cluster would take CPU time from the one that is measured. The
speed of a virtual machine can drift by half within minutes, so the systems take turns in several rounds.
"""

import contextlib
import json
import os
import random
import re
import selectors
import socket
import statistics
import time
from collections import defaultdict
from collections.abc import Sequence

import document_pins
from controllers import Endpoint
from document_pins import ENGINES, ENGINES_CPU, FOLLOWER_CPU, FORWARDER_CPU, LEADER_CPU, RANKS, RATE, ROUNDS, SECONDS, SERIES, TOKENS
from legs import Leg, Row
from legs_commands import CPU, FLAGS, VOCABULARY, Fleet, is_follower, older_binary, require_lmcache
from processes import GaveUp, Process
from systems import System

WARMUP_SECONDS, SERIES_SECONDS = 2, 3
OPERATIONS_KEPT = 10_000  # Once kvctrl has recorded this many operations, each pin also displaces a record.
TIMEOUT = 60
WAL = ("--log-store", "wal")
RATIOS_TO_LMCACHE = {RATE: 1.5, LEADER_CPU: 0.5}  # the targets
SHARED_CORES = 0.2  # The results get a note if other work uses more cores than this.


class Client:
    """A connection that repeats one pin. It uses no HTTP library, which would take much of the CPU time that is compared."""

    def __init__(self, endpoint: Endpoint, instance: str, tokens: list[int]) -> None:
        body = json.dumps({"instance_id": instance, "location": CPU, "tokens": tokens})
        self._request = (f"POST /pin HTTP/1.1\r\nHost: {endpoint.host}:{endpoint.rest}\r\nContent-Type: application/json\r\n"
                         f"Content-Length: {len(body)}\r\n\r\n{body}").encode()
        self._response, self._sent = b"", 0.0
        self.socket = socket.create_connection((endpoint.host, endpoint.rest), TIMEOUT)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def send(self) -> None:
        self._response, self._sent = b"", time.perf_counter()
        self.socket.sendall(self._request)

    def receive(self) -> float | None:
        """Reads what has arrived. Once the response is complete, it returns the latency in milliseconds."""
        data = self.socket.recv(1 << 16)
        if not data:
            raise GaveUp("the controller has closed a client's connection")
        self._response += data
        head, has_head, body = self._response.partition(b"\r\n\r\n")
        length = re.search(rb"(?i)content-length: (\d+)", head)
        if not has_head or (length and len(body) < int(length[1])):
            return None
        if not head.startswith(b"HTTP/1.1 200") or json.loads(body)["num_tokens"] != TOKENS:
            raise GaveUp(f"a pin of {TOKENS} tokens returned {self._response.decode()}")
        return 1000 * (time.perf_counter() - self._sent)


def repeat(clients: list[Client], seconds: float) -> list[float]:
    """Has each client send one pin after another, and returns the latencies of all."""
    latencies, end = [], time.monotonic() + seconds
    with selectors.DefaultSelector() as waiting:
        for client in clients:
            waiting.register(client.socket, selectors.EVENT_READ, client)
            client.send()
        while waiting.get_map():
            ready = waiting.select(TIMEOUT)
            if not ready:
                raise GaveUp(f"no pin has completed for {TIMEOUT} s")
            for key, _ in ready:
                latency = key.data.receive()
                if latency is None:
                    continue
                latencies.append(latency)
                if time.monotonic() < end:
                    key.data.send()
                else:
                    waiting.unregister(key.fileobj)
    return latencies


def cpu_seconds(pid: int) -> float:
    with open(f"/proc/{pid}/stat") as f:
        fields_after_name = f.read().rpartition(")")[2].split()
    user, system = fields_after_name[11:13]  # utime and stime, in clock ticks
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def busy_cores() -> float:
    """Returns how many cores the machine uses during the next second."""
    def idle_seconds() -> float:
        with open("/proc/uptime") as f:
            return float(f.read().split()[1])

    before = idle_seconds()
    time.sleep(1)
    return (os.cpu_count() or 1) - (idle_seconds() - before)


def processes_of(system: System, fleet: Fleet) -> dict[str, Process]:
    """Returns the processes whose CPU time is measured, by the names of their rows."""
    processes = {ENGINES_CPU: fleet.engines}
    for controller in system.controllers:
        if len(system.controllers) == 1 or not is_follower(controller.endpoint):
            processes[LEADER_CPU] = controller.process
        else:
            processes[FORWARDER_CPU if controller.endpoint is fleet.endpoint else FOLLOWER_CPU] = controller.process
    return processes


def measure(leg: Leg, system: System) -> dict[str, float]:
    """Returns a running system's figures by the names of their rows."""
    rng = random.Random(1)
    prompts = {f"engine-{i}": rng.choices(range(VOCABULARY), k=TOKENS) for i in range(ENGINES)}
    fleet = Fleet(leg, system, list(prompts), RANKS)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(fleet.engines.terminate)
        for instance, tokens in prompts.items():
            fleet.store(instance, tokens)
        clients = [Client(fleet.endpoint, instance, tokens) for instance, tokens in prompts.items()]
        for client in clients:
            cleanup.enter_context(client.socket)
        warmup_pins = len(repeat(clients, WARMUP_SECONDS))
        while len(system.controllers) > 1 and warmup_pins < leg.part_of(OPERATIONS_KEPT):
            warmup_pins += len(repeat(clients, WARMUP_SECONDS))

        processes = processes_of(system, fleet)
        before = {name: cpu_seconds(process.popen.pid) for name, process in processes.items()}
        began = time.monotonic()
        count = len(repeat(clients, leg.part_of(SECONDS)))
        figures = {RATE: count / (time.monotonic() - began)}
        for name, process in processes.items():
            used_seconds = cpu_seconds(process.popen.pid) - before[name]
            figures[name] = 1000 * used_seconds / count
        figures[SERIES] = statistics.median(repeat(clients[:1], SERIES_SECONDS))
        if processes_of(system, fleet) != processes:
            raise GaveUp(f"{system.name}: the leader has changed")
    return figures


def pins(leg: Leg) -> list[Row]:
    """Measures each system once per round, and compares the medians."""
    require_lmcache(leg)
    systems = leg.systems
    binary = older_binary(systems.home())
    rounds: dict[str, list[dict[str, float]]] = defaultdict(list)  # each contender's figures in each round
    other_work = []  # the cores that were busy before each measurement
    for _ in range(ROUNDS):
        contenders = {
            "older": systems.three(*FLAGS, binary=binary),
            "current": systems.three(*FLAGS),
            "wal": systems.three(*FLAGS, *WAL),
            "lmcache": systems.lmcache(),
        }
        for contender, system in contenders.items():
            other_work.append(busy_cores())
            with system:
                rounds[contender].append(measure(leg, system))
    leg.commands.append("make bench LEGS=pins")
    if max(*other_work, busy_cores()) > SHARED_CORES:
        leg.notes.append("The machine was shared with other work.")
    return result_rows(rounds)


def result_rows(rounds: dict[str, list[dict[str, float]]]) -> list[Row]:
    """Returns rows for the medians of all figures, and for the rate in each round."""
    older = medians(rounds["older"])
    current = medians(rounds["current"])
    wal = medians(rounds["wal"])
    lmcache = medians(rounds["lmcache"])
    rows = []
    for name in document_pins.LABELS:
        rows += rows_of(name, lmcache.get(name), older[name], current[name])
    for name in document_pins.LABELS:
        rows.append(Row("P12", document_pins.wal_row_name(name), unit_of(name), wal[name], lmcache.get(name)))
    for number, (ours, theirs) in enumerate(zip(rounds["current"], rounds["lmcache"])):
        rows.append(Row("P12", document_pins.round_row_name(number), "/s", ours[RATE], theirs[RATE]))
    return rows


def medians(rounds: Sequence[dict[str, float]]) -> dict[str, float]:
    return {name: statistics.median(figures[name] for figures in rounds) for name in rounds[0]}


def unit_of(name: str) -> str:
    return "/s" if name == RATE else "ms"


def rows_of(name: str, lmcache: float | None, older: float, current: float) -> list[Row]:
    unit = unit_of(name)
    row = Row("P12", name, unit, current, lmcache)
    if name in RATIOS_TO_LMCACHE:
        row = Row.times("P12", name, unit, current, lmcache, RATIOS_TO_LMCACHE[name])
    elif name == SERIES and lmcache:
        row.want, row.reached = "at most LMCache's", current <= lmcache
    return [row, Row("P12", document_pins.older_row_name(name), unit, older, lmcache)]


ALONE = {"pins": pins}
