"""A NIXL agent that fails as the real one does: it keeps a failed connection, and reports the failure only to a transfer."""

from __future__ import annotations

import json
import pickle
import uuid
from dataclasses import dataclass


class nixlRemoteDisconnectError(Exception):
    pass


@dataclass
class Descriptors:
    kind: object
    regions: list[tuple[int, int, int]]

    def __getitem__(self, index: int) -> tuple[int, int, int]:
        return self.regions[index]

    def getType(self) -> object:
        return self.kind

    def __getstate__(self) -> bytes:
        return b"nixlSerDes|" + json.dumps([self.kind, self.regions]).encode()

    def __setstate__(self, state: bytes) -> None:
        self.kind, regions = json.loads(state.partition(b"|")[2])
        self.regions = list(map(tuple, regions))


@dataclass(eq=False)
class Endpoint:
    peer: Agent
    has_failed: bool = False


@dataclass(eq=False)
class Handle:
    endpoint: Endpoint


class Agent:
    def __init__(self, network: dict[bytes, Agent]) -> None:
        self.name = uuid.uuid4().bytes
        self._network = network
        network[self.name] = self
        self.endpoints: dict[bytes, Endpoint] = {}
        self.handles: set[Handle] = set()  # those that have not been released
        self.rejects = False  # Its process has exited, or its firewall resets connections.
        self.drops = False  # Transfers from it make no progress.

    def break_connections(self) -> None:
        for endpoint in self.endpoints.values():
            endpoint.has_failed = True

    def get_agent_metadata(self) -> bytes:
        return self.name

    def add_remote_agent(self, metadata: bytes) -> bytes:
        self.endpoints.setdefault(metadata, Endpoint(self._network[metadata]))
        return metadata

    def check_remote_metadata(self, agent: bytes) -> bool:
        return agent in self.endpoints

    def remove_remote_agent(self, agent: bytes) -> None:
        endpoint = self.endpoints.pop(agent)
        if any(handle.endpoint is endpoint for handle in self.handles):
            raise SystemExit("a handle points into freed memory")

    def register_memory(self, *_: object) -> None:
        pass

    def get_xfer_descs(self, regions: list[tuple[int, int, int]], kind: str) -> Descriptors:
        return Descriptors(kind, regions)

    def get_serialized_descs(self, pages: object) -> bytes:
        return pickle.dumps(pages)

    def deserialize_descs(self, data: bytes) -> object:
        return pickle.loads(data)

    def prep_xfer_dlist(self, agent: bytes, _pages: object) -> Handle:
        self.handles.add(handle := Handle(self.endpoints[agent]))
        return handle

    def initialize_xfer(self, _operation: str, _local: object, remote: object, agent: bytes) -> Handle:
        return self.prep_xfer_dlist(agent, remote)

    def release_dlist_handle(self, handle: Handle) -> None:
        self.handles.remove(handle)

    release_xfer_handle = release_dlist_handle

    def transfer(self, handle: Handle) -> str:
        endpoint = handle.endpoint
        endpoint.has_failed |= endpoint.peer.rejects
        if endpoint.has_failed or self.endpoints.get(endpoint.peer.name) is not endpoint:
            raise nixlRemoteDisconnectError("NIXL_ERR_REMOTE_DISCONNECT")
        return "PROC" if endpoint.peer.drops else "DONE"

    check_xfer_state = transfer
