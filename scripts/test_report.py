"""Turns the output of `go test -json` into that of plain `go test`, and also prints why tests were skipped."""

import json
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator

LOG_PREFIX = re.compile(r"^\s+\S+\.go:\d+: ")


def report(lines: Iterable[str]) -> Iterator[str]:
    """Yields each package's result, the output of the tests that did not pass, and a line for each skipped test."""
    output: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))  # by package and test
    for line in lines:
        try:
            event = json.loads(line)
        except ValueError:
            yield line  # a message of the go command
            continue
        action, package, test = event["Action"], event.get("Package", ""), event.get("Test", "")
        tests = output[package]
        if action == "build-output":
            yield event["Output"]
        elif action == "output" and not event["Output"].startswith("=== "):
            tests[test].append(event["Output"])
        elif test and action == "pass":
            tests.pop(test, None)
        elif test and action == "skip":
            yield f"SKIP\t{skip_reason(tests.pop(test, []))}\t{test}\n"
        elif not test and action == "pass":
            yield from tests[""][-1:]
        elif not test and action == "fail":
            # The remaining tests failed, or were running when the process ended.
            result = tests.pop("", [])
            for printed in [*tests.values(), result]:
                yield from printed


def skip_reason(printed: list[str]) -> str:
    """Returns the first line of a test's last log message."""
    messages = [LOG_PREFIX.sub("", line).strip() for line in printed if LOG_PREFIX.match(line)]
    return messages[-1] if messages else "no reason given"


if __name__ == "__main__":
    for text in report(sys.stdin):
        print(text, end="", flush=True)
