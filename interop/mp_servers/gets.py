"""Compares the responses of LMCache's coordinator ("theirs") and kvctrl ("ours") to GET requests and lookups.

Every field of LMCache's response must be in kvctrl's, with the same value.
"""

from __future__ import annotations

import json
import re
from typing import Any

from controllers import Endpoint
from differences import GETS, GETS_FROM_0_6
from release import numbers

PATHS = [
    "/healthz", "/status", "/metrics", "/instances", "/instances/usage", "/instances/mp-0/usage", "/instances/mp-1/usage",
    "/instances/nobody/usage", "/directory/stats", "/directory/keys?limit=10000", "/directory/keys?limit=10000&tier=l1",
    "/directory/keys?limit=10000&tier=l2", "/directory/keys?limit=10000&instance_id=mp-1",
    "/directory/keys?limit=10000&backend=fs", "/directory/keys?limit=0", "/quota", "/quota?tier=l1", "/quota?tier=all",
    "/quota/config", "/quota/alice", "/quota/nobody", "/quota/_default", "/cache/pins", "/cache/pins?cache_salt=alice",
    "/cache/prefetches/nobody/1",
]
# Matches the fields that are not compared: times, durations, and how often the coordinator's own loops have run.
TIMES = re.compile(r"time$|_time_|seconds|timestamp|delay|passes")


def compare(theirs: Endpoint, ours: Endpoint, lookups: list[dict[str, Any]], version: str) -> tuple[dict[str, str], set[str]]:
    """Returns the unexplained differences by path and field, and the reasons that differences.py gives for all others."""
    found: dict[str, str] = {}
    requests = [("GET", path, None) for path in PATHS] + [("POST", "/directory/lookup", lookup) for lookup in lookups]
    for method, path, body in requests:
        their_status, their_answer = theirs.request(method, path, body)
        our_status, our_answer = ours.request(method, path, body)
        # The body has an empty name, so that the names of its fields follow the path directly.
        differ(path, {"status": their_status, "": parsed(their_answer)}, {"status": our_status, "": parsed(our_answer)}, found)

    explained = {}
    reasons = GETS | (GETS_FROM_0_6 if numbers(version) >= (0, 6) else {})
    for name, values in found.items():
        for pattern, reason in reasons.items():
            if re.match(pattern, f"{name}: {values}"):
                explained[name] = reason
    return {name: values for name, values in found.items() if name not in explained}, set(explained.values())


def parsed(answer: Any) -> Any:
    """Converts the text of /metrics to a dictionary of its samples. Any other response is JSON, and is returned unchanged."""
    if isinstance(answer, str):
        return {sample: float(value) for sample, value in re.findall(r"^(lmcache_coordinator\S+) (\S+)$", answer, re.MULTILINE)}
    return answer


def differ(name: str, theirs: Any, ours: Any, found: dict[str, str]) -> None:
    """Adds the differences to found. Lists may be in another order, and dictionaries may have more fields than theirs."""
    if isinstance(theirs, dict) and isinstance(ours, dict):
        for field, value in theirs.items():
            if not TIMES.search(field):
                differ(f"{name} {field}".strip(), value, ours.get(field, "none"), found)
    elif isinstance(theirs, list) and isinstance(ours, list) and len(theirs) == len(ours):
        for i, (value, our_value) in enumerate(zip(sorted(theirs, key=subject), sorted(ours, key=subject))):
            differ(f"{name} {i}", value, our_value, found)
    elif theirs != ours and not is_rounding_error(theirs, ours):
        found[name] = f"{json.dumps(theirs)[:200]}, {json.dumps(ours)[:200]}"


def is_rounding_error(theirs: Any, ours: Any) -> bool:
    return isinstance(theirs, float) and isinstance(ours, (int, float)) and abs(theirs - ours) < 1e-9


def subject(item: Any) -> str:
    """Returns the identity of a list's item. Sorting by it pairs the items of both lists, even if their other fields differ."""
    if isinstance(item, dict):
        item = item.get("key") or [item.get(name) for name in ("instance_id", "tier", "backend", "cache_salt")]
    return json.dumps(item, sort_keys=True)
