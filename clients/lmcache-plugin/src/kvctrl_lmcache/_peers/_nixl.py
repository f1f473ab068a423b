"""Works around NIXL and UCX for the P2P backend's agent. Other agents, such as that of vLLM's NIXL connector, keep their defaults."""

import importlib
import importlib.util
import ipaddress
import os
import secrets
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from .._lmcache import Agent

# Events wake NIXL's progress thread at once. It also wakes after this delay, in case UCX has missed one.
PROGRESS_DELAY_MICROSECONDS = 10_000

UCX_DEFAULTS = {
    "UCX_TCP_CONN_NB": "y",  # A blocking connect stops the storage's event loop for two minutes if a firewall drops it.
    "UCX_TCP_USER_TIMEOUT": "30s",  # A transfer cannot be canceled, and TCP would retransmit for 15 minutes.
}

NAME_PREFIX = b"nixlSerDes|Agent"  # An agent's metadata begins with this, the length of its name in eight bytes, and the name.


def create_backend(original: Callable[..., None], *args: object, **kwargs: object) -> None:
    if importlib.util.find_spec("nixl") is None:  # LMCache reports that.
        return original(*args, **kwargs)
    with _sleeping_progress_thread(), _ucx_defaults():
        original(*args, **kwargs)


@contextmanager
def _sleeping_progress_thread() -> Iterator[None]:
    """NIXL's Python API always sets the delay to 0, which makes the thread spin."""
    bindings: Any = importlib.import_module("nixl._api").nixlBind
    original = bindings.nixlAgent

    def create_agent(name: str, config: Any) -> object:
        config.pthrDelay = PROGRESS_DELAY_MICROSECONDS
        return original(name, config)

    bindings.nixlAgent = create_agent
    try:
        yield
    finally:
        bindings.nixlAgent = original


@contextmanager
def _ucx_defaults() -> Iterator[None]:
    """UCX reads its variables while an agent is created. The user's own values take precedence."""
    unset = {name: value for name, value in UCX_DEFAULTS.items() if name not in os.environ}
    os.environ.update(unset)
    try:
        yield
    finally:
        for name in unset:
            del os.environ[name]


def add_agent(agent: Agent, metadata: bytes) -> bytes:
    """Begins to connect to another agent, and returns the name under which NIXL knows it.

    If the connection fails during that call, NIXL rejects the agent's name from then on. The agent then gets a random one.
    """
    try:
        return agent.add_remote_agent(metadata)
    except Exception:
        if not metadata.startswith(NAME_PREFIX):
            raise
    start = len(NAME_PREFIX) + 8
    end = min(start + int.from_bytes(metadata[start - 8:start], "little"), len(metadata))
    return agent.add_remote_agent(metadata[:start] + secrets.token_hex(len(metadata))[:end - start].encode() + metadata[end:])


def abort_sockets(metadata: bytes) -> None:
    """Shuts down UCX's TCP connections to the agent with this metadata, which fails the operations that wait for them.

    If a peer accepts a connection but cannot connect back, UCX waits for its answer forever, and NIXL cannot close such an endpoint.
    """
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # It has been closed, or is not a connected TCP socket.
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                # These arguments leave the socket's mode as it is, and make room for either kind of address.
                with socket.socket(socket.AF_INET6, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, 0, os.dup(int(name))) as candidate:
                    if _leads_to(candidate, metadata):
                        candidate.shutdown(socket.SHUT_RDWR)


def _leads_to(candidate: socket.socket, metadata: bytes) -> bool:
    """UCX's sockets have the timeout of UCX_DEFAULTS. The metadata has the ports on which the agent listens, and its public addresses."""
    if not candidate.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT):
        return False
    host, port, *_ = candidate.getpeername()
    address = ipaddress.ip_address(host)
    return port.to_bytes(2, "big") in metadata and (address.is_loopback or address.packed in metadata)
