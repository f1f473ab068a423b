"""Identifies the weights that an engine computes its chunks with.

An engine's own keys identify its model only by path and settings, but weights can be replaced under that path, or in its memory.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NoReturn
from weakref import WeakKeyDictionary

from .._lmcache import CPUBackend, ParallelConfig
from . import _labels

SOURCE = "the source"  # the role of the other engine in a move, as refusals name it


@dataclass(frozen=True)
class Identity:
    """It is the same on all ranks. Its fields are empty until vLLM has started, and in other programs."""

    settings: str = ""
    checksum: str = ""  # It also depends on how the GPU's kernels arrange the weights, and on how the ranks divide them.
    division: str = field(default="", compare=False)  # It only explains a difference.
    further_settings: str = field(default="", compare=False)
    adapters: Mapping[str, str] = field(default_factory=dict, compare=False)  # digests by NAME=PATH: those loaded, or those of a move
    origin: str = field(default="", compare=False)  # what identifies the weights in a shared key: their files, or else the checksum

    @property
    def shared(self) -> str:
        """The part of a shared key that identifies the model."""
        return digest([self.settings, self.further_settings, self.origin])

    def with_adapter(self, name: str, files: str) -> Identity:
        return replace(self, adapters={**self.adapters, name: files})

    def differs_from(self, other: Identity) -> bool:
        return self != other or self._has_other_settings(other) or self.conflicting_adapter(other.adapters) is not None

    def conflicting_adapter(self, adapters: Mapping[str, str]) -> str | None:
        return next((name for name, files in adapters.items() if self.adapters.get(name, files) != files), None)

    def _has_other_settings(self, other: Identity) -> bool:
        return self.settings != other.settings or self.further_settings != other.further_settings

    def explain_difference(self, other: Identity, role: str) -> str:
        if self._has_other_settings(other):
            return (f"it runs the same model path with other settings than {role}; give both engines the same config.json, "
                    "--hf-overrides, quantization, data types, and files and options for media")
        if self == other:
            return f"it has other files for the adapter {self.conflicting_adapter(other.adapters)} than {role}; load the same ones on both engines"
        if self.division != other.division:
            return ("the engines divide the weights differently, so they cannot compare them: "
                    f"it has {self.division}, and {role} {other.division}")
        return f"it runs the same model path with other weights than {role}, or its GPU arranges them differently"


class Incompatible(RuntimeError):
    """Two healthy engines cannot use each other's chunks. Its text is that of a move's destination."""

    def __init__(self, reason: str) -> None:
        # kvctrl matches "cannot use the chunks", so do not reword it.
        super().__init__(f"it cannot use the chunks, because {reason}")
        self.reason = reason


def refuse(reason: str) -> NoReturn:
    raise Incompatible(reason)


class Weights:
    """The identity of the chunks in one rank's cache."""

    def __init__(self) -> None:
        self.identity = Identity()
        self._is_changing = False
        self._accepting = 0  # the number of such blocks that are running
        self._lock = threading.Condition()

    def check(self, other: Identity, role: str = SOURCE) -> None:
        """Raises an error unless the rank can share chunks with the other engine."""
        if self._is_changing:
            raise RuntimeError("its cache is being reset")
        if other.checksum and not self.identity.checksum:
            raise RuntimeError("it has not finished starting, or is not vLLM")
        if self.identity.differs_from(other):
            refuse(self.identity.explain_difference(other, role))

    @contextlib.contextmanager
    def accepting(self, other: Identity, role: str = SOURCE) -> Iterator[None]:
        """Checks the other engine, and keeps a change from beginning until the block ends.

        The block runs without the lock, because a store can wait for the storage's event loop, which accepts chunks too.
        """
        with self._lock:
            self.check(other, role)
            self._accepting += 1
        try:
            yield
        finally:
            with self._lock:
                self._accepting -= 1
                self._lock.notify_all()

    def add_adapter(self, name: str, files: str) -> bool:
        """Records an adapter, or returns False if the cache may hold chunks from other files with its name and path."""
        with self._lock:
            if self.identity.conflicting_adapter({name: files}) or _labels.any_has_other_files(name, files):
                return False
            self.identity = self.identity.with_adapter(name, files)
            return True

    @contextlib.contextmanager
    def changing_to(self, identity: Identity) -> Iterator[None]:
        """Refuses all chunks while the block removes the old ones."""
        with self._lock:
            self._is_changing = True
            self._lock.wait_for(lambda: not self._accepting)
        try:
            yield
        finally:
            self.identity, self._is_changing = identity, False


_by_backend: WeakKeyDictionary[CPUBackend, Weights] = WeakKeyDictionary()


def of(cpu: CPUBackend) -> Weights:
    return _by_backend.setdefault(cpu, Weights())


def describe_division(parallel: ParallelConfig) -> str:
    """Says which share of the weights each rank has. With a dense model, vLLM resets data_parallel_size to 1."""
    parts = [f"tensor parallelism {parallel.tensor_parallel_size}"]
    if parallel.pipeline_parallel_size > 1:
        parts.append(f"{parallel.pipeline_parallel_size} pipeline stages")
    if parallel.enable_expert_parallel:
        parts.append("expert parallelism")
    if parallel.data_parallel_size > 1:
        parts.append(f"the experts of data-parallel rank {parallel.data_parallel_rank} of {parallel.data_parallel_size}")
    return " and ".join(parts)


def digest(values: Sequence[object]) -> str:
    text = json.dumps(values, sort_keys=True, default=lambda value: getattr(value, "__qualname__", type(value).__name__))
    return hashlib.sha256(text.encode()).hexdigest()[:16]
