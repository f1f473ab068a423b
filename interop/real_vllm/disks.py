"""Clears the disk of a restarted engine, in a directory that also has the files of others."""

from __future__ import annotations

from pathlib import Path

from real_vllm.in_process_fixture import DISK, InProcessFixture
from real_vllm.launcher import Launcher
from real_vllm.model import Model
from real_vllm.outputs import PROMPT_CHUNKS, Engine, OutputChecker, eventually, expect


class DisksTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._installation = launcher.installation
        self._outputs = OutputChecker(seed)
        self._fixture = InProcessFixture(launcher, Model(self._installation.truncated_model), has_engines=False)
        self._root = Path(launcher.run_dir, "disk")

    def run(self) -> None:
        """Checks that a clear deletes the files of one rank, including those of an earlier run, and no others.

        The earlier engine has two tensor-parallel ranks, which both write to dp0. The current one has two
        data-parallel ranks, which write to dp0 and dp1.
        """
        fixture = self._fixture
        directory = self._root / "dp0"
        earlier = fixture.add_engine("vllm-earlier", model=Model(self._installation.two_rank_model, ranks=2), yaml=_disk_at(directory))
        self._outputs.store(earlier, "earlier")
        eventually("number of files of the earlier run", lambda: len(self._files()), 2 * PROMPT_CHUNKS)
        fixture.stop_engine(earlier)
        files_of_second_rank = set(directory.glob("*@2@1@*"))  # A file's name contains the world size and the rank.
        expect("number of files of the second tensor-parallel rank", len(files_of_second_rank), PROMPT_CHUNKS)
        unrelated_files = {directory / "notes.txt", directory / "adapter.pt", directory / "run@1@0@5@final.pt"}
        for path in unrelated_files:
            path.touch()

        model = Model(self._installation.truncated_model, replicas=2)
        server = fixture.add_engine("vllm", model=model, yaml=_disk_at(self._root))
        first, second = (Engine(f"{server.name}-dp{rank}", server.url, rank) for rank in range(2))
        kept = self._outputs.store(second, "kept")
        eventually("number of files of the second data-parallel rank", lambda: len(list(self._root.glob("dp1/*"))), PROMPT_CHUNKS)
        others = files_of_second_rank | unrelated_files | set(self._root.glob("dp1/*"))  # These must survive.

        print("  a clear before the first store", flush=True)
        expect("cleared tokens", fixture.kvctrld("clear", f"{first.name}/{DISK}")["num_tokens"], kept.hit)
        expect("files after the clear", self._files(), others)

        print("  a clear after a store", flush=True)
        self._outputs.store(first, "cleared")
        eventually("number of new files", lambda: len(self._files() - others), PROMPT_CHUNKS)
        expect("cleared tokens", fixture.kvctrld("clear", f"{first.name}/{DISK}")["num_tokens"], kept.hit)
        expect("files after the clear", self._files(), others)
        fixture.kvctrld("clear", second.name)
        fixture.wait_lookup(kept, {second: DISK})
        self._outputs.check(second, kept)

    def _files(self) -> set[Path]:
        return set(self._root.glob("*/*"))


def _disk_at(directory: Path) -> str:
    return f"local_disk: {directory}\nmax_local_disk_size: 1\n"
