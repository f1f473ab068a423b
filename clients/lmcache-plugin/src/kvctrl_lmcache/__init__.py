"""Repairs the bugs of LMCache that give wrong answers, crash an engine or use up its cache, and adds pins that end and reads from peers."""

import functools
import importlib.metadata
import logging
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, Literal

from . import _refusals
from ._hooks import after_import, wrap
from ._lmcache import VllmConfig
from ._peers import _metrics
from ._sharing import _reset
from ._worker import _address, _grace

__version__ = "0.17.0.dev0"
__all__ = ["install"]

# The tested LMCache releases, and the package that holds in-process mode in each.
_PACKAGES = {"0.5.6": "lmcache", "0.5.7.post1": "lmcache.inprocess"}
_TESTED_VLLM = {"0.5.6": ["0.32.0"], "0.5.7.post1": ["0.33.0", "0.36.0"]}  # The first supports both modes.
_CONNECTOR = "integration.vllm.vllm_v1_adapter"
_VLLM_CONNECTORS = "vllm.distributed.kv_transfer.kv_connector"

_Part = Literal["engine", "connector", "mp"]

_logger = logging.getLogger(__name__)
_repaired: set[_Part] = set()
_connectors: list[str] = []  # the names of the KV connectors for LMCache that this process has created


@functools.cache
def install() -> bool:
    """Enables the plugin, and reports whether it supports the installed LMCache. Call it before creating the engine.

    vLLM calls this in all of its processes, so it does not import LMCache. When a process creates an in-process engine, or a connector
    for either mode, the plugin applies all of its repairs, or raises a ValueError. Other programs run unchanged.
    """
    def watch(name: str, part: _Part, module: ModuleType) -> None:
        def create(original: Callable[..., None], *args: object, **kwargs: object) -> None:
            _activate(part)
            original(*args, **kwargs)

        if owner := getattr(module, name, None):
            owner.__init__ = wrap(wrap(owner.__init__, _refusals.check_engine) if part == "engine" else owner.__init__, create)

    for package in _PACKAGES.values():
        after_import(f"{package}.v1.cache_engine", functools.partial(watch, "LMCacheEngine", "engine"))
        after_import(f"{package}.{_CONNECTOR}", functools.partial(watch, "LMCacheConnectorV1Impl", "connector"))
    after_import("lmcache.integration.vllm.lmcache_mp_connector", functools.partial(watch, "LMCacheMPConnector", "mp"))
    after_import(f"{_VLLM_CONNECTORS}.v1.base", _watch_connectors)
    after_import(f"{_VLLM_CONNECTORS}.factory", _watch_factory)
    if _obstacle():
        return False
    version = _version("lmcache")
    if _version("vllm") not in ("none", *_TESTED_VLLM[version]):
        _logger.warning("kvctrl-lmcache has not been tested with vLLM %s, and may overlook a reason not to share a cache. With LMCache %s, "
                        "use vLLM %s", _version("vllm"), version, " or ".join(_TESTED_VLLM[version]))
    _address.configured()  # LMCache would catch a later error, and run without a cache.
    _reset.watch_start()
    after_import(_grace.MODULE, _grace.watch)
    for package in _PACKAGES.values():
        after_import(f"{package}.integration.vllm.lmcache_connector_v1", functools.partial(_metrics.attach, "LMCacheConnectorV1Dynamic"))
    after_import(f"{_VLLM_CONNECTORS}.v1.lmcache_connector", functools.partial(_metrics.attach, "LMCacheConnectorV1"))
    return True


def _version(package: str) -> str:
    """Omits a local version, such as the +rocm7.2 of a build for AMD GPUs."""
    try:
        return importlib.metadata.version(package).partition("+")[0]
    except importlib.metadata.PackageNotFoundError:
        return "none"


def _obstacle() -> str | None:
    """Returns the reason why the plugin cannot repair the installed LMCache, and the way out."""
    version = _version("lmcache")
    if version not in _PACKAGES:
        pairs = ", or ".join(f"LMCache {lmcache} with vLLM {vllm[0]}" for lmcache, vllm in reversed(_TESTED_VLLM.items()))
        return f"the plugin cannot repair the installed version of LMCache ({version}). Install {pairs}. {_refusals.UNINSTALL}"
    if _version("lmcache_inprocess") != "none":
        return (f"the package lmcache_inprocess has replaced the files of LMCache {version}, so the plugin cannot repair them. "
                f"Uninstall it, and reinstall LMCache. {_refusals.UNINSTALL}")
    return None


def _watch_connectors(module: ModuleType) -> None:
    """Checks each KV connector before it does anything, including those inside a MultiConnector."""
    def create(original: Callable[..., None], connector: object, vllm_config: VllmConfig, *args: object, **kwargs: object) -> None:
        original(connector, vllm_config, *args, **kwargs)
        if not _refusals.uses_lmcache(type(connector)):
            return
        if reason := _obstacle():
            _refusals.refuse(reason)
        _refusals.check_connector(type(connector), vllm_config)
        _connectors.append(type(connector).__name__)
        if any(kind.__name__ == "LMCacheConnectorV1" for kind in type(connector).__mro__):
            # LMCache 0.5.7 has moved this module, and vLLM still imports it by its old name.
            sys.modules[f"lmcache.{_CONNECTOR}"] = importlib.import_module(f"{_PACKAGES[_version('lmcache')]}.{_CONNECTOR}")

    if base := getattr(module, "KVConnectorBase_V1", None):
        base.__init__ = wrap(base.__init__, create)


def _watch_factory(module: ModuleType) -> None:
    """Refuses any other connector for LMCache that has started without the repairs, such as a copy in another package."""
    def create(original: Callable[..., object], *args: object, **kwargs: object) -> object:
        connector = original(*args, **kwargs)
        if _connectors and _repaired.isdisjoint(("connector", "mp")):
            _refusals.refuse(f"the connector {_connectors[0]} does not build on LMCache's own, so the plugin cannot repair it. "
                             f"{_refusals.CONNECTORS}, without kv_connector_module_path. {_refusals.UNINSTALL}")
        return connector

    factory: Any = getattr(module, "KVConnectorFactory", None)
    if hasattr(factory, "create_connector"):
        factory.create_connector = classmethod(wrap(factory.create_connector.__func__, create))


def _activate(part: _Part) -> None:
    """Applies the repairs of a part of LMCache, unless the process already has them."""
    if reason := _obstacle():
        _refusals.refuse(reason)
    version = _version("lmcache")
    package = _PACKAGES[version]
    connector = sys.modules.get(f"{package}.{_CONNECTOR}")
    parts: set[_Part] = {"mp"} if part == "mp" else {"engine", "connector"} if connector else {"engine"}
    if not (parts := parts - _repaired):
        return
    try:
        from lmcache.logging import init_logger

        from . import _repairs

        repairs = _repairs.of_mp_connector() if "mp" in parts else []
        if "engine" in parts:
            repairs += _repairs.of_engine(package)
        if "connector" in parts and connector:
            repairs += _repairs.of_connector(package, connector)
            if version == "0.5.7.post1" and _version("vllm").startswith("0.36."):
                repairs += _repairs.for_vllm_0_36()
    except (ImportError, AttributeError) as error:
        _refusals.refuse(f"the plugin cannot repair this engine, because LMCache or vLLM lacks something that it needs: {error}. "
                         f"Install the unmodified releases of LMCache {version} and vLLM {_TESTED_VLLM[version][0]}. {_refusals.UNINSTALL}")
    for owner, name, replacement in repairs:
        setattr(owner, name, replacement)
    _repaired.update(parts)
    init_logger(__name__).info("kvctrl-lmcache %s is active", __version__)
