"""Lets the scheduler look up the chunks of ranks on other machines.

LMCache reaches every rank through a Unix socket, so each lookup would stop the engine until it times out, and then miss. When the
engine starts, the scheduler tries those sockets. Only the ranks that it cannot reach open a TCP port, whichever executor has
placed them.
"""

import queue
import socket
from collections.abc import Callable
from concurrent.futures import Future
from typing import NamedTuple

from .. import _upstream
from .._lmcache import Engine, Executor, LookupReceiver, LookupSender, LookupSocket, LookupTarget, Metadata, RankWorker
from .._refusals import refuse

CONNECT_SECONDS = 30.0


class Address(NamedTuple):
    host: str
    port: int  # 0 asks for any free one

    def url(self) -> str:
        return f"tcp://[{self.host}]:{self.port}" if ":" in self.host else f"tcp://{self.host}:{self.port}"


_new_senders: list[LookupSender] = []  # in the scheduler: the starting engine's lookup transport, if it has one
_own_ranks: set[int] = set()  # in a rank that takes lookups: its number
_binds: queue.SimpleQueue[tuple[str, Future[int]]] = queue.SimpleQueue()  # a host, and the port that is opened on it


def create_sender(original: Callable[..., None], sender: LookupSender, *args: object, **kwargs: object) -> None:
    sender.kvctrl_addresses = {}
    original(sender, *args, **kwargs)
    _new_senders[:] = [sender]


def create_socket(original: Callable[..., LookupSocket], sender: LookupSender, target: LookupTarget) -> LookupSocket:
    """LMCache also calls this after each timeout."""
    created = original(sender, target)
    if address := sender.kvctrl_addresses.get(target.rank):
        created.disconnect(f"ipc://{target.socket_path}")
        created.ipv6 = ":" in address.host
        created.connect(address.url())
    return created


def connect(executor: Executor) -> None:
    """Call it in the scheduler, once all ranks have their connectors."""
    if not _new_senders:
        return
    sender = _new_senders.pop()
    ranks = [target.rank for target in sender.socket_params if not _is_on_this_machine(target)]
    if not ranks:
        return
    for addresses in executor.collective_rpc(listen, args=(ranks,)):
        sender.kvctrl_addresses |= addresses
    for rank, address in sender.kvctrl_addresses.items():
        _check_reachable(rank, address)
    sender._recreate_all_sockets()


def _is_on_this_machine(target: LookupTarget) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(target.socket_path) == 0


def _check_reachable(rank: int, address: Address) -> None:
    try:
        socket.create_connection(address, CONNECT_SECONDS).close()
    except OSError as error:
        refuse(f"every lookup would time out, because the scheduler cannot reach rank {rank} at {address.url()}: {error}. "
               "Set VLLM_HOST_IP on that machine, and allow all TCP ports between the engine's machines")


# The remaining functions run on each rank.


def create_server(original: Callable[..., None], server: object, engine: Engine, metadata: Metadata, transport: LookupReceiver) -> None:
    original(server, engine, metadata, transport)
    _own_ranks.add(metadata.worker_id)


def listen(_worker: RankWorker, ranks: list[int]) -> dict[int, Address]:
    """If this is one of the ranks, opens a port on the address that vLLM uses between its machines."""
    addresses = {}
    for rank in _own_ranks.intersection(ranks):
        host = _upstream.get("get_ip")()
        port: Future[int] = Future()
        _binds.put((host, port))
        addresses[rank] = Address(host, port.result(CONNECT_SECONDS))
        _upstream.get("init_logger")(__name__).info("rank %d takes its lookups at %s", rank, addresses[rank].url())
    return addresses


def recv_request(original: Callable[..., object], receiver: LookupReceiver) -> object:
    """Opens the port, because only this thread may use the socket. It gets here at least once a second."""
    if not _binds.empty():
        host, port = _binds.get()
        try:
            receiver.socket.ipv6 = ":" in host
            receiver.socket.bind(Address(host, 0).url())
            port.set_result(int(receiver.socket.last_endpoint.rpartition(b":")[2]))
        except Exception as error:
            port.set_exception(error)
    return original(receiver)
