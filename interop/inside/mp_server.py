"""Starts LMCache's own MP server (`lmcache server`), with one more route on its HTTP API: the keys that it holds.

Runs inside the virtual environment. The route is in mp_held.py.

INTEROP_NAMES is what a name server would answer: host names, each with its addresses, as JSON.
"""

import json
import os
import socket
from typing import Any

import mp_held  # noqa: F401
from lmcache.cli.main import main

names: dict[str, list[str]] = json.loads(os.environ["INTEROP_NAMES"])
getaddrinfo = socket.getaddrinfo


def resolve(host: Any, port: Any, *args: Any, **more: Any) -> list[Any]:
    name = host.decode() if isinstance(host, bytes) else host
    return [answer for address in names.get(name, [host]) for answer in getaddrinfo(address, port, *args, **more)]


socket.getaddrinfo = resolve
main()
