"""Hooks into another package's imports and methods."""

import functools
import importlib.machinery
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any


def wrap(original: Any, wrapper: Callable[..., Any]) -> Any:
    """Returns a method that calls wrapper with the original method as an additional first argument."""

    @functools.wraps(original)
    def method(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    return method


def after_import(name: str, callback: Callable[[ModuleType], None]) -> None:
    """Calls callback with a module as soon as it has been imported."""
    if name in sys.modules:
        callback(sys.modules[name])
        return

    def execute(original: Any, module: ModuleType) -> None:
        original(module)
        callback(module)

    class Finder:
        def find_spec(self, fullname: str, path: Any, target: Any = None) -> Any:
            spec: Any = importlib.machinery.PathFinder.find_spec(name, path) if fullname == name else None
            if spec:
                spec.loader.exec_module = wrap(spec.loader.exec_module, execute)
            return spec

    sys.meta_path.insert(0, Finder())
