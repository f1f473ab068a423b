"""The KV cache of a vLLM engine and its KV events: vLLM's own block pool and publisher, without a model and without torch.
Runs inside the virtual environment of the routers, with PYTHONHASHSEED=0.

Arguments: the ports for events and for replays. Each line of the input is a JSON list with the name of a method of Engine and
its arguments, and is answered with JSON.
"""

import importlib.abc
import importlib.machinery
import importlib.util
import json
import sys
import time
import types
from typing import Any
from unittest.mock import MagicMock

import zmq

REAL = ("vllm.distributed.kv_events", "vllm.utils.hashing", "vllm.v1.core.block_pool", "vllm.v1.core.kv_cache_utils")
BLOCK = 16


class Stub(types.ModuleType):
    """A module that returns a mock for any name that is imported from it."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        setattr(self, name, MagicMock(name=name))
        return vars(self)[name]


class Stubs(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Stands in for torch, and for all of vLLM but REAL."""

    def __init__(self) -> None:
        found = importlib.util.find_spec("vllm")
        assert found and found.submodule_search_locations
        self._root = found.submodule_search_locations[0]

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> importlib.machinery.ModuleSpec | None:
        if name in REAL or name.partition(".")[0] not in ("torch", "vllm"):
            return None
        return importlib.machinery.ModuleSpec(name, self, is_package=True)

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> types.ModuleType:
        module = Stub(spec.name)
        module.__path__ = ["/".join([self._root, *spec.name.split(".")[1:]])]
        return module

    def exec_module(self, module: types.ModuleType) -> None:
        pass


sys.meta_path.insert(0, Stubs())

from vllm.distributed.kv_events import BlockStored, KVEventBatch, ZmqEventPublisher  # noqa: E402
from vllm.utils.hashing import sha256  # noqa: E402
from vllm.v1.core.block_pool import BlockPool  # noqa: E402
from vllm.v1.core.kv_cache_utils import hash_block_tokens, init_none_hash  # noqa: E402


class Request(types.SimpleNamespace):
    """A stand-in for vLLM's request, whose other attributes are all None."""

    def __getattr__(self, name: str) -> None:
        return None


class Engine:
    def __init__(self, events: int, replay: int) -> None:
        zmq.PUB = zmq.XPUB  # The publisher then gets a socket that also reports subscriptions.
        self._publisher = ZmqEventPublisher(0, f"tcp://*:{events}", f"tcp://*:{replay}")
        self._pool = BlockPool(2000, True, BLOCK, enable_kv_cache_events=True)
        init_none_hash(sha256)

    def await_subscribers(self, number: int) -> None:
        """Waits for a number of subscriptions. Call it before the first event, after which the publisher's thread uses the socket."""
        self._publisher._pub.setsockopt(zmq.XPUB_VERBOSE, 1)
        for _ in range(number):
            self._publisher._pub.recv()

    def compute(self, tokens: list[int], requests: int = 1) -> None:
        """Caches a prompt as if a number of requests had computed it at once, each in blocks of its own."""
        hashes = self._hashes(tokens)
        request = Request(block_hashes=hashes, all_token_ids=tokens, mm_features=[])
        all_blocks = [self._pool.get_new_blocks(len(hashes)) for _ in range(requests)]
        for blocks in all_blocks:
            self._pool.cache_full_blocks(request, blocks, 0, len(hashes), BLOCK, 0)
        for blocks in all_blocks:
            self._pool.free_blocks(reversed(blocks))
        self._publish()

    def evict(self, number: int) -> None:
        """Allocates blocks until the pool has evicted this number of its least recently used ones."""
        taken = []
        while len(self._pool.kv_event_queue) < number:
            taken += self._pool.get_new_blocks(1)
        self._pool.free_blocks(taken)
        self._publish()

    def hits(self, tokens: list[int]) -> int:
        """Returns how many tokens of a prompt the next request finds in the cache."""
        hashes = self._hashes(tokens)
        return BLOCK * next((i for i, h in enumerate(hashes) if not self._pool.get_cached_block(h, [0])), len(hashes))

    def history(self, batches: int, tokens: int) -> None:
        """Publishes one batch for each of many prompts with this number of tokens. Prompt i begins at token ID 10,000,000 + 1,000 i."""
        for first in range(10_000_000, 10_000_000 + batches * 1000, 1000):
            self._publisher.publish(KVEventBatch(ts=time.time(), events=[BlockStored(
                block_hashes=list(range(first + 1, first + tokens, BLOCK)), parent_block_hash=None, medium="GPU", lora_id=None,
                token_ids=list(range(first, first + tokens)), block_size=BLOCK, lora_name=None)]))
        while self._publisher._event_queue.qsize():
            time.sleep(0.01)

    def _hashes(self, tokens: list[int]) -> list[Any]:
        hashes: list[Any] = []
        for start in range(0, len(tokens) // BLOCK * BLOCK, BLOCK):
            hashes.append(hash_block_tokens(sha256, hashes[-1] if hashes else None, tokens[start:start + BLOCK]))
        return hashes

    def _publish(self) -> None:
        self._publisher.publish(KVEventBatch(ts=time.time(), events=self._pool.take_events()))


engine = Engine(int(sys.argv[1]), int(sys.argv[2]))
for line in sys.stdin:
    method, *arguments = json.loads(line)
    print(json.dumps(getattr(engine, method)(*arguments)), flush=True)
