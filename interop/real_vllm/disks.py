"""Checks that engines with the same local_disk neither load nor delete each other's files, and that commands delete those of exited ones."""

from __future__ import annotations

import contextlib
from pathlib import Path

from real_vllm.in_process_fixture import DISK, InProcessFixture
from real_vllm.launcher import Launcher
from real_vllm.model import Model
from real_vllm.outputs import PROMPT_CHUNKS, TOLERANCE, Engine, OutputChecker, Prompt, difference, eventually, expect
from real_vllm.variants import ModelLink, Variants

CHUNK_FILES = "kvctrl-*/*.pt"
FORGETFUL = {"KVCTRL_KEEP_DISK": "0"}


class DisksTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._installation = launcher.installation
        self._outputs = OutputChecker(seed)
        self._link = ModelLink(str(Path(launcher.run_dir, "model")), self._installation.truncated_model)
        self._fixture = InProcessFixture(launcher, Model(self._link.path), has_engines=False)
        self._root = Path(launcher.run_dir, "disk")
        self._yaml = f"local_disk: {self._root}\nmax_local_disk_size: 1\n"

    def run(self) -> None:
        for scenario in self.rolling_update, self.earlier_runs, self.delete_after_restart:
            print(f"  {scenario.__name__}", flush=True)
            scenario()

    def rolling_update(self) -> None:
        """An engine with two data-parallel ranks replaces one with other weights at the same path. All three get the same prompt."""
        fixture = self._fixture
        outputs = self._outputs
        old = fixture.add_engine("vllm-old", yaml=self._yaml)
        before = outputs.store(old, "old")
        self._link.point_at(Variants(self._installation.variants).tuned_model)
        server = fixture.add_engine("vllm-new", model=Model(self._link.path, replicas=2), yaml=self._yaml)
        first, second = (Engine(f"{server.name}-dp{rank}", server.url, rank) for rank in range(2))
        after = outputs.cold(first, "new", before.tokens)
        expect("whether the weights change the output", difference(before.cold_output, after.cold_output) > TOLERANCE, True)
        for rank in first, second:
            outputs.check(rank, after, cached=0)
        eventually("number of files", lambda: len(self._chunks()), 3 * PROMPT_CHUNKS)

        expect("cleared tokens", fixture.kvctrld("clear", f"{first.name}/{DISK}")["num_tokens"], after.hit)
        expect("number of files after the clear", len(self._chunks()), 2 * PROMPT_CHUNKS)
        self._check_from_disk(old, before)
        self._check_from_disk(second, after)
        for engine in old, server:
            fixture.kill_engine(engine)

    def earlier_runs(self) -> None:
        """A clear deletes the files of the killed engines, and of this one's two ranks, but not a user's."""
        fixture = self._fixture
        unrelated = {self._root / name for name in ("notes.txt", "adapter.pt", "run@1@0@5@final.pt")}
        for path in *unrelated, self._root / "model@1@0@ab@float.pt":  # The last is a chunk of an engine without the plugin.
            path.touch()
        earlier = self._chunks()
        engine = fixture.add_engine("vllm-ranks", model=Model(self._installation.two_rank_model, ranks=2), yaml=self._yaml)
        prompt = self._outputs.store(engine, "two ranks")
        eventually("number of new files", lambda: len(self._chunks() - earlier), 2 * PROMPT_CHUNKS)
        self._check_from_disk(engine, prompt)
        fixture.kvctrld("clear", f"{engine.name}/{DISK}")
        expect("files after the clear", self._chunks() | {path for path in self._root.iterdir() if path.is_file()}, unrelated)

    def delete_after_restart(self) -> None:
        """A delete removes the prompt's files of an engine that has just exited, without waiting for the next sweep. It does not keep its disk."""
        fixture = self._fixture
        others = self._chunks()
        old = fixture.add_engine("vllm-restarted", yaml=self._yaml, variables=FORGETFUL)
        prompt = self._outputs.store(old, "deleted")
        eventually("number of new files", lambda: len(self._chunks() - others), PROMPT_CHUNKS)
        files = self._chunks() - others
        new = fixture.add_engine("vllm-successor", yaml=self._yaml)
        fixture.shut_down(old)
        lock = min(files).with_name("lock")  # On another machine, only its text would show that the engine has exited.
        with contextlib.suppress(FileNotFoundError):  # The successor has already swept it.
            expect("whether the engine has ended its lease", lock.read_text().startswith("ended"), True)
        fixture.cache(self._outputs, new, prompt)
        fixture.kvctrld("delete", new.name, prompt.flag)
        expect("files of the deleted prompt", self._chunks() & files, set())
        self._outputs.check(new, prompt, cached=0)
        eventually("whether the directory exists", lock.parent.exists, False, seconds=180)

    def _check_from_disk(self, engine: Engine, prompt: Prompt) -> None:
        self._fixture.kvctrld("clear", engine.name)
        eventually(f"location of the {prompt.name} prompt", lambda: self._fixture.lookup(prompt.flag).get(engine.name), [DISK, prompt.hit])
        self._outputs.check(engine, prompt)

    def _chunks(self) -> set[Path]:
        return set(self._root.glob(CHUNK_FILES))
