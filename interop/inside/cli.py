"""LMCache's command line, run in this process, because importing LMCache takes seconds."""

import contextlib
import io
from typing import Any

from lmcache.cli.main import main


def run(*words: str) -> dict[str, Any]:
    """Returns the exit code and what is printed."""
    printed = io.StringIO()
    code = 0
    with contextlib.redirect_stdout(printed):
        try:
            main(words)
        except SystemExit as end:
            code = int(end.code or 0)
    return {"exit code": code, "printed": printed.getvalue()}
