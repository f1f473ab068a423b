"""The types of kvctrl's responses. Fields that this release does not know are ignored."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, TypeVar

A = TypeVar("A", bound="Answer")


class NoAnswer(Exception):
    """No replica has answered a request."""


@dataclass(frozen=True)
class Answer:
    """The fields of every response. If no replica responded in time, the response is empty, and error says why."""

    error: str = ""
    replica: str = ""  # the URL of the replica that answered

    def raise_for_status(self: A) -> A:
        """Raises NoAnswer if there is an error."""
        if self.error:
            raise NoAnswer(self.error)
        return self

    @classmethod
    def read(cls: type[A], replica: str, body: Any) -> A:
        raise NotImplementedError


@dataclass(frozen=True)
class Holder:
    """An engine that has the first tokens of a prompt."""

    instance_id: str
    location: str
    tokens: int


@dataclass(frozen=True)
class Lookup(Answer):
    """The engines that have the beginning of a prompt, best first. If there is none, miss is the code of the most
    likely reason, such as not_stored or all_evicted. Do not choose the engines in unavailable: they are suspect, or the
    prompt would crash them."""

    instances: tuple[Holder, ...] = ()
    miss: str = ""
    unavailable: tuple[str, ...] = ()

    @classmethod
    def read(cls, replica: str, body: Any) -> Lookup:
        holders = tuple(Holder(name, where, tokens) for name, (where, tokens) in body["layout_info"].items())
        return cls(replica=replica, instances=holders, miss=body.get("miss", ""), unavailable=tuple(body.get("unavailable", ())))


@dataclass(frozen=True)
class Server:
    """An MP server that has a prefix of a prompt. tokens is the prefix's length, and l1, l2 and gpu are its length in
    each tier alone. gpu is 0 unless kvctrld reads the engines' own KV events."""

    instance_id: str
    ip: str
    http_port: int
    tokens: int
    l1: int
    l2: int
    gpu: int = 0


@dataclass(frozen=True)
class Pool:
    """Storage that several MP servers share."""

    backend: str
    tokens: int


@dataclass(frozen=True)
class Match(Answer):
    """The MP servers that have the beginning of a prompt, the longest first."""

    chunk_size: int = 0
    num_tokens: int = 0
    instances: tuple[Server, ...] = ()
    shared: tuple[Pool, ...] = ()

    @classmethod
    def read(cls, replica: str, body: Any) -> Match:
        return cls(
            replica=replica,
            chunk_size=body["chunk_size"],
            num_tokens=body["num_tokens"],
            instances=tuple(Server(s["instance_id"], s["ip"], s["http_port"], s["tokens"], **tiers(s["tiers"])) for s in body["instances"]),
            shared=tuple(Pool(p["backend"], p["tokens"]) for p in body["shared"]),
        )


@dataclass(frozen=True)
class Worth:
    """An MP server's recently used bytes, and the part without a confirmed copy elsewhere. None means unknown."""

    instance_id: str
    used_bytes: int | None
    only_here_bytes: int | None


@dataclass(frozen=True)
class Worths(Answer):
    """The worth of all MP servers: the cheapest to remove first, and those of unknown worth last."""

    instances: tuple[Worth, ...] = ()

    @classmethod
    def read(cls, replica: str, body: Any) -> Worths:
        found = [Worth(w["instance_id"], w["used_bytes"], w["only_here_bytes"]) for w in body["instances"]]
        found.sort(key=lambda w: (w.only_here_bytes is None, w.only_here_bytes or 0, w.used_bytes or 0, w.instance_id))
        return cls(replica=replica, instances=tuple(found))


@dataclass(frozen=True)
class Lease(Answer):
    """A lease on a prompt.

    expires_at: Unix time by the replica's clock; 0 if the prompt is shorter than a chunk, or if pin_id names a pin without a TTL
    chunks: the number of protected chunks
    pin_id: the argument for release()
    stored: how many of the chunks the fleet stores now; None if that is unknown
    """

    expires_at: float = 0.0
    chunks: int = 0
    pin_id: str = ""
    stored: int | None = None

    @classmethod
    def read(cls, replica: str, body: Any) -> Lease:
        expires_at, pin_id = body.get("expires_at", 0.0), body.get("pin_id", "")
        return cls(replica=replica, expires_at=expires_at, chunks=body["requested"], pin_id=pin_id, stored=body.get("stored"))


@dataclass(frozen=True)
class Release(Answer):
    """The result of releasing a pin or lease. released is False if the pin had already expired or been released."""

    released: bool = False

    @classmethod
    def read(cls, replica: str, body: Any) -> Release:
        return cls(replica=replica, released=body["status"] == "unpinned")


@dataclass(frozen=True)
class Unsaved:
    """Bytes that were not copied, for one reason: tokens_forgotten, no_tokens, no_other_server, no_room, not_loaded,
    no_source_engine, not_staged, prefetch_unsupported, unconfirmed, not_indexed, evicted, parent_unknown,
    target_unreachable or reports_delayed."""

    reason: str
    bytes: int


@dataclass(frozen=True)
class Copied(Answer):
    """The result of a drain or warm-up. error says why the job failed, or that it is still running after the deadline.

    saved_fraction is the share of at_risk_bytes, the data that was at risk when the server began to drain, that has a
    confirmed copy now. It is None for a warm-up. pending_bytes await confirmation, and lost_copy_bytes have lost their
    copies since the drain. index_incomplete is true if events of the drained server were lost, so it may hold more.

    can_stop is true if the drained server can be stopped, and None if the replica does not say. It is false while the
    servers in p2p_peers_left still use it as a P2P peer, if it has stored new_unique_bytes since the drain, or if too many
    copies have been lost."""

    copied_bytes: int = 0
    left_bytes: int = 0
    unsaved: tuple[Unsaved, ...] = ()
    event_id: str = ""
    status: str = ""  # running, done, partial, failed or interrupted
    saved_fraction: float | None = None
    index_incomplete: bool = False
    can_stop: bool | None = None
    p2p_peers_left: tuple[str, ...] = ()
    new_unique_bytes: int = 0
    at_risk_bytes: int = 0
    pending_bytes: int = 0
    lost_copy_bytes: int = 0

    @classmethod
    def read(cls, replica: str, body: Any) -> Copied:
        return cls(
            replica=replica,
            error=body.get("error", ""),
            copied_bytes=body.get("copied_bytes", 0),
            left_bytes=body.get("left_bytes", 0),
            unsaved=tuple(Unsaved(u["reason"], u["bytes"]) for u in body.get("unsaved", ())),
            event_id=body["event_id"],
            status=body.get("status", "running"),
            saved_fraction=body.get("saved_fraction"),
            index_incomplete=body.get("index_incomplete", False),
            can_stop=body.get("can_stop"),
            p2p_peers_left=tuple(body.get("p2p_peers_left", ())),
            new_unique_bytes=body.get("new_unique_bytes", 0),
            at_risk_bytes=body.get("at_risk_bytes", 0),
            pending_bytes=body.get("pending_bytes", 0),
            lost_copy_bytes=body.get("lost_copy_bytes", 0),
        )


def tiers(tokens: Mapping[str, int]) -> dict[str, int]:
    return {tier: tokens.get(tier, 0) for tier in ("l1", "l2", "gpu")}


@dataclass(frozen=True)
class Reach:
    """The length in tokens of the prefix that an instance has. Each tier's length includes the faster tiers."""

    longest_matched: int
    gpu: int
    cpu: int
    disk: int


@dataclass(frozen=True)
class Query(Answer):
    """The instances that have a prefix of a prompt. The keys are pod addresses if kvctrld has a pod map, and otherwise the
    IDs of engines and MP servers. unavailable names those that hold the prompt but cannot serve it."""

    instances: Mapping[str, Reach] = field(default_factory=dict)
    unavailable: tuple[str, ...] = ()

    @classmethod
    def read(cls, replica: str, body: Any) -> Query:
        found = {name: Reach(r["longest_matched"], r["gpu"], r["cpu"], r["disk"]) for name, r in body["instances"].items()}
        return cls(replica=replica, instances=found, unavailable=tuple(body.get("unavailable", ())))
