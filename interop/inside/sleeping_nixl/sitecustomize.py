"""Keeps NIXL's progress thread from spinning in programs that the engine plugin does not reach: MP servers and unmodified engines.

Each would take a whole core, and the tests run several on two. Engines with the plugin have INTEROP_NIXL=released, which turns this off.
"""

import importlib.machinery
import os
import re
import sys
from collections.abc import Sequence
from types import ModuleType
from typing import Any

DELAY_MICROSECONDS = 10_000


class Loader(importlib.machinery.SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        original = module.nixlBind.nixlAgent

        def create_agent(name: str, config: Any) -> object:
            if os.environ.get("INTEROP_NIXL") != "released":  # A fork gets its environment only after the imports.
                config.pthrDelay = DELAY_MICROSECONDS
            return original(name, config)

        module.nixlBind.nixlAgent = create_agent


class Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> importlib.machinery.ModuleSpec | None:
        spec = importlib.machinery.PathFinder.find_spec(name, path) if re.fullmatch(r"nixl_cu\d+\._api", name) else None
        if spec and spec.origin:
            spec.loader = Loader(name, spec.origin)
        return spec


sys.meta_path.insert(0, Finder())
