"""The record in each directory that says whose it is, and what has computed its chunks."""

import json
import os
from dataclasses import asdict, dataclass, field

from .._cache import _locks
from . import _durable

NAME = "owner.json"
FORMAT = 1  # of this record, the journal and the pins. A directory with another one starts cold.
UNIDENTIFIED = "nothing records which weights computed its chunks: they had changed or were unknown, or the plugin was older than 0.18"


@dataclass(frozen=True)
class Owner:
    instance: str = ""
    run: str = ""  # It is the same on all ranks of an engine, and changes at each start.
    identity: str = ""  # the key that a remote store gives a fixed chunk of this rank. It is empty until the weights are identified.
    traits: dict[str, str] = field(default_factory=dict)  # They only explain why two identities differ.
    predecessors: list[str] = field(default_factory=list)  # the names of the directories that the engine's ranks take over


@dataclass(frozen=True)
class Neighbor:
    """Another rank's directory. Without a record, all fields of its owner are empty."""

    path: str
    owner: Owner
    has_exited: bool

    @property
    def name(self) -> str:
        return os.path.basename(self.path)


def write(directory: str, owner: Owner) -> None:
    _durable.replace(os.path.join(directory, NAME), [json.dumps({"format": FORMAT, **asdict(owner)})])


def read(directory: str) -> Owner:
    try:
        with open(os.path.join(directory, NAME), "rb") as file:
            fields = dict(json.load(file))
        owner = Owner(**fields) if fields.pop("format", None) == FORMAT else Owner()
    except (FileNotFoundError, ValueError, TypeError):
        return Owner()
    return owner if all(type(value) is type(default) for value, default in zip(vars(owner).values(), vars(Owner()).values())) else Owner()


def erase(directory: str) -> None:
    """Makes sure that no rank adopts the directory. It needs no room on the volume."""
    if _durable.remove(os.path.join(directory, NAME)):
        _durable.sync(directory)


def survey(own: str) -> list[Neighbor]:
    """Describes the directories beside a rank's own. It omits those that it cannot read, so nothing is done to them."""
    neighbors = []
    for path, has_exited in _locks.neighbors(own):
        try:
            neighbors.append(Neighbor(path, read(path), has_exited))
        except OSError:
            continue
    return neighbors


def taken(neighbors: list[Neighbor], except_by: str = "") -> set[str]:
    """Returns the names of the directories that running engines have chosen to take over, apart from the one with this run."""
    return {name for each in neighbors if not each.has_exited and each.owner.run != except_by for name in each.owner.predecessors}
