"""Conversations that keep every engine busy. Each tenant's conversations begin with one of two system prompts."""

from __future__ import annotations

import itertools
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Protocol

from acceptance.shell import CommandFailed

SYSTEM_PROMPT_TOKENS = 512  # two chunks
TURN_TOKENS = 512
TENANTS = ("tenant-a", "tenant-b", "tenant-c")
TURNS = 4
OPEN_CONVERSATIONS = 20
STALL_SECONDS = 3.0  # how long LMCache waits for a peer that does not respond


class Node(Protocol):
    """An MP server and its engine, on a machine or on Kubernetes."""

    name: str

    def process_id(self) -> str: ...
    def is_running(self) -> bool: ...
    def get(self, path: str) -> Any: ...
    def ask_engine(self, *command: Any) -> Any: ...


@dataclass
class Conversation:
    tenant: str
    ranges: list[tuple[int, int]]  # of token IDs: the system prompt, and one for each turn
    servers: set[str] = field(default_factory=set)  # those that have served a turn


class Traffic:
    """Sends each turn to whichever engine is free, so that servers read from their peers all the time."""

    def __init__(self, report: Callable[[str], None]) -> None:
        """report is called with everything that a user would notice."""
        self.pause_seconds = 1.0  # between two requests of an engine
        self.requests = 0
        self.asked_tokens = 0
        self.found_tokens = 0
        self.slowest_lookup = 0.0
        self._report = report
        self._lock = threading.Condition()
        self._random = random.Random(1)
        self._unused_tokens = itertools.count(1_000_000, TURN_TOKENS)
        self._tenants = list(TENANTS)
        self._open: list[Conversation] = []
        self._in_flight: list[str] = []  # the tenant of each request
        # Both map a server's name to a process ID, which changes whenever the server restarts.
        self._attached: dict[str, str] = {}  # the process to which the engine is connected
        self._read_from_peer: dict[str, str] = {}  # the latest process that has read from a peer
        self._workers: dict[str, tuple[threading.Thread, threading.Event]] = {}

    def add(self, node: Node) -> None:
        """Starts to send requests to a node's engine."""
        self._attached.pop(node.name, None)
        stop = threading.Event()
        thread = threading.Thread(target=self._work, args=(node, stop), daemon=True)
        self._workers[node.name] = thread, stop
        thread.start()

    def remove(self, name: str) -> None:
        """Takes a node's engine out of the router. It stays connected to its server."""
        thread, stop = self._workers.pop(name)
        stop.set()
        thread.join()

    def stop(self) -> None:
        for _, stop in self._workers.values():
            stop.set()

    @contextmanager
    def rush(self, pause_seconds: float) -> Iterator[None]:
        """Shortens the pause between the requests for a while."""
        usual = self.pause_seconds
        self.pause_seconds = pause_seconds
        try:
            yield
        finally:
            self.pause_seconds = usual

    def stop_tenant(self, tenant: str) -> None:
        """Returns when the tenant's last request has ended."""
        with self._lock:
            self._tenants.remove(tenant)
            self._open = [conversation for conversation in self._open if conversation.tenant != tenant]
            self._lock.wait_for(lambda: tenant not in self._in_flight)

    def has_read_from_peer(self, node: Node) -> bool:
        """Reports whether the server's current process has found a conversation that only other servers have served."""
        return self._read_from_peer.get(node.name) == node.process_id()

    def _work(self, node: Node, stop: threading.Event) -> None:
        try:
            while not stop.wait(self.pause_seconds):
                self._step(node)
        except Exception as why:
            if not stop.is_set():
                self._report(f"engine of {node.name} failed: {why}")

    def _step(self, node: Node) -> None:
        """Serves one request. Like vLLM's connector, the engine first connects to a server that has restarted."""
        process = node.process_id()
        if not process:
            return
        if self._attached.get(node.name) != process and not self._attach(node):
            return
        self._attached[node.name] = process
        conversation = self._next_turn()
        is_new_here = node.name not in conversation.servers
        conversation.servers.add(node.name)
        tokens = sum(end - start for start, end in conversation.ranges)
        try:
            answer = node.ask_engine("serve", conversation.ranges, conversation.tenant)
        finally:
            self._end_turn(conversation)
        if fault := self._fault_of(answer):
            # A request may fail if the server has stopped or restarted in the meantime.
            if node.is_running() and node.process_id() == process:
                self._report(f"{fault} on {node.name}")
            return
        with self._lock:
            # This server has seen no earlier turn, so any hit beyond the system prompt has come from a peer.
            if is_new_here and answer["found"] > SYSTEM_PROMPT_TOKENS:
                self._read_from_peer[node.name] = process
            self.requests += 1
            self.asked_tokens += tokens
            self.found_tokens += answer["found"]
            self.slowest_lookup = max(self.slowest_lookup, answer["lookup_seconds"])

    @staticmethod
    def _attach(node: Node) -> bool:
        try:
            node.get("/healthcheck")
        except CommandFailed:
            return False
        return "error" not in node.ask_engine("attach")

    @staticmethod
    def _fault_of(answer: dict[str, float]) -> str:
        if "error" in answer:
            return f"stalled request ({answer['error']})"
        if answer["lookup_seconds"] >= STALL_SECONDS:
            return "stalled lookup"
        if not answer["read"]:
            return "failed read"
        return "" if answer["intact"] else "wrong read"

    def _next_turn(self) -> Conversation:
        with self._lock:
            if len(self._open) < OPEN_CONVERSATIONS:
                system_prompt = 10_000 * self._random.randrange(2)
                tenant = self._random.choice(self._tenants)
                conversation = Conversation(tenant, ranges=[(system_prompt, system_prompt + SYSTEM_PROMPT_TOKENS)])
            else:
                conversation = self._open.pop(self._random.randrange(len(self._open)))
            start = next(self._unused_tokens)
            conversation.ranges.append((start, start + TURN_TOKENS))
            self._in_flight.append(conversation.tenant)
            return conversation

    def _end_turn(self, conversation: Conversation) -> None:
        with self._lock:
            if len(conversation.ranges) <= TURNS and conversation.tenant in self._tenants:
                self._open.append(conversation)
            self._in_flight.remove(conversation.tenant)
            self._lock.notify_all()
