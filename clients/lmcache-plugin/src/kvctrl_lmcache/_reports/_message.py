"""Adds a report to a worker's heartbeats and to its deregistration, and a sample to its events.

pluginwire.Report in kvctrl describes the fields of a report.
"""

import json
import logging
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from .._cache import _directories
from .._lmcache import Engine, EventSender, Worker
from .._restarts import _keeper, _setting
from .._sharing import _weights
from . import _counting

T = TypeVar("T")

# With these settings, the first rank does not see the chunks of a prompt.
WITHOUT_LOOKUPS = "enable_blending", "enable_scheduler_bypass_lookup", "external_lookup_client"

_logger = logging.getLogger(__package__)


@dataclass
class _Run:
    id: int = field(default_factory=lambda: secrets.randbits(63))  # vLLM seeds the module random.
    started: float = field(default_factory=time.monotonic)
    senders: list[EventSender] = field(default_factory=list)


_runs: WeakKeyDictionary[Worker, _Run] = WeakKeyDictionary()


def _run_of(worker: Worker) -> _Run:
    return _runs.get(worker) or _runs.setdefault(worker, _Run())


def start_sender(original: Callable[..., None], sender: EventSender) -> None:
    _run_of(sender.lmcache_worker).senders.append(sender)
    original(sender)


def send(original: Callable[..., T], worker: Worker, message: Any) -> T:
    if hasattr(message, "kvctrl_report"):
        try:
            message.kvctrl_report = json.dumps(_report(worker), separators=(",", ":"))
        except Exception:  # The message matters more.
            _logger.exception("kvctrl-lmcache cannot report this engine's hit rate")
    elif hasattr(message, "kvctrl_sample") and (usage := _counting.usage_of(worker)):
        message.kvctrl_sample = usage.take_sample()
    return original(worker, message)


def _report(worker: Worker) -> dict[str, object]:
    run, usage = _run_of(worker), _counting.usage_of(worker)
    engine = worker.lmcache_engine
    return {
        "run": run.id,
        "uptime_ms": round(1000 * (time.monotonic() - run.started)),
        "events": {sender.location: sender.sequence_number for sender in run.senders},
        "usage": usage.totals() if usage and engine.metadata.engine_id is not None else None,  # Only vLLM sets it.
        "kind": _kind(engine, usage.is_decoder) if usage else "",
        "ranks": engine.config.get_lmcache_worker_ids(engine.metadata.use_mla, engine.metadata.world_size),
        **_probe(engine),
        **_describe_disk(engine),
    }


def _kind(engine: Engine, is_decoder: bool) -> str:
    """Returns the same text for engines that could serve each other's requests from their chunks, or "" if that is unknown."""
    cpu = engine.storage_manager and engine.storage_manager.local_cpu_backend
    if cpu is None or any(getattr(engine.config, name) for name in WITHOUT_LOOKUPS):
        return ""
    identity = _weights.of(cpu).identity
    parts = [engine.metadata.model_name, identity.settings, identity.further_settings, identity.checksum, is_decoder]
    return _weights.digest(parts) if identity.checksum else ""


def _describe_disk(engine: Engine) -> dict[str, object]:
    if (disk := _keeper.disk_of(engine)) is None:
        return {}
    fields = _directories.claim_of(disk).failed_writes.report()
    if keeper := _keeper.of(engine):
        fields |= {"persistent": keeper.is_persistent, "recovery": keeper.recovery,
                   "recovered_chunks": keeper.adoption.chunks, "recovered_pins": keeper.adoption.pins}
    elif engine.metadata.engine_id is not None and _setting.is_enabled():  # vLLM is still starting.
        fields |= {"persistent": True, "recovery": _keeper.RECOVERING}
    return {"disk": fields}


def _probe(engine: Engine) -> dict[str, int]:
    """Returns the key of a fixed chunk, from which kvctrl can tell whether it computes the same keys."""
    if engine.config.enable_blending:  # Its chunks end at separators.
        return {}
    size = engine.config.chunk_size
    _, _, key = next(iter(engine.token_database.process_tokens(list(range(size)), make_key=False)))
    return {"chunk_size": size, "probe_key": key % 2**64}
