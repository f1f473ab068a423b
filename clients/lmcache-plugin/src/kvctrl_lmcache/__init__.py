"""Repairs the bugs of LMCache that give wrong answers, crash an engine or use up its cache, and adds pins that end and reads from peers."""

import functools
import logging

from . import _refusals, _upstream
from ._worker import _address

__version__ = "0.18.0.dev0"
__all__ = ["install"]

_logger = logging.getLogger(__name__)


@functools.cache
def install() -> bool:
    """Enables the plugin, and reports whether it supports the installed LMCache. Call it before creating the engine.

    vLLM calls this in all of its processes, so it does not import LMCache. When a process creates an in-process engine, or a connector
    for either mode, the plugin applies all of its repairs, or raises a ValueError. Other programs run unchanged.
    """
    from . import _activation  # It needs __version__.

    is_supported = _refusals.unsupported_release() is None
    _activation.watch_imports(is_supported)
    if not is_supported:
        return False
    release, vllm = _upstream.installed(), _upstream.version("vllm")
    if vllm not in ("none", *release.vllm):
        _logger.warning("kvctrl-lmcache has not been tested with vLLM %s, and may overlook a reason not to share a cache. With LMCache %s, "
                        "use vLLM %s", vllm, release.lmcache, " or ".join(release.vllm))
    _address.configured()  # LMCache would catch a later error, and run without a cache.
    return True
