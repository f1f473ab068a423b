"""Compares the index with the disks, while both keep changing."""

from __future__ import annotations

import json
import time
from typing import Any

from acceptance.machines import CLUSTER_DIR, Machine
from acceptance.nodes import Node

PATIENCE_SECONDS = 60
PAGE_SIZE = 5000
FILE_NAME = "{model_name}@0x{kv_rank:08x}@{object_group_id}@{chunk_hash_hex}@{cache_salt}.data"  # of a key on a disk


def lasting_differences(workstation: Machine, node: Node) -> set[tuple[str, int]]:
    """Returns the names and sizes that are only on the node's disk, or only in its index, in every comparison.

    Events take about a second, so a single comparison differs in the files that were just written or deleted.
    """
    deadline = time.monotonic() + PATIENCE_SECONDS
    differences = _compare(workstation, node)
    while differences and time.monotonic() < deadline:
        time.sleep(2)
        differences &= _compare(workstation, node)
    return differences


def get(workstation: Machine, path: str) -> Any:
    """Returns the first replica's response."""
    return json.loads(workstation.run(f""". {CLUSTER_DIR}/operator/env
        curl -sSf -m 30 --cacert "$KVCTRL_CACERT" -H "Authorization: Bearer $(cat {CLUSTER_DIR}/operator/token)" "${{KVCTRL_ADDR%%,*}}{path}" """))


def _compare(workstation: Machine, node: Node) -> set[tuple[str, int]]:
    return set(node.files().items()) ^ set(_indexed(workstation, node).items())


def _indexed(workstation: Machine, node: Node) -> dict[str, int]:
    """Returns the file names and sizes that the first replica lists for a node's disk."""
    sizes: dict[str, int] = {}
    while True:
        query = f"tier=l2&instance_id={node.name}&limit={PAGE_SIZE}&offset={len(sizes)}"
        page = get(workstation, f"/directory/keys?{query}")
        for item in page["keys"]:
            name = FILE_NAME.format(**item["key"])
            on_disk = next(p for p in item["placements"] if p["instance_id"] == node.name and p["tier"] == "l2")
            sizes[name] = on_disk["size_bytes"]
        if len(page["keys"]) < PAGE_SIZE:
            return sizes
