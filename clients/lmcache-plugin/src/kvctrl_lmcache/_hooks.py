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


def after_import(name: str, callback: Callable[[ModuleType], None]) -> None:
    """Calls callback with a module as soon as it has been imported."""
    if name in sys.modules:
        callback(sys.modules[name])
        return

    def execute(original: Callable[[ModuleType], None], module: ModuleType) -> None:
        original(module)
        callback(module)

    class Finder:
        def find_spec(self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None) -> importlib.machinery.ModuleSpec | None:
            spec = importlib.machinery.PathFinder.find_spec(name, path) if fullname == name else None
            if spec and spec.loader:
                spec.loader.exec_module = wrap(spec.loader.exec_module, execute)  # type: ignore[method-assign]
            return spec

    sys.meta_path.insert(0, Finder())
