"""Sends an engine the handshakes and requests that it must refuse, and fails unless each gets a response.

    bad_handshakes.py HANDSHAKE_ADDRESS REQUEST_ADDRESS

It also begins a valid handshake, and exits without completing it.
"""

import sys
from typing import Any

import msgspec
import zmq
from nixl._api import nixl_agent

TIMEOUT_MS = 60_000


def ask(address: str, request: object) -> dict[str, Any]:
    with zmq.Context.instance().socket(zmq.REQ) as socket:
        socket.linger = 0
        socket.rcvtimeo = TIMEOUT_MS
        socket.connect(f"tcp://{address}")
        socket.send(request if isinstance(request, bytes) else msgspec.msgpack.encode(request))
        return msgspec.msgpack.decode(socket.recv())


def main(handshakes: str, requests: str) -> None:
    undecodable = [b"", b"\xc1", [1], {"type": "unknown"}]
    for request in undecodable:
        assert not ask(requests, request)["type"].endswith("RetMsg"), request
    agent = nixl_agent("abandoning")
    greeting = ask(handshakes, {"type": "NixlInitRequest", "local_meta_bytes": agent.get_agent_metadata()})
    for request in (
        *undecodable,
        {"type": "NixlInitRequest", "local_meta_bytes": b"truncated"},
        {"type": "NixlMemRegRequest", "remote_agent_name": b"unknown", "local_id": "link", "local_xfer_dlist_bytes": b""},
    ):
        assert not ask(handshakes, request)["type"].endswith("Response"), request
    own = ask(handshakes, {"type": "NixlInitRequest", "local_meta_bytes": greeting["remote_meta_bytes"]})
    assert "has reached itself" in own["type"], own


if __name__ == "__main__":
    main(*sys.argv[1:])
