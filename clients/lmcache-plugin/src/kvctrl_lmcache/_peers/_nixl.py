"""Configures the NIXL agent of the P2P backend. Other agents in the process, such as that of vLLM's NIXL connector, keep their defaults."""

import importlib
import importlib.util
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

# Events wake NIXL's progress thread at once. It also wakes after this delay, in case UCX has missed one.
PROGRESS_DELAY_MICROSECONDS = 10_000

UCX_DEFAULTS = {
    "UCX_TCP_CONN_NB": "y",  # A blocking connect stops the storage's event loop for two minutes if a firewall drops it.
    "UCX_TCP_USER_TIMEOUT": "30s",  # A transfer cannot be canceled, and TCP would retransmit for 15 minutes.
}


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
