"""Repairs the bugs of LMCache that give wrong answers, crash an engine or use up its cache, and adds pins that end and reads from peers."""

import functools
import importlib.metadata
import logging
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Literal

from ._hooks import after_import, wrap
from ._peers import _metrics
from ._worker import _address, _grace

__version__ = "0.16.0.dev0"
__all__ = ["install"]

# The tested LMCache releases, and the package that holds in-process mode in each.
_PACKAGES = {"0.5.6": "lmcache", "0.5.7.post1": "lmcache.inprocess"}
_TESTED_VLLM = {"0.5.6": ["0.32.0"], "0.5.7.post1": ["0.33.0", "0.36.0"]}
_CONNECTOR = "integration.vllm.vllm_v1_adapter"
_RISK = "Cache hits can give wrong answers, which kvctrld verify checks"

_Mode = Literal["in-process", "mp"]

_logger = logging.getLogger(__name__)


@functools.cache
def install() -> bool:
    """Enables the plugin, and reports whether it supports the installed LMCache. Call it before creating the engine.

    vLLM calls this in all of its processes, so it does not import LMCache. The repairs are applied when a process
    creates an in-process engine, or a connector for either mode.
    """
    version = _version("lmcache")
    if version not in _PACKAGES:
        _logger.warning("kvctrl-lmcache is inactive: it supports LMCache %s, but found %s. %s", " and ".join(_PACKAGES), version, _RISK)
        return False
    if _version("lmcache_inprocess") != "none":
        _logger.warning("kvctrl-lmcache is inactive: the package lmcache_inprocess has replaced the files of LMCache %s. %s", version, _RISK)
        return False
    if _version("vllm") not in ("none", *_TESTED_VLLM[version]):
        _logger.warning("kvctrl-lmcache has not been tested with vLLM %s, and may overlook a reason not to share a cache. With LMCache %s, "
                        "use vLLM %s", _version("vllm"), version, " or ".join(_TESTED_VLLM[version]))
    _address.configured()  # LMCache would catch a later error, and run without a cache.
    package = _PACKAGES[version]

    def watch(name: str, mode: _Mode, module: ModuleType) -> None:
        def create(original: Callable[..., None], *args: object, **kwargs: object) -> None:
            _activate(package, mode)
            original(*args, **kwargs)

        owner = getattr(module, name)
        owner.__init__ = wrap(owner.__init__, create)

    after_import(f"{package}.v1.cache_engine", functools.partial(watch, "LMCacheEngine", "in-process"))
    after_import(f"{package}.{_CONNECTOR}", functools.partial(watch, "LMCacheConnectorV1Impl", "in-process"))
    after_import("lmcache.integration.vllm.lmcache_mp_connector", functools.partial(watch, "LMCacheMPConnector", "mp"))
    after_import(_grace.MODULE, _grace.watch)
    for module in {f"{root}.integration.vllm.lmcache_connector_v1" for root in ("lmcache", package)}:
        after_import(module, functools.partial(_metrics.attach, "LMCacheConnectorV1Dynamic"))
    after_import("vllm.distributed.kv_transfer.kv_connector.v1.lmcache_connector", functools.partial(_metrics.attach, "LMCacheConnectorV1"))
    return True


def _version(package: str) -> str:
    """Omits a local version, such as the +rocm7.2 of a build for AMD GPUs."""
    try:
        return importlib.metadata.version(package).partition("+")[0]
    except importlib.metadata.PackageNotFoundError:
        return "none"


@functools.cache
def _activate(package: str, mode: _Mode) -> None:
    try:
        from lmcache.logging import init_logger

        from . import _repairs

        repairs = _repairs.of_mp_connector() if mode == "mp" else _repairs.of_engine(package)
        if mode == "in-process" and (connector := sys.modules.get(f"{package}.{_CONNECTOR}")):
            repairs += _repairs.of_connector(package, connector)
            if _version("lmcache") == "0.5.7.post1" and _version("vllm").startswith("0.36."):
                repairs += _repairs.for_vllm_0_36()
    except (ImportError, AttributeError) as error:
        _logger.warning("kvctrl-lmcache is inactive: this LMCache or vLLM differs from the tested release: %s. %s", error, _RISK)
        return
    for owner, name, replacement in repairs:
        setattr(owner, name, replacement)
    init_logger(__name__).info("kvctrl-lmcache %s is active", __version__)
