"""The engines or MP servers of a fleet."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ._answers import Answer


@dataclass(frozen=True)
class Instance:
    """An in-process engine, or an MP server on port 9300.

    ip: the address of the engine's first worker, or of the server
    http_port: the port of an MP server. It is None for an engine, because kvctrl does not know vLLM's port

    The other fields describe only engines:

    ranks: the number of registered workers
    chunks: the number of cached chunks in each location, summed over the workers
    is_suspect: a worker has stopped responding
    has_plugin: every worker runs the engine plugin
    """

    instance_id: str
    ip: str
    http_port: int | None = None
    ranks: int = 0
    chunks: Mapping[str, int] = field(default_factory=dict)
    is_suspect: bool = False
    has_plugin: bool = False

    @classmethod
    def read(cls, row: Any) -> Instance:
        if "workers" not in row:
            return cls(row["instance_id"], row["ip"], row["http_port"])
        workers = sorted(row["workers"], key=lambda worker: worker["worker_id"])
        chunks: Counter[str] = Counter({"LocalDiskBackend": 0} if "disk" in row else {})  # After a restart, it reports its chunks later.
        for worker in workers:
            chunks.update({place["location"]: place["key_count"] for place in worker["locations"]})
        # A worker that kvctrl knows only from its cache events has no address.
        registered = [worker for worker in workers if not worker.get("unregistered")]
        return cls(
            instance_id=row["instance_id"],
            ip=registered[0]["ip"] if registered else "",
            ranks=len(registered),
            chunks=dict(chunks),
            is_suspect=any(worker["liveness"] == "suspect" for worker in workers),
            has_plugin=all(worker.get("plugin") for worker in workers),
        )


@dataclass(frozen=True)
class Instances(Answer):
    """The registered instances."""

    instances: tuple[Instance, ...] = ()

    @classmethod
    def read(cls, replica: str, body: Any) -> Instances:
        return cls(replica=replica, instances=tuple(map(Instance.read, body["instances"])))
