"""Stops an engine that uses LMCache, but that the plugin cannot repair."""

import logging
import os
from collections.abc import Callable
from typing import NoReturn

from . import _upstream
from ._lmcache import Config, Engine, VllmConfig

UNINSTALL = "To run without the repairs, and with the risk of wrong answers, uninstall kvctrl-lmcache"
CONNECTORS = 'Set "kv_connector" to "LMCacheConnectorV1" or "LMCacheMPConnector"'

_logger = logging.getLogger(__package__)


def refuse(reason: str) -> NoReturn:
    message = f"kvctrl-lmcache: {reason}"
    _logger.error(message)  # LMCache's shutdown can abort the process before vLLM prints the error.
    raise ValueError(message)


def unsupported_release() -> str | None:
    """Returns the reason why the plugin cannot repair the installed LMCache, and the way out."""
    version, release = _upstream.version("lmcache"), _upstream.installed()
    if version != release.lmcache:
        pairs = ", or ".join(f"LMCache {other.lmcache} with vLLM {other.vllm[0]}" for other in _upstream.RELEASES)
        successor = next((other for other in _upstream.RELEASES if version.startswith(other.replaces)), None)
        remedy = f"Upgrade it with: {_install_command(successor)}" if successor else f"Install {pairs}"
        return f"the plugin cannot repair the installed version of LMCache ({version}). {remedy}. {UNINSTALL}"
    if release.in_process is None and _upstream.version("lmcache_inprocess") != "none":
        return (f"the package lmcache_inprocess has replaced the files of LMCache {version}, so the plugin cannot repair them. "
                f"Uninstall it, and reinstall LMCache. {UNINSTALL}")
    return None


def check_release(is_in_process: bool) -> None:
    """An engine with an MP server does not use lmcache_inprocess, so it may have any version of that, or none."""
    if reason := unsupported_release():
        refuse(reason)
    release = _upstream.installed()
    if is_in_process and release.in_process and (version := _upstream.version("lmcache_inprocess")) != release.in_process:
        refuse(f"with LMCache {release.lmcache}, in-process mode needs lmcache_inprocess {release.in_process}, but this engine has {version}. "
               f"Install it with: {_install_command(release)}")


def _install_command(release: _upstream.Release) -> str:
    return f"pip install lmcache=={release.lmcache} lmcache_inprocess=={release.in_process}"


def uses_lmcache(connector: type) -> bool:
    """Reports whether a KV connector is one of LMCache's or of vLLM's for LMCache, or a subclass or copy of one."""
    return any("lmcache" in kind.__name__.lower() or kind.__module__.startswith("lmcache") for kind in connector.__mro__)


def check_connector(connector: type, config: VllmConfig) -> None:
    """Refuses vLLM's own copies of LMCache's connectors, which no repair reaches."""
    names = {kind.__name__ for kind in connector.__mro__}
    if "LMCacheConnectorV1" in names and config.kv_transfer_config.get_from_extra_config("use_native", False):
        refuse("use_native selects vLLM's own copy of LMCache's connector, which the plugin does not repair. "
               "Remove use_native from kv_connector_extra_config")
    if "LMCacheMPConnectorUpstream" in names:
        remedy = ("Unset LMCACHE_USE_UPSTREAM_MP" if os.environ.get("LMCACHE_USE_UPSTREAM_MP") else
                  f"{CONNECTORS}. If it is, vLLM has logged why it cannot import LMCache's connector")
        refuse(f"this engine uses vLLM's own copy of LMCache's MP connector, which the plugin does not repair. {remedy}")


def check_engine(original: Callable[..., None], engine: Engine, config: Config, *args: object, **kwargs: object) -> None:
    """Applies to programs other than vLLM. There, the plugin has already replaced this setting with its own reads from peers."""
    if config.enable_async_loading:
        refuse("enable_async_loading gives wrong answers, because LMCache then releases each page twice. Remove it from lmcache.yaml")
    original(engine, config, *args, **kwargs)
