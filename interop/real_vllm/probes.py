"""The test's side of inside/vllm_plugins/lmcache_probes.py."""

import math
import shutil
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

Chunk = Sequence[float]  # its keys and values


def relative_error(got: Chunk, want: Chunk) -> float:
    return math.dist(got, want) / math.hypot(*want)


class Switches:
    def __init__(self, engine_dir: str) -> None:
        self._dir = Path(engine_dir)

    def has(self, file: str) -> bool:
        return (self._dir / file).exists()

    @contextmanager
    def enabled(self, switch: str) -> Iterator[None]:
        """Turns on a switch, such as "hold", or one of inside/vllm_plugins/plugin_switches.py."""
        (self._dir / "load-failed").unlink(missing_ok=True)
        (self._dir / switch).touch()
        try:
            yield
        finally:
            self.disable(switch)

    def disable(self, switch: str) -> None:
        (self._dir / switch).unlink(missing_ok=True)


class Probes(Switches):
    """The probes of an in-process engine. Create them before it starts."""

    def __init__(self, engine_dir: str) -> None:
        super().__init__(engine_dir)
        (self._dir / "transfers").touch()

    def received_chunks(self) -> int:
        """Returns the number of chunks that the engine has begun to read from its peers."""
        return sum(map(int, (self._dir / "transfers").read_text().split()))

    def loaded_chunks(self, request: Callable[[], None]) -> list[Chunk]:
        """Returns the chunks that LMCache hands to vLLM for a request."""
        loads = self._dir / "loads"
        loads.mkdir()
        try:
            request()
            return [array("f", path.read_bytes()) for path in sorted(loads.iterdir(), key=lambda path: int(path.name))]
        finally:
            shutil.rmtree(loads)

    def handshakes(self) -> int:
        return len((self._dir / "handshakes").read_text().split()) if self.has("handshakes") else 0

    def steps(self, waiting: int) -> list[tuple[float, int]]:
        """Returns the CPU time and the round trips of each step with this many waiting requests, while the switch steps is on."""
        rows = [line.split() for line in (self._dir / "steps").read_text().splitlines()]
        return [(float(seconds), int(round_trips)) for seconds, round_trips, count in rows if int(count) == waiting]

    def queued_events(self) -> int:
        return int((self._dir / "queued-events").read_text())

    def disk_files(self) -> list[Path]:
        return sorted((self._dir / "disk").rglob("*.pt"))


class MPProbes(Switches):
    """The probes of an engine with an MP server. Create them before it starts."""

    def __init__(self, engine_dir: str) -> None:
        super().__init__(engine_dir)
        (self._dir / "retrieves").touch()

    def held_loads(self) -> int:
        return len((self._dir / "retrieves").read_text().splitlines())
