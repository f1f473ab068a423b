"""The engine of mp_engine.py at a chosen size, for benchmarks.

Arguments: the server's address, the number of ranks, the longest prompt and the server's chunk size. It has one more command:

    ["time_lookup", START, END]    the tokens found and the seconds until the result; the request then ends without reading them
"""

import json
import sys
import time
import uuid

import mp_engine


class Engine(mp_engine.Engine):
    def time_lookup(self, start: int, end: int) -> tuple[int, float]:
        tokens = list(range(start, end))
        request = uuid.uuid4().hex
        began = time.monotonic()
        found = self._look_up(tokens, "", request)
        took = time.monotonic() - began
        if found:
            self._server.free_lookup_locks(self._key(tokens[:found], "", request), mp_engine.WORKERS).result(timeout=mp_engine.PATIENCE)
        self._end(request)
        return found, took


def main() -> None:
    mp_engine.WORKERS, mp_engine.TOKENS, chunk_size = map(int, sys.argv[2:])
    mp_engine.PATIENCE = 300
    engine = Engine(sys.argv[1], chunk_size // 32)  # one attention head, the smallest possible KV
    for line in sys.stdin:
        command, *arguments = json.loads(line)
        print(json.dumps(getattr(engine, command)(*arguments)), flush=True)


if __name__ == "__main__":
    main()
