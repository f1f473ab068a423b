"""Works around NIXL and UCX for the P2P backend's agent. Other agents, such as that of vLLM's NIXL connector, keep their defaults."""

import importlib.util
import ipaddress
import os
import secrets
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from .. import _upstream
from .._lmcache import Agent

# Events wake NIXL's progress thread at once. It also wakes after this delay, in case UCX has missed one.
PROGRESS_DELAY_MICROSECONDS = 100_000

UCX_DEFAULTS = {
    "UCX_TCP_CONN_NB": "y",  # A blocking connect stops the storage's event loop for two minutes if a firewall drops it.
    "UCX_TCP_USER_TIMEOUT": "30s",  # A transfer cannot be canceled, and TCP would retransmit for 15 minutes.
    # Despite its name, this counts the first attempt. A peer that is still connecting leaks a socket for each further one.
    "UCX_TCP_MAX_CONN_RETRIES": "1",
    "UCX_KEEPALIVE_INTERVAL": "5s",  # Only this check finds out that the peer has lost the connection for its responses.
}
KEEPALIVE_SECONDS = 10  # between TCP's probes of an idle connection

NAME_PREFIX = b"nixlSerDes|Agent"  # An agent's metadata begins with this, the length of its name in eight bytes, and the name.
MEMORY_TAG = b"MemSection"  # It follows the address.
REJECTION_SECONDS = 0.005  # several round trips in a data center


def create_backend(original: Callable[..., None], *args: object, **kwargs: object) -> None:
    if importlib.util.find_spec("nixl") is None:  # LMCache reports that.
        return original(*args, **kwargs)
    with _sleeping_progress_thread(), _ucx_defaults():
        original(*args, **kwargs)


@contextmanager
def _sleeping_progress_thread() -> Iterator[None]:
    """NIXL's Python API always sets the delay to 0, which makes the thread spin."""
    bindings = _upstream.get("nixlBind")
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

    If a connection fails while NIXL loads the peer's memory, it is never closed. NIXL then rejects the agent's name, and UCX lets one of
    that peer's later connections hang. The memory is therefore loaded only after a firewall has had time to reject the connection.
    """
    address, tag, memory = metadata.partition(MEMORY_TAG)
    if not address.startswith(NAME_PREFIX) or not tag:
        return agent.add_remote_agent(metadata)
    _, _, no_memory = agent.get_partial_agent_metadata(_upstream.get("nixlBind").nixlRegDList(agent.nixl_mems["DRAM"])).partition(tag)
    try:
        name = agent.add_remote_agent(address + tag + no_memory)
    except Exception:
        address = _with_random_name(address)
        name = agent.add_remote_agent(address + tag + no_memory)
    time.sleep(REJECTION_SECONDS)
    try:
        agent.send_notif(name, b"")  # It raises an error if the connection has failed.
    except Exception:
        agent.remove_remote_agent(name)
        raise
    return agent.add_remote_agent(address + tag + memory)


def _with_random_name(metadata: bytes) -> bytes:
    start = len(NAME_PREFIX) + 8
    end = min(start + int.from_bytes(metadata[start - 8:start], "little"), len(metadata))
    return metadata[:start] + secrets.token_hex(len(metadata))[:end - start].encode() + metadata[end:]


def enable_keepalive(metadata: bytes) -> None:
    """Turns on TCP's keepalive for the connections that the local agent with this metadata accepts. They inherit it from its listeners.

    UCX does so only for those that it opens, and would keep the others forever after the peer's machine has vanished.
    """
    def enable(candidate: socket.socket) -> None:
        if candidate.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN) and _is_listed(candidate.getsockname(), metadata):
            candidate.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_SECONDS)
            candidate.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_SECONDS)
            candidate.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    _for_each_tcp_socket(enable)


def abort_sockets(metadata: bytes) -> None:
    """Shuts down UCX's TCP connections to the agent with this metadata, which fails the operations that wait for them.

    If a peer accepts a connection but cannot connect back, UCX waits for its answer forever, and NIXL cannot close such an endpoint.
    """
    def abort(candidate: socket.socket) -> None:
        is_of_ucx = candidate.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)  # See UCX_DEFAULTS.
        if is_of_ucx and _is_listed(candidate.getpeername(), metadata):
            candidate.shutdown(socket.SHUT_RDWR)

    _for_each_tcp_socket(abort)


def _for_each_tcp_socket(visit: Callable[[socket.socket], None]) -> None:
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # It has been closed, or is not connected.
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                # These arguments leave the socket's mode as it is, and make room for either kind of address.
                with socket.socket(socket.AF_INET6, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, 0, os.dup(int(name))) as candidate:
                    if candidate.getsockopt(socket.SOL_SOCKET, socket.SO_PROTOCOL) == socket.IPPROTO_TCP:
                        visit(candidate)


def _is_listed(endpoint: tuple[str, int], metadata: bytes) -> bool:
    """An agent's metadata has the ports on which it listens, and its public addresses."""
    address, port = ipaddress.ip_address(endpoint[0]), endpoint[1]
    return port.to_bytes(2, "big") in metadata and (address.is_loopback or address.packed in metadata)
