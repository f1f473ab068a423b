"""Tells kvctrld verify which engine has served its request, and how much of it LMCache has loaded.

vLLM's own counters cover all requests, so they cannot tell that on a busy engine. Other requests get no report.
"""

import uuid
from collections.abc import Callable

from ._lmcache import Connector, MPConnector, Request, Scheduler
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
        if setting := _setting_against_stores(connector):
            request.kvctrl_load["no_stores"] = setting
    original(connector, request, num_external_tokens)


def update_mp_state_after_alloc(original: Callable[..., None], connector: MPConnector, request: Request, *args: object, **kwargs: object) -> None:
    if _scope.tenant_of(request) == _scope.VERIFY_TENANT and (connector.lazy_offload or not connector._can_store):
        request.kvctrl_load = {"no_stores": "lmcache.mp.lazy_offload" if connector._can_store else "kv_role kv_consumer"}
    original(connector, request, *args, **kwargs)


def _setting_against_stores(connector: Connector) -> str | None:
    """Returns the setting that keeps the engine from caching the prompts of kvctrld verify, if there is one."""
    config = connector.config
    settings = {
        "kv_role kv_consumer": connector.kv_role == "kv_consumer",
        "LMCACHE_FORCE_SKIP_SAVE": connector.force_skip_save,
        "a negative priority_limit": (config.priority_limit or 0) < 0,
        "enable_pd": config.enable_pd,
    }
    return next((name for name, is_set in settings.items() if is_set), None)


def connector_finished(original: Callable[..., tuple[bool, dict[str, object] | None]], scheduler: Scheduler,
                       request: Request) -> tuple[bool, dict[str, object] | None]:
    keeps_blocks, parameters = original(scheduler, request)
    if _scope.tenant_of(request) == _scope.VERIFY_TENANT:
        parameters = {**(parameters or {}), REPORT: {"process": _process, **getattr(request, "kvctrl_load", {})}}
    return keeps_blocks, parameters
