"""Runs every command, and a series of faults, on engines with the plugin while a crowd of clients keeps them saturated."""

import contextlib
import random

from processes import wait_until
from real_vllm import traffic
from real_vllm.in_process_fixture import CPU, DISK, SLOW, InProcessFixture
from real_vllm.outputs import LOSSY_TOLERANCE, CheckFailed, Engine, OutputChecker, Prompt

CHUNKS = 4
# Together, the prompts exceed a CPU cache. Only the lossy ones are ever compressed.
EXACT_PROMPTS = 8
LOSSY_PROMPTS = 2
ATTEMPTS = 10
CLEAR_ROUNDS = 3


class CrowdTest:
    """Every response must equal a cold run's, and only lost files may cause errors."""

    def __init__(self, fixture: InProcessFixture, outputs: OutputChecker, seed: int) -> None:
        self._fixture = fixture
        self._outputs = outputs
        self._seed = seed
        self._a = fixture.a
        self._b = fixture.b
        self._rng = random.Random(f"commands-{seed}")

    def everything_at_once(self) -> None:
        a = self._a
        b = self._b
        fixture = self._fixture
        exact = self._outputs.with_shared_prefix(b, EXACT_PROMPTS, CHUNKS, traffic.CROWD_SUFFIX)
        lossy = self._outputs.with_shared_prefix(b, LOSSY_PROMPTS, CHUNKS, traffic.CROWD_SUFFIX)
        for prompt in lossy:
            prompt.tolerance = LOSSY_TOLERANCE
        self._crowd = crowd = traffic.Crowd(self._outputs, [a, b], exact + lossy, self._seed)
        preemptions = crowd.preemptions()
        with crowd.running():
            self._run_commands(exact, lossy)
            fixture.start_full_sync(a)
            crowd.wait("answered", 4)
            fixture.wait_full_sync(a)
            fixture.fail_over()
            self._run_commands(exact, lossy)
            wait_until("a request is preempted", lambda: crowd.preemptions() > preemptions, 600)
            crowd.wait("aborted")

            # Delete the files on engine a's disk. After a clear of its memory, a request has to load one, and fails.
            crowd.may_fail = [a]
            for file in fixture.probes[a].disk_files():
                with contextlib.suppress(FileNotFoundError):
                    file.unlink()
            wait_until("a lost file fails a request", self._clear_until_failure, 600)
            crowd.wait("answered", 10)

    def clears_among_requests(self) -> None:
        """Clears prompts and the disk while requests load and store the same chunks."""
        a, b = self._a, self._b
        prompts = self._outputs.with_shared_prefix(b, EXACT_PROMPTS, CHUNKS, traffic.CROWD_SUFFIX)
        self._crowd = crowd = traffic.Crowd(self._outputs, [a, b], prompts, self._seed)
        with crowd.running():
            for _ in range(CLEAR_ROUNDS):
                for engine, location in (a, CPU), (a, DISK), (b, CPU):
                    self._on_any(engine, prompts, "clear", f"{engine.name}/{location}")
                self._clear(a, DISK)

    def _run_commands(self, exact: list[Prompt], lossy: list[Prompt]) -> None:
        a, b = self._a, self._b
        moves = [(a, CPU, b, False), (b, CPU, a, True), (a, DISK, b, False), (b, CPU, a, False)]
        for source, location, destination, copy in moves:
            self._on_any(source, exact, "move", f"{source.name}/{location}", destination.name, f"--copy={copy}")
        for engine in a, b:
            pinned = self._on_any(engine, exact, "pin", engine.name, "--ttl=1h")
            self._clear(engine)
            self._fixture.kvctrld("unpin", engine.name, pinned.flag)
            compressed = self._on_any(engine, lossy, "compress", engine.name)
            self._finds(compressed, "decompress", engine.name)

    def _on_any(self, engine: Engine, prompts: list[Prompt], *command: str) -> Prompt:
        """Sends a random prompt, runs a command for it, and returns it.

        If the crowd evicts the prompt before the command arrives, it tries again with another one.
        """
        for _ in range(ATTEMPTS):
            prompt = self._rng.choice(prompts)
            self._outputs.check_while_busy(engine, prompt, shares_blocks=True)
            if self._finds(prompt, *command):
                return prompt
        raise CheckFailed(f"kvctrld {' '.join(command)} found none of {ATTEMPTS} prompts")

    def _finds(self, prompt: Prompt, *command: str) -> bool:
        return self._run(*command, prompt.flag, *SLOW)

    def _clear(self, engine: Engine, location: str = CPU) -> None:
        self._run("clear", f"{engine.name}/{location}")
        self._crowd.wait("answered")

    def _run(self, *command: str) -> bool:
        """Runs a command, and reports whether it had an effect.

        A command may have none, because its prompt was evicted, or because requests are using all chunks of a clear.
        """
        result = self._fixture.cluster.cli(*command)
        found_nothing = " 0 tokens" in result.stderr
        cleared_nothing = command[0] == "clear" and "no_effect" in result.stderr
        is_harmless = found_nothing or cleared_nothing
        if result.returncode and not is_harmless:
            raise CheckFailed(f"kvctrld {command[0]} exited with {result.returncode}: {result.stdout}{result.stderr}")
        return result.returncode == 0

    def _clear_until_failure(self) -> bool:
        self._clear(self._a)
        return self._crowd.counts["failed"] > 0
