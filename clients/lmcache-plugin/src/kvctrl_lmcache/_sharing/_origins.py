"""Finds what identifies an engine's first weights in the keys of a shared store, and on a disk that outlives the engine."""

import json
import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass

from . import _weights

POLL_SECONDS = 0.25
EXCHANGE_SECONDS = 3600.0  # for the slowest node to hash its files

_logger = logging.getLogger(__package__)


@dataclass(frozen=True)
class Evidence:
    """What is known about the weights apart from their files."""

    checksum: str
    is_complete: bool  # The checksum covers all weights.
    foreign: list[str]  # the plugins that may have changed them


def find(files: list[list[str]], evidence: Evidence) -> str:
    """Takes the digests of each rank's files, and returns an empty string if nothing identifies the weights.

    Their files alone do so only if no foreign code has loaded them.
    """
    if all(files):
        origin = _weights.digest(sorted(set().union(*files)))  # Only the last pipeline stage loads a draft model.
    elif evidence.is_complete:
        origin = evidence.checksum
    else:
        return ""
    return _weights.digest([origin, evidence.foreign, evidence.is_complete and evidence.checksum]) if evidence.foreign else origin


def find_later(identify_files: Callable[[], list[str]], evidence: Evidence, run: str, ranks: int) -> Future[str]:
    """Is like find, but returns at once. Every rank must call it. Its thread ends with the result, or with the process."""
    origin: Future[str] = Future()

    def work() -> None:
        try:
            files = identify_files()
            origin.set_result(find(_exchange(files, f"kvctrl/files/{run}", ranks) if ranks > 1 else [files], evidence))
        except Exception as error:
            _logger.warning("kvctrl-lmcache cannot identify the weights: %r", error)
            origin.set_result("")

    threading.Thread(target=work, name="kvctrl-origin", daemon=True).start()
    return origin


def _exchange(files: list[str], prefix: str, ranks: int) -> list[list[str]]:
    """Returns the digests of all ranks. An idle scheduler could not collect them, so they go through PyTorch's store.

    It polls, because a call that waits would block the model's thread, which uses the same connection.
    """
    import torch

    store, deadline = torch.distributed.distributed_c10d._get_default_store(), time.monotonic() + EXCHANGE_SECONDS
    store.set(f"{prefix}/{store.add(prefix, 1)}", json.dumps(files))
    keys = [f"{prefix}/{number}" for number in range(1, ranks + 1)]
    while not store.check(keys):
        if time.monotonic() > deadline:
            raise TimeoutError("another rank has not hashed its files")
        time.sleep(POLL_SECONDS)
    return [json.loads(store.get(key)) for key in keys]
