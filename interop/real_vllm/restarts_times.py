"""Measures what it costs to keep a disk across a restart."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import statistics
import subprocess
import sys
import time
import urllib.request
from collections.abc import Sequence
from pathlib import Path

from engine import INSIDE
from processes import wait_until
from real_vllm import install
from real_vllm.launcher import Launcher
from real_vllm.model import Model
from real_vllm.outputs import DO_NOT_STORE, CheckFailed, Engine, OutputChecker
from real_vllm.restarts_fixture import RestartsFixture

STEPS = "adoption", "gaps", "stores"
CHUNKS, MAX_SECONDS, MAX_NONLINEARITY = 100_000, 20, 1.5
MAX_ADDED_GAP = 0.01
GAP_SECONDS = 30
STORE_ROUNDS, MIN_STORE_SHARE = 7, 0.95
STORE_SIZES = {36 << 20: 32, 2 << 20: 256}  # a chunk of Qwen3-8B, and a very small one, with their number in each round
PATIENCE_SECONDS = 1800


class RestartTimesTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._launcher = launcher
        self._fixture = RestartsFixture(launcher, OutputChecker(seed))
        self._model = Model(launcher.installation.truncated_model)
        self._misses: list[str] = []
        self._hashes = itertools.count(1 << 62)

    def run(self, steps: Sequence[str]) -> None:
        for step in steps:
            self._fixture.use_new_volume(step)
            getattr(self, step)()
        if self._misses:
            raise CheckFailed("; ".join(self._misses))

    def adoption(self) -> None:
        engine, cpu = self._fixture.start("vllm-a", self._model), {}
        for chunks in CHUNKS // 4, CHUNKS:
            engine = self._restart_with(engine, chunks)
            start, before = time.monotonic(), self._cpu_seconds(engine)
            self._release(engine)
            wait_until("the index has all chunks", lambda: self._indexed(engine) >= chunks, PATIENCE_SECONDS, interval=0.25)  # noqa: B023
            seconds, cpu[chunks] = time.monotonic() - start, self._cpu_seconds(engine) - before
            self._report(f"adopting {chunks} chunks took {seconds:.1f} s, and {cpu[chunks]:.1f} s of the engine's CPU time", seconds <= MAX_SECONDS)
        ratio = cpu[CHUNKS] / cpu[CHUNKS // 4]
        self._report(f"four times the chunks took {ratio:.1f} times the CPU time", ratio <= 4 * MAX_NONLINEARITY)
        self._fixture.kill(engine)

    def gaps(self) -> None:
        engine = self._restart_with(self._fixture.start("vllm-a", self._model), CHUNKS)
        self._gaps(engine)  # The first steps are slow.
        before = self._gaps(engine)
        self._release(engine)
        during = self._gaps(engine)
        median, longest = (f"from {1000 * pick(before):.0f} to {1000 * pick(during):.0f} ms" for pick in (statistics.median, max))
        self._report(f"while {self._indexed(engine)} chunks were adopted in {GAP_SECONDS} s, the median gap between tokens went {median}, "
                     f"and the longest {longest}", max(during) - max(before) <= MAX_ADDED_GAP)
        self._fixture.kill(engine)

    def stores(self) -> None:
        """The two plugins take turns, so that both meet the same disk and the same load."""
        installation = self._launcher.installation
        for size, chunks in STORE_SIZES.items():
            with contextlib.ExitStack() as stack:
                writers = [stack.enter_context(subprocess.Popen(
                    [os.path.join(installation.bin_dir, "python3"), os.path.join(INSIDE, "store_speed.py"),
                     str(self._fixture.volume / f"{size}-{number}"), str(size), str(chunks)],
                    stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
                    env=self._launcher.env | {"LMCACHE_LOG_LEVEL": "ERROR", "PYTHONPATH": plugin + os.pathsep + self._launcher.env["PYTHONPATH"]}))
                    for number, plugin in enumerate((install.previous_plugin_path(installation), installation.plugin_path))]
                _, *rounds = ([_store_round(writer) for writer in writers] for _ in range(1 + STORE_ROUNDS))  # The first fills the disk.
            share, cpu = (statistics.median(old[field] / new[field] for old, new in rounds) for field in range(2))
            rate = chunks / statistics.median(new[0] for _, new in rounds)
            self._report(f"{rate:.0f} stores of {size >> 20} MiB per second are {share:.0%} of the previous plugin's, "
                         f"for {1 / cpu:.0%} of its CPU time", share >= MIN_STORE_SHARE)

    def _report(self, result: str, is_met: bool) -> None:
        print(f"  {result}", flush=True)
        self._misses += [] if is_met else [result]

    def _restart_with(self, engine: Engine, chunks: int) -> Engine:
        """Returns an engine that is about to adopt this many chunks. They have one token each, because the size of a file does not matter."""
        fixture = self._fixture
        sys.path.append(self._launcher.installation.plugin_path)
        from kvctrl_lmcache._restarts import _durable, _journal  # type: ignore[import-not-found]

        _, [template, *_] = fixture.store(engine, "template")
        fixture.wait_durable([template])
        fixture.terminate(engine)
        entries, journal = _journal.Entries(), _journal.Journal(str(template.parent))
        list(_journal.replay(str(template.parent), entries))
        chunk, text = entries.popitem()
        entry = _journal.decode(text)
        assert entry
        contents = bytes(entry.size // 256)
        for other in itertools.islice(self._hashes, chunks):
            (path := template.with_name(entry.name.replace(f"{chunk:x}", f"{other:x}"))).write_bytes(contents)
            journal.add(other, entry._replace(name=path.name, size=len(contents), layout=entry.layout.replace("x256x", "x1x"),
                                              fingerprint=_durable.fingerprint(str(path))).encode())
        journal.rewrite()
        os.sync()
        return fixture.start(engine.name, self._model, switches=["delay-adoption"])

    def _release(self, engine: Engine) -> None:
        (self._fixture.home / self._fixture.run_of(engine).name / "delay-adoption").unlink()

    def _indexed(self, engine: Engine) -> int:
        _, response = self._fixture.cluster.endpoint.request("GET", "/instances")
        return sum(instance["key_count"] for instance in response["instances"] if instance["instance_id"] == engine.name)

    def _cpu_seconds(self, engine: Engine) -> float:
        directory, ticks = self._fixture.home / self._fixture.run_of(engine).name, 0
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if (process / "cwd").readlink() == directory:
                    ticks += sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:13]))
        return ticks / os.sysconf("SC_CLK_TCK")

    @staticmethod
    def _gaps(engine: Engine) -> list[float]:
        body = {"prompt": [1000], "max_tokens": 1500, "ignore_eos": True, "temperature": 0, "stream": True, **DO_NOT_STORE}
        request = urllib.request.Request(f"{engine.url}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"})
        deadline = time.monotonic() + GAP_SECONDS
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=PATIENCE_SECONDS) as response:
            times = list(itertools.takewhile(deadline.__gt__, (time.monotonic() for line in response if line.startswith(b"data: {"))))
        return [later - earlier for earlier, later in itertools.pairwise(times)]


def _store_round(writer: subprocess.Popen[str]) -> list[float]:
    assert writer.stdin and writer.stdout
    print(file=writer.stdin, flush=True)
    return list(json.loads(writer.stdout.readline()))
