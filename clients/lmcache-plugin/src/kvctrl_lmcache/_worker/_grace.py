"""Gives an engine with in-process LMCache the time to deregister.

With the default of --shutdown-timeout, vLLM's API server sends SIGKILL to its engine processes right after SIGTERM, so no
connector is ever shut down. This repair runs in the API server, which does not import LMCache.
"""

from collections.abc import Callable, Mapping
from typing import Any

from .. import _activation
from .._patches import When

GRACE_SECONDS = 5.0  # what vLLM allows if it has no timeout at all


def launch(original: Callable[..., None], *args: object, **kwargs: object) -> None:
    transfer = getattr(kwargs.get("vllm_config"), "kv_transfer_config", None)
    if transfer and _is_in_process(vars(transfer)):
        _activation.reach(When.LAUNCH)
    original(*args, **kwargs)


def _is_in_process(transfer: Mapping[str, Any]) -> bool:
    """Reports whether a --kv-transfer-config names one of the in-process connectors, perhaps inside a MultiConnector."""
    inner = (transfer.get("kv_connector_extra_config") or {}).get("connectors", [])
    return str(transfer.get("kv_connector")).startswith("LMCacheConnectorV1") or any(map(_is_in_process, inner))


def shutdown(original: Callable[..., None], processes: object, timeout: float | None = None) -> None:
    original(processes, timeout=GRACE_SECONDS if timeout == 0 else timeout)
