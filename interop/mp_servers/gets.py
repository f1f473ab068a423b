"""Compares what two coordinators answer to GET and to lookups: every field of LMCache's answers has to be in ours, with the
same value.
"""

from __future__ import annotations

import json
import re
from typing import Any

from controllers import Endpoint
from differences import GETS

PATHS = [
    "/healthz", "/status", "/metrics", "/instances", "/instances/usage", "/instances/mp-0/usage", "/instances/mp-1/usage",
    "/instances/nobody/usage", "/directory/stats", "/directory/keys?limit=10000", "/directory/keys?limit=10000&tier=l1",
    "/directory/keys?limit=10000&tier=l2", "/directory/keys?limit=10000&instance_id=mp-1",
    "/directory/keys?limit=10000&backend=fs", "/directory/keys?limit=0", "/quota", "/quota?tier=l1", "/quota?tier=all",
    "/quota/config", "/quota/alice", "/quota/nobody", "/quota/_default", "/cache/pins", "/cache/pins?cache_salt=alice",
    "/cache/prefetches/nobody/1",
]
# Times and durations, and how often the coordinator's own loops have run.
TIMES = re.compile(r"time$|_time_|seconds|timestamp|delay|passes")


def compare(theirs: Endpoint, ours: Endpoint, lookups: list[dict[str, Any]]) -> tuple[dict[str, str], set[str]]:
    """Returns the differences by path and field, theirs first, and the reasons for those that have one."""
    found: dict[str, str] = {}
    requests = [("GET", path, None) for path in PATHS] + [("POST", "/directory/lookup", lookup) for lookup in lookups]
    for method, path, body in requests:
        (status, answer), (our_status, our_answer) = (endpoint.request(method, path, body) for endpoint in (theirs, ours))
        differ(path, {"status": status, "": parsed(answer)}, {"status": our_status, "": parsed(our_answer)}, found)
    explained = {name: reason for name, values in found.items() for known, reason in GETS.items() if re.match(known, f"{name}: {values}")}
    return {name: values for name, values in found.items() if name not in explained}, set(explained.values())


def parsed(answer: Any) -> Any:
    """Makes a table of metrics; everything else is JSON."""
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
    elif theirs != ours and not (isinstance(theirs, float) and isinstance(ours, (int, float)) and abs(theirs - ours) < 1e-9):
        found[name] = f"{json.dumps(theirs)[:200]}, {json.dumps(ours)[:200]}"


def subject(item: Any) -> str:
    """Returns what an item of a list is about, so that items with different values are compared with each other."""
    if isinstance(item, dict):
        item = item.get("key") or [item.get(name) for name in ("instance_id", "tier", "backend", "cache_salt")]
    return json.dumps(item, sort_keys=True)
