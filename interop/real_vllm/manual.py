"""Reads commands and files from the manual, so that a page cannot drift from what is tested."""

import os
import re
import shlex

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
DOCUMENTED_NETWORK = "10.0.0."
NETWORK = "127.0.1."


class RecipeError(Exception):
    """The page does not contain a command or a value that the test expects."""


class Page:
    """The code blocks of a Markdown page."""

    def __init__(self, path: str) -> None:
        self._name = os.path.relpath(path, ROOT)
        with open(path, encoding="utf-8") as page:
            self.text = page.read()
        self._blocks: list[str] = re.findall(r"^```\w+\n(.*?)^```$", self.text, re.MULTILINE | re.DOTALL)

    def commands(self, start: str, replacements: dict[str, str]) -> list[list[str]]:
        """Returns the words of each command in a block."""
        return [shlex.split(line) for line in self.block(start, replacements).replace("\\\n", "").splitlines()]

    def command(self, start: str, replacements: dict[str, str]) -> list[str]:
        """Returns the words of a block with a single command, whose quoted arguments may span lines."""
        return shlex.split(self.block(start, replacements).replace("\\\n", ""))

    def block(self, start: str, replacements: dict[str, str]) -> str:
        """Returns the only code block that begins with start, after the replacements and with loopback addresses."""
        matches = [block for block in self._blocks if block.startswith(start)]
        if len(matches) != 1:
            raise RecipeError(f"{self._name} has {len(matches)} code blocks that begin with {start!r}, want 1")
        text = matches[0]
        for old in replacements:
            if old not in text:
                raise RecipeError(f"the code block {start!r} of {self._name} does not contain {old!r}")
        # A single pass keeps one replacement from rewriting the result of another.
        replacements = {**replacements, DOCUMENTED_NETWORK: NETWORK}
        return re.sub("|".join(map(re.escape, replacements)), lambda match: replacements[match[0]], text)
