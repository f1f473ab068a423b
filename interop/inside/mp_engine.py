"""Simulates an engine with two tensor-parallel workers. It makes the calls of vLLM's connector to an MP server.

Runs inside the virtual environment. Arguments: the server's address, and the KiB of a chunk on one worker. Prints "ready"
after its imports, and then answers each line of its input, a JSON list, with one line of JSON:

    ["attach"]                                the server's chunk size; this command must come first
    ["store", START, END, SALT]               the number of tokens stored: those of the prompt START, START + 1, ...
    ["retrieve", START, END, SALT]            the number of tokens that were read back, or 0 if their KV is wrong
    ["lookup", START, END, SALT]              the number of tokens found; the request then waits, and holds its chunks in L1
    ["resume", START, END, SALT]              the same as "retrieve", for the request that "lookup" has left waiting
    ["serve", [[START, END], ...], SALT]      the number of tokens found of a prompt with several parts; the rest is stored
    ["clear"]                                 true: the server's L1 is empty
    ["traffic", START, SECONDS, INTERVAL]     the number of prompts of 4 chunks that were stored within these seconds
    ["lmcache", WORD, ...]                    the exit code of that command, and what it prints

The KV of a block depends only on the worker and on the tokens up to the block's end, so any engine can check what another
one has stored.
"""

import json
import sys
import time
import uuid
import zlib
from typing import Any

import cli
import torch
from mp_client import EngineGroupInfo, IPCCacheServerKey, connect, create_transfer_context, hit_tokens

MODEL = "m"
WORKERS = 2
BLOCK = 16  # the tokens of a block
HEAD = 8  # the elements of an attention head
TOKENS = 16384  # the longest prompt
PATIENCE = 30.0  # seconds; vLLM waits for 300


class Engine:
    def __init__(self, url: str, chunk_kib: int, model: str = MODEL) -> None:
        self._server = connect(url)
        self._chunk_kib = chunk_kib
        self._model = model
        self._chunk = 0
        self._caches: list[dict[str, torch.Tensor]] = []
        self._workers: list[Any] = []
        self._waiting: dict[tuple[int, int, str], tuple[str, int]] = {}  # prompt -> request ID, tokens found

    def attach(self) -> int:
        self._chunk = self._server.get_chunk_size().result(timeout=PATIENCE)
        heads = self._chunk_kib * 1024 // (2 * self._chunk * HEAD * 2)  # K and V, of 2 bytes an element
        for _ in range(WORKERS):
            # Block 0 means "no KV here" to the server, and stays unused.
            cache = {"layer.0": torch.zeros((2, 1 + TOKENS // BLOCK, BLOCK, heads, HEAD), dtype=torch.float16)}
            worker = create_transfer_context(
                cache, mode="lmcache_driven", instance_id=uuid.uuid4().int >> 66, req_client=self._server)
            worker.register(
                cache, self._model, WORKERS, self._chunk // BLOCK, PATIENCE, layout_hints={"kv_layout": "NHD"},
                engine_group_infos=[EngineGroupInfo(engine_group_id=0, layer_indices=(0,), tokens_per_block=BLOCK)])
            self._caches.append(cache)
            self._workers.append(worker)
        return self._chunk

    def store(self, start: int, end: int, salt: str) -> int:
        tokens = list(range(start, end))
        request = uuid.uuid4().hex
        for rank, cache in enumerate(self._caches):
            cache["layer.0"][:, 1:1 + len(tokens) // BLOCK] = self._content(tokens, rank)
        stored = self._transfer("submit_store", tokens, salt, request)
        self._end(request)
        return len(tokens) if stored else 0

    def retrieve(self, start: int, end: int, salt: str) -> int:
        self.lookup(start, end, salt)
        return self.resume(start, end, salt)

    def lookup(self, start: int, end: int, salt: str) -> int:
        request = uuid.uuid4().hex
        found = self._look_up(list(range(start, end)), salt, request)
        self._waiting[start, end, salt] = request, found
        return found

    def serve(self, parts: list[list[int]], salt: str) -> int:
        tokens = [token for start, end in parts for token in range(start, end)]
        request = uuid.uuid4().hex
        found = self._look_up(tokens, salt, request)
        if found:
            self._transfer("submit_retrieve", tokens[:found], salt, request)
        if found < len(tokens):
            for rank, cache in enumerate(self._caches):
                cache["layer.0"][:, 1:1 + len(tokens) // BLOCK] = self._content(tokens, rank)
            self._transfer("submit_store", tokens, salt, request, found)
        self._end(request)
        return found

    def _look_up(self, tokens: list[int], salt: str, request: str) -> int:
        self._server.lookup(self._key(tokens, salt, request), WORKERS).result(timeout=PATIENCE)
        deadline = time.monotonic() + PATIENCE
        while (status := self._server.query_prefetch_status(request).result(timeout=PATIENCE)) is None:
            if time.monotonic() > deadline:
                raise TimeoutError("the lookup does not end")
            time.sleep(0.005)
        return hit_tokens(status, self._chunk)

    def resume(self, start: int, end: int, salt: str) -> int:
        request, found = self._waiting.pop((start, end, salt))
        tokens = list(range(start, start + found))
        right = True
        if tokens:
            for cache in self._caches:
                cache["layer.0"].zero_()
            right = self._transfer("submit_retrieve", tokens, salt, request) and all(
                bool((cache["layer.0"][:, 1:1 + len(tokens) // BLOCK] == self._content(tokens, rank)).all())
                for rank, cache in enumerate(self._caches))
        self._end(request)
        return len(tokens) if right else 0

    def clear(self) -> bool:
        self._server.clear(False).result(timeout=PATIENCE)
        return True

    def traffic(self, start: int, seconds: float, interval: float) -> int:
        begun = time.monotonic()
        stored = 0
        while time.monotonic() - begun < seconds:
            length = 4 * self._chunk
            if self.store(start, start + length, "") > 0:
                stored += 1
            start += length
            time.sleep(interval)
        return stored

    def lmcache(self, *words: str) -> dict[str, Any]:
        return cli.run(*words)

    def _key(self, tokens: list[int], salt: str, request: str, rank: int | None = None, start: int = 0) -> Any:
        return IPCCacheServerKey.from_token_ids(
            model_name=self._model, world_size=WORKERS, worker_id=rank, token_ids=tokens, start=start, end=len(tokens),
            request_id=request, cache_salt=salt)

    def _content(self, tokens: list[int], rank: int) -> torch.Tensor:
        """Returns one value per block, for all of its elements. The values are exact in 16 bits, and never 0."""
        checksum = rank
        values = []
        for at in range(0, len(tokens), BLOCK):
            checksum = zlib.crc32(repr(tokens[at:at + BLOCK]).encode(), checksum)
            values.append(1 + checksum % 2000)
        return torch.tensor(values, dtype=torch.float16).view(1, -1, 1, 1, 1)

    def _transfer(self, submit: str, tokens: list[int], salt: str, request: str, start: int = 0) -> bool:
        """Submits a transfer of the tokens from start on for every worker, and reports whether all have succeeded."""
        blocks = [list(range(1 + start // BLOCK, 1 + len(tokens) // BLOCK))]
        pending = []
        for rank, (worker, cache) in enumerate(zip(self._workers, self._caches)):
            submit_transfer = getattr(worker, submit)
            key = self._key(tokens, salt, request, rank, start)
            event = worker.create_recorded_event()
            pending.append(submit_transfer(request, key, cache, blocks, event, self._chunk // BLOCK))
        results = [transfer.result(timeout=PATIENCE) for transfer in pending]
        return all(results)

    def _end(self, request: str) -> None:
        self._server.end_session(request).result(timeout=PATIENCE)


def main() -> None:
    engine = Engine(sys.argv[1], int(sys.argv[2]))
    print("ready", flush=True)
    for line in sys.stdin:
        command, *arguments = json.loads(line)
        try:
            answer = getattr(engine, command)(*arguments)
        except TimeoutError as why:
            answer = f"no answer within {PATIENCE:.0f} s {why}"
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main()
