"""Reports the cache events of several simulated MP servers to Kafka, with LMCache's own sink.

Usage: kafka_events.py BROKERS SERVERS BATCHES

At the end, it prints a line with the server and the hash of each chunk that is still stored.
"""

import hashlib
import sys
import time

from lmcache.v1.distributed.api import EncodedObjectKey, Tier
from lmcache.v1.mp_coordinator.api import CacheEventBatch, CacheEventEntry, CacheEventType
from lmcache.v1.mp_coordinator.cache_events import KafkaCacheEventSink
from lmcache.v1.multiprocess.config import KafkaCacheEventSinkConfig

CHUNKS = 20  # per batch
PAUSE = 0.05  # seconds between two batches of a server
ONE_RANK = 1 << 24 | 1 << 8  # the kv_rank of a model on one GPU
INCARNATION = 1_760_000_000


def entry(name: str, tokens: list[int]) -> CacheEventEntry:
    """Returns one chunk of a model on one GPU."""
    digest = hashlib.sha256(name.encode()).hexdigest()
    key = EncodedObjectKey(chunk_hash_hex=digest, model_name="m", kv_rank=ONE_RANK, object_group_id=0, cache_salt="")
    return CacheEventEntry(key=key, size_bytes=4096 if tokens else 0, token_ids=tokens)


def main() -> None:
    """Every fourth batch deletes the chunks that the previous one has stored."""
    brokers = sys.argv[1]
    servers = int(sys.argv[2])
    batches = int(sys.argv[3])
    sink = KafkaCacheEventSink(KafkaCacheEventSinkConfig(bootstrap_servers=brokers))
    stored = {f"server-{n}": set[str]() for n in range(servers)}
    for seq in range(1, batches + 1):
        deletes = seq % 4 == 0
        stored_by = seq - 1 if deletes else seq
        for server, held in stored.items():
            names = [f"{server}/{stored_by}/{i}" for i in range(CHUNKS)]
            entries = [entry(name, [] if deletes else list(range(seq, seq + 256))) for name in names]
            kind = CacheEventType.DELETE if deletes else CacheEventType.STORE
            batch = CacheEventBatch(server, INCARNATION, seq, kind, Tier.L1, "dram", entries, ts=time.time())
            sink.publish([batch])
            hashes = {e.key.chunk_hash_hex for e in entries}
            if deletes:
                held.difference_update(hashes)
            else:
                held.update(hashes)
        time.sleep(PAUSE)
    sink.close()
    if sink.dropped_events:
        sys.exit(f"{sink.dropped_events} events did not get into Kafka")
    for server, held in stored.items():
        for digest in sorted(held):
            print(server, digest)


if __name__ == "__main__":
    main()
