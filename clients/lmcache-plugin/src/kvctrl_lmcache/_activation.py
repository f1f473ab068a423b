"""Installs each repair at its moment, or stops the engine. Its wrappers notice those moments."""

import contextlib
import sys
from collections.abc import Callable
from functools import partial

from . import __version__, _refusals, _upstream
from ._hooks import after_import
from ._lmcache import VllmConfig
from ._patches import Require, When
from ._repairs import REPAIRS

_OLD_ADAPTER = "lmcache.integration.vllm.vllm_v1_adapter"

_reached = When(0)  # the moments whose repairs this process has
_applied: set[Require] = set()
_connectors: list[str] = []  # the names of the KV connectors for LMCache that this process has created


def watch_imports(is_supported: bool) -> None:
    """Installs the early repairs. If LMCache is not supported, its engines can be wherever a supported release has them."""
    releases = [_upstream.installed()] if is_supported else _upstream.RELEASES
    for repair in REPAIRS:
        if When.ANY_RELEASE in repair.when or (is_supported and When.EARLY in repair.when and repair.is_for(releases[0])):
            for patch in repair.patches:
                for module, release in {_upstream.module_of(patch.target, release): release for release in releases}.items():
                    after_import(module, partial(_apply_early, patch, release))


def _apply_early(patch: Require, release: _upstream.Release) -> None:
    with contextlib.suppress(AttributeError):  # Only an engine that uses LMCache may be stopped for that, which reach does.
        patch.apply(release)
        _applied.add(patch)


def reach(moments: When) -> None:
    """Installs all repairs of these moments that the process does not have yet, or none."""
    global _reached
    _refusals.check_release(is_in_process=moments != When.MP)
    if not (moments := moments & ~_reached):
        return
    release = _upstream.installed()
    due = [repair for repair in REPAIRS if repair.when & moments and repair.is_for(release)]
    patches = [patch for repair in due for patch in repair.patches]
    try:
        for patch in patches:
            patch.check()
    except (ImportError, AttributeError) as error:
        _refusals.refuse(f"the plugin cannot repair this engine, because LMCache or vLLM lacks something that it needs: {error}. "
                         f"Install the unmodified releases of LMCache {release.lmcache} and vLLM {release.vllm[0]}. {_refusals.UNINSTALL}")
    for patch in patches:
        if patch not in _applied:
            patch.apply()
            _applied.add(patch)
    _reached |= moments
    if moments != When.LAUNCH:  # The API server does not import LMCache.
        _upstream.get("init_logger")(__package__).info("kvctrl-lmcache %s is active", __version__)


def create_in_process(original: Callable[..., None], *args: object, **kwargs: object) -> None:
    reach(When.ENGINE | When.CONNECTOR if _upstream.module_of("adapter") in sys.modules else When.ENGINE)
    original(*args, **kwargs)


def create_mp_connector(original: Callable[..., None], *args: object, **kwargs: object) -> None:
    reach(When.MP)
    original(*args, **kwargs)


def create_any_connector(original: Callable[..., None], connector: object, vllm_config: VllmConfig, *args: object, **kwargs: object) -> None:
    """Checks each KV connector before it does anything, including those inside a MultiConnector."""
    original(connector, vllm_config, *args, **kwargs)
    if not _refusals.uses_lmcache(type(connector)):
        return
    is_vllms_own = any(kind.__name__ == "LMCacheConnectorV1" for kind in type(connector).__mro__)
    _refusals.check_release(is_in_process=is_vllms_own)
    _refusals.check_connector(type(connector), vllm_config)
    _connectors.append(type(connector).__name__)
    if is_vllms_own:
        sys.modules[_OLD_ADAPTER] = _upstream.get("adapter")  # LMCache 0.5.7 has moved it, and vLLM still imports it by its old name.


def run_factory(original: Callable[..., object], *args: object, **kwargs: object) -> object:
    """Refuses any other connector for LMCache that has started without the repairs, such as a copy in another package."""
    connector = original(*args, **kwargs)
    if _connectors and not _reached & (When.CONNECTOR | When.MP):
        _refusals.refuse(f"the connector {_connectors[0]} does not build on LMCache's own, so the plugin cannot repair it. "
                         f"{_refusals.CONNECTORS}, without kv_connector_module_path. {_refusals.UNINSTALL}")
    return connector
