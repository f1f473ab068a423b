"""Turns enable_async_loading off.

With that setting, LMCache releases every loaded page twice, which crashes the engine or gives it another prompt's KV cache.
"""

import logging

from .._lmcache import Config

_logger = logging.getLogger(__package__)


def replace_async_loading(config: Config) -> None:
    if config.enable_async_loading:
        config.enable_async_loading = False
        _logger.warning("kvctrl-lmcache has turned off LMCache's asynchronous loading, which gives wrong answers")
