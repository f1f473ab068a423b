"""Plays an engine that serves whole requests, as vLLM's connector does: it reads what is cached, and stores only the rest.

Runs inside the virtual environment. Arguments: the server's address, and the KiB of a chunk on one worker. Prints "ready"
after its imports, and then answers each line of its input, a JSON list, with one line of JSON:

    ["attach"]                             {}: the engine has connected to the server's current process
    ["serve", [[START, END], ...], SALT]   {"found": TOKENS, "lookup_seconds": SECONDS, "read": BOOL, "intact": BOOL} for the
                                           prompt that consists of these ranges of token IDs

If the server does not respond, the answer is {"error": TEXT}.
"""

import json
import sys
import time
import traceback
import uuid
from typing import Any

import mp_engine
import torch
from mp_client import IPCCacheServerKey, hit_tokens
from mp_engine import BLOCK, MODEL, WORKERS, Engine

PATIENCE = mp_engine.PATIENCE = 10.0  # Longer than any stall by a peer, but short enough to notice a restart soon.


class ServingEngine(Engine):
    def serve(self, ranges: list[list[int]], salt: str) -> dict[str, Any]:
        tokens = [token for start, end in ranges for token in range(start, end)]
        request = uuid.uuid4().hex
        began = time.monotonic()
        found = self._find(tokens, salt, request)
        lookup_seconds = time.monotonic() - began

        expected = [self._content(tokens, rank) for rank in range(WORKERS)]
        for rank in range(WORKERS):
            self._blocks(rank, 0, found).zero_()
        was_read = found == 0 or self._transfer("submit_retrieve", tokens[:found], salt, request)
        intact = was_read and all(bool((self._blocks(rank, 0, found) == expected[rank][:, :found // BLOCK]).all()) for rank in range(WORKERS))

        if found < len(tokens):
            for rank in range(WORKERS):
                self._blocks(rank, 0, len(tokens))[:] = expected[rank]
            self._store_from(found, tokens, salt, request)
        self._end(request)
        return {"found": found, "lookup_seconds": lookup_seconds, "read": was_read, "intact": intact}

    def close(self) -> None:
        """Discards unsent requests. A lookup could otherwise reach the next server, and leave its chunks locked."""
        self._server.close()

    def _find(self, tokens: list[int], salt: str, request: str) -> int:
        self._server.lookup(self._key(tokens, salt, request), WORKERS).result(timeout=PATIENCE)
        deadline = time.monotonic() + PATIENCE
        while (status := self._server.query_prefetch_status(request).result(timeout=PATIENCE)) is None:
            if time.monotonic() > deadline:
                raise TimeoutError("the lookup does not end")
            time.sleep(0.01)
        return int(hit_tokens(status, self._chunk))

    def _blocks(self, rank: int, start: int, end: int) -> torch.Tensor:
        return self._caches[rank]["layer.0"][:, 1 + start // BLOCK:1 + end // BLOCK]

    def _store_from(self, start: int, tokens: list[int], salt: str, request: str) -> None:
        blocks = [list(range(1 + start // BLOCK, 1 + len(tokens) // BLOCK))]
        pending = []
        for rank, (worker, cache) in enumerate(zip(self._workers, self._caches)):
            key = IPCCacheServerKey.from_token_ids(MODEL, WORKERS, rank, tokens, start, len(tokens), request, salt)
            pending.append(worker.submit_store(request, key, cache, blocks, worker.create_recorded_event(), self._chunk // BLOCK))
        for transfer in pending:
            transfer.result(timeout=PATIENCE)


def main() -> None:
    engine = None
    print("ready", flush=True)
    for line in sys.stdin:
        command, *arguments = json.loads(line)
        try:
            if command == "attach":
                if engine:
                    engine.close()
                    engine = None
                engine = ServingEngine(sys.argv[1], int(sys.argv[2]))
                engine.attach()
                answer = {}
            else:
                assert engine
                answer = engine.serve(*arguments)
        except Exception as why:  # The harness knows whether the server was meant to be running.
            traceback.print_exc()
            answer = {"error": f"{type(why).__name__}: {why}"}
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main()
