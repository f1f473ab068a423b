"""What can stand between an engine and its MP server: a Kubernetes Service, as in the chart, or a proxy."""

import contextlib
import shutil
import socket
import subprocess
import threading
from collections.abc import Iterator, Sequence

from processes import CannotHave

SERVER_PORT, PROXY_PORT = 5555, 5556

# What a Service without an endpoint does with a packet: kube-proxy rejects it, or drops it if the traffic policy is Local, and OVN resets it.
REJECT, DROP, RESET = ("REJECT",), ("DROP",), ("REJECT", "--reject-with", "tcp-reset")


class Service:
    """Firewall rules in the test's network namespace. They also cut open connections, in both directions, as when a node forgets those."""

    port = SERVER_PORT

    def __init__(self, host: str, verdict: Sequence[str]) -> None:
        self._verdict = verdict[-1]
        self._rules = (("INPUT", "-p", "tcp", "-s", host, "--sport", str(SERVER_PORT), "!", "--tcp-flags", "RST", "RST", "-j", "DROP"),
                       ("INPUT", "-p", "tcp", "-d", host, "--dport", str(SERVER_PORT), "-j", *verdict))

    def __str__(self) -> str:
        return f"a Service with the verdict {self._verdict}"

    @contextlib.contextmanager
    def cut(self) -> Iterator[None]:
        self._change_rules("-A")
        try:
            yield
        finally:
            self._change_rules("-D")

    def _change_rules(self, action: str) -> None:
        if not (iptables := shutil.which("iptables", path="/usr/sbin:/sbin:/usr/bin")):
            raise CannotHave("iptables is not installed")
        for rule in self._rules:
            subprocess.run([iptables, action, *rule], check=True)


class Proxy:
    """Forwards connections to an MP server. Its threads end with the test."""

    port = PROXY_PORT

    def __init__(self, host: str) -> None:
        self._host = host
        self._sockets: list[socket.socket] = []
        threading.Thread(target=self._accept, args=(socket.create_server((host, PROXY_PORT)),), daemon=True).start()

    def __str__(self) -> str:
        return "a proxy"

    @contextlib.contextmanager
    def cut(self) -> Iterator[None]:
        """Closes the open connections. It accepts new ones, even if the server does not."""
        sockets, self._sockets = self._sockets, []
        for end in sockets:
            _shut_down(end)
        yield

    def _accept(self, listener: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=(listener.accept()[0],), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client, contextlib.suppress(OSError), socket.create_connection((self._host, SERVER_PORT)) as server:
            self._sockets += client, server
            threading.Thread(target=_forward, args=(server, client), daemon=True).start()
            _forward(client, server)


def _forward(source: socket.socket, destination: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            destination.sendall(data)
    _shut_down(destination)


def _shut_down(end: socket.socket) -> None:
    with contextlib.suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)
