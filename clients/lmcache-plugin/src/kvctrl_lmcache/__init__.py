"""Repairs move, compress and decompress in engines with in-process LMCache."""

import functools
import importlib.metadata
import logging
from types import ModuleType
from typing import Any

from . import _address
from ._hooks import after_import, wrap

__version__ = "0.11.0.dev0"
__all__ = ["install"]

# The tested LMCache releases, and the package that holds the in-process engine in each.
_PACKAGES = {"0.5.6": "lmcache.v1", "0.5.7.post1": "lmcache.inprocess.v1"}

_logger = logging.getLogger(__name__)


@functools.cache
def install() -> bool:
    """Enables the plugin, and reports whether it supports the installed LMCache. Call it before creating the engine.

    vLLM calls this in all of its processes, so it does not import LMCache. The repairs are applied when a process
    creates an in-process engine.
    """
    try:
        version = importlib.metadata.version("lmcache")
    except importlib.metadata.PackageNotFoundError:
        version = "none"
    if version not in _PACKAGES:
        _logger.warning("kvctrl-lmcache is inactive: it supports LMCache %s, but found %s", " and ".join(_PACKAGES), version)
        return False
    _address.configured()  # LMCache would catch a later error, and run without a cache.

    def create_engine(original: Any, *args: Any, **kwargs: Any) -> None:
        _activate(_PACKAGES[version])
        original(*args, **kwargs)

    def watch(module: ModuleType) -> None:
        module.LMCacheEngine.__init__ = wrap(module.LMCacheEngine.__init__, create_engine)

    after_import(f"{_PACKAGES[version]}.cache_engine", watch)
    return True


@functools.cache
def _activate(package: str) -> None:
    try:
        from lmcache.logging import init_logger

        from . import _repairs

        repairs = _repairs.prepare(package)
    except (ImportError, AttributeError) as error:
        _logger.warning("kvctrl-lmcache is inactive: this LMCache differs from the tested release: %s", error)
        return
    for owner, name, replacement in repairs:
        setattr(owner, name, replacement)
    init_logger(__name__).info("kvctrl-lmcache %s is active", __version__)
