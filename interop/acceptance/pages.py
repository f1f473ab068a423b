"""Reads the commands of the manual, so that a page cannot drift from what is tested."""

from __future__ import annotations

import fnmatch
import os
import re
from dataclasses import dataclass

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))

HEADING_OR_CODE_BLOCK = re.compile(
    r"^#+ (?P<heading>[^\n]*)$"
    r"|^(?P<indent> *)```(?P<kind>\w*)\n(?P<body>.*?)^ *```$",
    re.MULTILINE | re.DOTALL)
RELEASE_ROW = re.compile(r"^\| ([0-9a-f]+) \| ([\d.]+) \| (\d+) \|$", re.MULTILINE)


class PageError(Exception):
    """A page lacks a command or a value that the test expects."""


@dataclass(frozen=True)
class Block:
    """A code block of shell commands, with the sample output that follows it, if any."""

    heading: str
    commands: str
    sample: str = ""

    def adapted(self, replacements: dict[str, str]) -> str:
        """Returns the commands after the replacements. Each must apply, and none rewrites the result of another."""
        for old in replacements:
            if old not in self.commands:
                raise PageError(f"the commands under {self.heading!r} do not contain {old!r}")
        any_old = "|".join(re.escape(old) for old in replacements)
        return re.sub(any_old, lambda match: replacements[match[0]], self.commands)

    def is_shown_by(self, output: str) -> bool:
        """Reports whether the output has a separate match for each line of the sample, in which "…" matches anything."""
        unmatched = _comparable(output)
        for line in _comparable(self.sample):
            pattern = _as_glob(line)
            match = next((candidate for candidate in unmatched if fnmatch.fnmatchcase(candidate, pattern)), None)
            if match is None:
                return False
            unmatched.remove(match)
        return True


def _as_glob(line: str) -> str:
    """Turns a line of a sample into an fnmatch pattern, in which only "…" is a wildcard."""
    escaped = re.sub(r"[\[*?]", r"[\g<0>]", line)
    return re.sub(r" ?… ?", "*", escaped)


def _comparable(text: str) -> list[str]:
    """Splits a text into lines without their alignment. Any replica may be the leader, so a voter's role is ignored."""
    lines = (" ".join(line.split()) for line in text.splitlines())
    return [re.sub(r"^(n\d )(leader|follower)", r"\1voter", line) for line in lines if line]


def blocks(page: str) -> list[Block]:
    """Returns the sh blocks of a page in docs/, or at an absolute path. A text block is the sample output of the sh block before it."""
    with open(os.path.join(ROOT, "docs", page), encoding="utf-8") as file:
        text = file.read()
    found: list[Block] = []
    heading = ""
    for match in HEADING_OR_CODE_BLOCK.finditer(text):
        if match["heading"]:
            heading = match["heading"]
            continue
        body = "".join(line.removeprefix(match["indent"]) for line in match["body"].splitlines(keepends=True))
        if match["kind"] == "sh":
            found.append(Block(heading, body))
        elif match["kind"] == "text" and found and found[-1].heading == heading:
            found[-1] = Block(heading, found[-1].commands, sample=body)
    return found


def block(page: str, heading: str, containing: str = "") -> Block:
    """Returns the only sh block under a heading that contains a text."""
    matches = [b for b in blocks(page) if b.heading == heading and containing in b.commands]
    if len(matches) != 1:
        raise PageError(f"docs/{page} has {len(matches)} sh blocks with {containing!r} under {heading!r}, want 1")
    return matches[0]


@dataclass(frozen=True)
class KvctrlRelease:
    commit: str
    version: str
    format_level: str


def previous_release() -> KvctrlRelease:
    """Returns the last row of the table of releases."""
    with open(os.path.join(ROOT, "testdata", "released", "README.md"), encoding="utf-8") as file:
        rows = RELEASE_ROW.findall(file.read())
    commit, version, format_level = rows[-1]
    return KvctrlRelease(commit, version, format_level)
