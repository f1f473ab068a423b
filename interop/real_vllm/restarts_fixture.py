"""Engines that keep their disk cache on one volume, and what their logs and their files show of that."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from pathlib import Path

from processes import wait_until
from real_vllm.in_process_fixture import DISK, InProcessFixture
from real_vllm.in_process_recipe import Recipe
from real_vllm.launcher import Launcher
from real_vllm.model import Model
from real_vllm.mp_recipe import SERVED_MODEL
from real_vllm.outputs import PROMPT_CHUNKS, Engine, OutputChecker, Prompt, eventually

PATIENCE_SECONDS = 300  # for what an engine does in the background, on a busy machine
RECOVERED = re.compile(r"has recovered (\d+) chunks and (\d+) pins .* discarded (\d+) damaged")


class RestartsFixture(InProcessFixture):
    def __init__(self, launcher: Launcher, outputs: OutputChecker) -> None:
        super().__init__(launcher, Model(launcher.installation.truncated_model), has_engines=False)
        self.outputs = outputs
        self.home = Path(launcher.run_dir)
        self.volume = self.home
        self._starts = 0
        self._runs: dict[Engine, Engine] = {}  # by instance ID and URL. Each run has a directory and a log with a name of its own.

    def use_new_volume(self, name: str) -> None:
        self.volume = self.home / f"volume-{name}"

    def start(self, instance: str, model: Model, *flags: str, yaml: str = "", variables: dict[str, str] | None = None,
              switches: Iterable[str] = (), has_disk: bool = True, host: str = "127.0.0.1") -> Engine:
        self._starts += 1
        disk = Recipe().disk_yaml(str(self.volume)) if has_disk else ""
        run = self._start_engine(f"{instance}-run-{self._starts}", model, ["--served-model-name", SERVED_MODEL, *flags], disk=False,
                                 yaml=f"lmcache_instance_id: {instance}\n{disk}{yaml}", more_variables=variables)
        for switch in switches:
            (self.home / run.name / switch).touch()
        self._wait_started(run)
        engine = Engine(instance, run.url.replace("127.0.0.1", host))
        self._runs[engine] = run
        return engine

    def run_of(self, engine: Engine) -> Engine:
        """Returns the argument for the inherited methods that concern an engine's processes."""
        return self._runs[engine]

    def terminate(self, engine: Engine) -> None:
        self.shut_down(self._runs.pop(engine))

    def kill(self, engine: Engine) -> None:
        self.kill_engine(self._runs.pop(engine))

    def wait_for_line(self, engine: Engine, pattern: str, count: int = 1) -> None:
        wait_until(f"{engine.name} logs {pattern!r}", lambda: len(re.findall(pattern, self.log(self._runs[engine].name))) >= count, PATIENCE_SECONDS)

    def wait_recovered(self, engine: Engine, ranks: int = 1) -> list[tuple[int, ...]]:
        """Returns the chunks, the pins and the damaged files of each rank."""
        self.wait_for_line(engine, RECOVERED.pattern, ranks)
        return [tuple(map(int, counts)) for counts in RECOVERED.findall(self.log(self._runs[engine].name))]

    def wait_listed(self, engine: Engine, chunks: int, pins: int) -> None:
        """Waits until GET /instances shows a finished recovery."""
        def disk() -> object:
            _, response = self.cluster.endpoint.request("GET", "/instances")
            return next((each.get("disk") for each in response["instances"] if each["instance_id"] == engine.name), None)

        eventually(f"disk of {engine.name}", disk, {"persistent": True, "recovered_chunks": chunks, "recovered_pins": pins}, PATIENCE_SECONDS)

    def wait_on_disk(self, engine: Engine, prompt: Prompt, *flags: str) -> None:
        eventually(f"lookup of the {prompt.name} prompt", lambda: self.lookup(prompt.flag, *flags).get(engine.name), [DISK, prompt.hit],
                   PATIENCE_SECONDS)

    def files(self) -> set[Path]:
        return set(self.volume.glob("kvctrl-*/*.pt"))

    def store(self, engine: Engine, name: str, ranks: int = 1) -> tuple[Prompt, list[Path]]:
        """Returns a new prompt, and its files."""
        before = self.files()
        prompt = self.outputs.store(engine, name)
        eventually(f"files of the {name} prompt", lambda: len(self.files() - before), ranks * PROMPT_CHUNKS, PATIENCE_SECONDS)
        return prompt, sorted(self.files() - before)

    def wait_durable(self, files: Iterable[Path]) -> None:
        """Waits until a kill would lose none of these files."""
        def is_durable(path: Path) -> bool:
            journal, owner = path.with_name("journal"), path.with_name("owner.json")
            return journal.exists() and path.name in journal.read_text() and owner.exists() and bool(json.loads(owner.read_text())["identity"])

        wait_until("the files are durable", lambda: all(map(is_durable, files)), PATIENCE_SECONDS)

    def check_cold(self, engine: Engine, tokens: list[int]) -> Prompt:
        """Checks that the engine has none of a prompt, and returns the output that it computes itself."""
        own = self.outputs.cold(engine, "own", tokens)
        self.outputs.check(engine, own, cached=0)
        return own
