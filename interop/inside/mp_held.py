"""Adds the route GET /interop/held to LMCache's MP server. It lists the keys that the server holds.

LMCache lists neither L1 nor an L2 on disk, but it lists buckets. Temporary copies, which a read has brought to L1, are left out.
"""

from dataclasses import asdict
from pathlib import Path
from typing import Any

from lmcache.v1.distributed.key_codec import decode_fs_filename
from lmcache.v1.multiprocess.http_server import app


@app.get("/interop/held")
def held() -> dict[str, list[dict[str, Any]]]:
    storage = app.state.engine.storage_manager
    l1 = []
    l2 = []
    for manager in storage.l1_managers():
        with manager._lock:
            l1 += [key for key, state in manager._objects.items() if not state.is_temporary]
    for adapter, _ in storage.l2_adapters():
        if adapter.type_name == "fs":
            l2 += [decode_fs_filename(file.name) for file in Path(adapter.config.base_path).glob("*.data")]
    return {tier: [asdict(key.to_encoded_object_key()) for key in keys] for tier, keys in (("l1", l1), ("l2", l2))}
