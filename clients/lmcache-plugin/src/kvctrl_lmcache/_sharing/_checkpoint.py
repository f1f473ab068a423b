"""Identifies the files from which a rank has loaded its weights.

Unlike a checksum of the weights in memory, their digest depends on neither the GPU nor the parallelism. It is computed in the
background while vLLM loads and compiles the model, so both read the files through the same page cache.
"""

import concurrent.futures
import importlib
import logging
import os
import re
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from .. import _upstream
from .._cache import _lookups
from .._lmcache import VllmConfig
from .._restarts import _setting
from . import _digests

# With these values of --load-format, the weights come from the files that the loader lists, and from nowhere else.
FORMATS = "auto", "hf", "safetensors", "fastsafetensors", "instanttensor", "mistral", "pt", "runai_streamer"
STORE_SETTINGS = "remote_url", "remote_storage_plugins", "storage_plugins", "gds_path", "maru_path"
BACKGROUND_SHARE = 0.5  # of the cores, if the start does not wait for the result
MP_CONNECTOR = re.compile(r"lmcache[._]?mp", re.IGNORECASE)  # its name, its module, or one of its options

_logger = logging.getLogger(__package__)


class _Source:
    """The files of a model, or of a part with a checkpoint of its own, such as a draft model."""

    def __init__(self, paths: list[str]) -> None:
        self._files = _digests.examine(sorted(paths))
        self._is_local = 0 < len(self._files) == len(paths)  # They can be in a bucket.
        self._digest: concurrent.futures.Future[str] | None = None

    def start(self, core_share: float = 1) -> concurrent.futures.Future[str]:
        """The thread ends with the hashing, or with the process."""
        if self._digest is None:
            self._digest = concurrent.futures.Future()
            threading.Thread(target=self._hash, args=(self._digest, core_share), name="kvctrl-checkpoint", daemon=True).start()
        return self._digest

    def digest(self) -> str:
        """Returns an empty string unless the files are still those that the loader has read."""
        digest = self.start().result()
        if digest and not _digests.are_unchanged(self._files):
            _logger.warning("kvctrl-lmcache: the model's files have changed during the start, so they do not identify its weights")
            return ""
        return digest

    def _hash(self, result: concurrent.futures.Future[str], core_share: float) -> None:
        digest = ""
        try:
            digest = _digests.once_per_node(self._files, core_share) if self._is_local else ""
        except OSError as error:
            _logger.warning("kvctrl-lmcache cannot identify the weights by their files: %s", error)
        finally:
            result.set_result(digest)


_sources: list[_Source] = []  # of the engine that this process is starting
_loading: ContextVar[VllmConfig | None] = ContextVar("loading", default=None)


def load_model(original: Callable[..., object], loader: object, vllm_config: VllmConfig, *args: object, **kwargs: object) -> object:
    """Other loads are updates in place, which the checksum identifies."""
    with _lookups.setting(_loading, vllm_config if vllm_config.kv_transfer_config is not None else None):
        return original(loader, vllm_config, *args, **kwargs)


def prepare_weights(original: Callable[..., Any], loader: Any, *args: object, **kwargs: object) -> object:
    """Records the files that vLLM's loader is about to read. The default loader returns them as the second of several values."""
    result = original(loader, *args, **kwargs)
    if config := _loading.get():
        is_known = loader.load_config.load_format in FORMATS
        _sources.append(source := _Source(list(result[1] if isinstance(result, tuple) else result) if is_known else []))
        connector = _describe_connector(config)
        if MP_CONNECTOR.search(connector) or ("lmcache" in connector.lower() and _has_any(config, STORE_SETTINGS)):
            source.start()
        elif "lmcache" in connector.lower() and _setting.is_enabled() and _has_any(config, ("local_disk",)):
            source.start(BACKGROUND_SHARE)
    return result


def identify(config: VllmConfig, is_needed: bool) -> list[str]:
    """Returns the digest of each source, or nothing if any is unknown."""
    identify_now = identify_later(config)
    return identify_now() if is_needed else []


def identify_later(config: VllmConfig) -> Callable[[], list[str]]:
    """Returns a function that is like identify, and that any thread may call."""
    sources, _sources[:] = _sources.copy() if config.load_config.load_format in FORMATS else [], []

    def wait() -> list[str]:
        digests = [source.digest() for source in sources]
        return digests if all(digests) else []

    return wait


def uses_mp_server(config: VllmConfig) -> bool:
    """The connector does not exist yet. It can be a subclass with a name of its own, or one of several in a MultiConnector."""
    if config.kv_transfer_config is None or config.kv_transfer_config.kv_connector is None:
        return False
    if MP_CONNECTOR.search(_describe_connector(config)):
        return True
    try:
        factory = _upstream.get("KVConnectorFactory")
        return any(MP_CONNECTOR.search(kind.__name__) for kind in factory.get_connector_class(config.kv_transfer_config).__mro__)
    except Exception:  # vLLM reports a connector that it cannot find.
        return False


def _describe_connector(config: VllmConfig) -> str:
    return f"{config.kv_transfer_config.kv_connector} {config.kv_transfer_config.kv_connector_extra_config}"


def _has_any(config: VllmConfig, names: tuple[str, ...]) -> bool:
    """Predicts whether LMCache, which has not started yet, will have one of these settings. If it is wrong, the hashing only begins later."""
    settings: dict[str, object] = {}
    try:
        with open(os.environ["LMCACHE_CONFIG_FILE"]) as file:
            settings |= importlib.import_module("yaml").safe_load(file)
    except Exception:  # There is no file, or LMCache will report what is wrong with it.
        pass
    extra = config.kv_transfer_config.kv_connector_extra_config
    return any(settings.get(name) or extra.get(f"lmcache.{name}") or os.environ.get(f"LMCACHE_{name.upper()}") for name in names)
