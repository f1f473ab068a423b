"""Turns single repairs of kvctrl-lmcache off, so that a test can show that it fails without them.

A repair is off while the engine's directory has a file without-NAME, where NAME is that of the plugin's function.
"""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any


def switched(name: str, repaired: Callable[..., Any], original: Callable[..., Any]) -> Callable[..., Any]:
    """Returns a function that calls the original while the file without-NAME exists, and otherwise the repaired one."""
    @functools.wraps(repaired)  # vLLM decodes the arguments of some methods by their annotations.
    def switch(*args: Any, **kwargs: Any) -> Any:
        function = original if Path(f"without-{name}").exists() else repaired
        return function(*args, **kwargs)

    return switch


def install() -> None:
    """Adds a switch to every repair. It must be called before the engine is created."""
    from kvctrl_lmcache import _connector, _failed_loads, _hooks, _patches
    from kvctrl_lmcache._cache import _cpu, _lossy
    from kvctrl_lmcache._gpu import _batches, _layers
    from kvctrl_lmcache._moves import _compatibility
    from kvctrl_lmcache._mp import _outages
    from kvctrl_lmcache._peers import _peer
    from kvctrl_lmcache._sharing import _adapters, _generations, _keys, _reset, _rules, _scope, _weights
    from kvctrl_lmcache._worker import _mla, _start

    def wrap(original: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
        name = getattr(wrapper, "func", wrapper).__name__  # A functools.partial has its function in func.
        return switched(name, _hooks.wrap(original, wrapper), original)

    # Most repairs wrap a function of LMCache or vLLM, and are installed through _patches.wrap.
    _patches.wrap = wrap
    _batches._is_packed = switched("transfer", _batches._is_packed, lambda *_: False)  # LMCache's own code then calls the kernel.
    _start.check = switched("check_start", _start.check, lambda _: None)

    # The other repairs have no original to fall back to, so each gets a substitute that does nothing useful.
    for owner, name, substitute in (
        (_adapters, "set_directory", lambda *_: None),
        (_compatibility, "check_description", lambda *_: None),
        (_compatibility, "check_move", lambda *_: None),
        (_compatibility, "is_repaired", lambda _: False),
        (_connector, "with_attention_metadata", lambda context: context),
        (_cpu, "acquire_exact_prefix", _cpu.acquire_prefix),
        (_lossy, "admit_load", lambda _request, _computed, tokens: tokens),
        (_layers, "check", lambda *_: None),
        (_mla, "include_all_ranks", lambda *_: None),
        (_outages, "all_threads_respond", lambda _: True),
        (_peer, "check_loan", lambda _: None),
        (_reset, "verify_weights", lambda *_: None),
        (_scope, "adapter_tags", lambda _: {}),
        (_scope, "mask_of", lambda _: ()),
        (_rules, "identifies_media", lambda *_: True),
        (_rules, "is_cacheable", lambda *_: True),
        (_rules, "track_mock_requests", lambda *_: None),
        (_rules, "_stores_dropped_blocks", lambda *_: False),
        (_keys, "shared_key", lambda _, key: key),
        (_generations, "assign", lambda *_: None),
        (_weights.Weights, "add_adapter", lambda *_: True),
        (_weights.Identity, "differs_from", lambda *_: False),
    ):
        setattr(owner, name, switched(name, getattr(owner, name), substitute))

    # The file without-shared_failures makes each rank consider only its own failed loads.
    failures = _failed_loads.Failures
    record = failures.record
    may_affect = failures.may_affect

    def record_own(self: Any, step: int) -> None:
        self.own_step = step
        record(self, step)

    failures.record = record_own
    failures.may_affect = switched("shared_failures", may_affect, lambda self, step: step <= getattr(self, "own_step", -1))
