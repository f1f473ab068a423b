"""Hooks into another package's imports and methods."""

import functools
import importlib.machinery
import sys
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import TypeVar

T = TypeVar("T")


def wrap(original: Callable[..., object], wrapper: Callable[..., T]) -> Callable[..., T]:
    """Returns a method that calls wrapper with the original method as an additional first argument."""

    @functools.wraps(original)
    def method(*args: object, **kwargs: object) -> T:
        return wrapper(original, *args, **kwargs)

    return method


_callbacks: dict[str, list[Callable[[], None]]] = {}  # by module


class _Finder:
    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> importlib.machinery.ModuleSpec | None:
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name in _callbacks else None
        if spec and spec.loader:
            spec.loader.exec_module = wrap(spec.loader.exec_module, _execute)  # type: ignore[method-assign]
        return spec


def _execute(original: Callable[[ModuleType], None], module: ModuleType) -> None:
    original(module)
    for callback in _callbacks[module.__name__]:
        callback()


def after_import(name: str, callback: Callable[[], None]) -> None:
    """Calls callback as soon as a module has been imported."""
    if name in sys.modules:
        callback()
        return
    if not _callbacks:
        sys.meta_path.insert(0, _Finder)
    _callbacks.setdefault(name, []).append(callback)
