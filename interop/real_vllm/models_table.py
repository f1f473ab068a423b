"""Reads the table of supported models in docs/in-process.md."""

import re
from dataclasses import dataclass

from real_vllm.in_process_recipe import PAGE
from real_vllm.manual import Page, RecipeError

UNTESTED = "Untested"


@dataclass(frozen=True)
class Row:
    models: str
    settings: list[str]  # lines of lmcache.yaml, or flags of an MP server
    tested_with: str


def rows(page_path: str = PAGE) -> list[Row]:
    section = Page(page_path).text.partition("## Supported models")[2].partition("\n#")[0]
    lines = [line.strip("|").split("|") for line in section.splitlines() if line.startswith("|")][2:]
    return [Row(models.strip(), re.findall(r"`([^`]+)`", settings), tested_with.strip())
            for models, _mode, settings, tested_with in lines]


def row_of(family: str) -> Row:
    """Returns the row that names a family as the one it is tested with."""
    found = [row for row in rows() if family in row.tested_with]
    if len(found) != 1:
        raise RecipeError(f"{len(found)} rows of the table of supported models are tested with {family}, want 1")
    return found[0]
