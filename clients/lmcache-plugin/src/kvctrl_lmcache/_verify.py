"""Tells kvctrld verify which engine has served its request, and how much of it LMCache has loaded.

vLLM's own counters cover all requests, so they cannot tell that on a busy engine. Other requests get no report.
"""

import uuid
from collections.abc import Callable

from ._lmcache import Connector, Request, Scheduler
from ._peers import _setting
from ._sharing import _scope

REPORT = "kvctrl_verify"  # in the kv_transfer_params of the response

_process = uuid.uuid4().hex  # It tells engines apart even if they share an MP server.


def update_state_after_alloc(original: Callable[..., None], connector: Connector, request: Request, num_external_tokens: int) -> None:
    """Records an in-process load. If it fails, so does the request. The MP connector reports its loads itself, in cached_token_stats."""
    if _scope.tenant_of(request) == _scope.VERIFY_TENANT:
        request.kvctrl_load = {"instance_id": connector.config.lmcache_instance_id, "loaded_tokens": num_external_tokens}
        if _setting.reads_peers(connector.config):
            request.kvctrl_load["reads_peers"] = True
    original(connector, request, num_external_tokens)


def connector_finished(original: Callable[..., tuple[bool, dict[str, object] | None]], scheduler: Scheduler,
                       request: Request) -> tuple[bool, dict[str, object] | None]:
    keeps_blocks, parameters = original(scheduler, request)
    if _scope.tenant_of(request) == _scope.VERIFY_TENANT:
        parameters = {**(parameters or {}), REPORT: {"process": _process, **getattr(request, "kvctrl_load", {})}}
    return keeps_blocks, parameters
