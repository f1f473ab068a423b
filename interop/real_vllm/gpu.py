"""Checks what only a GPU shows: real streams, CUDA graphs, FP8, sleep and CUDA IPC. On a CPU, the same code runs with smaller settings.

Without vLLM's batch invariance, a GPU's rounding depends on the batch, so kvctrld verify judges those engines. With it, every answer
must equal its cold run exactly.
"""

import os
import random
import subprocess
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from cluster_files import inherited_environment
from processes import GaveUp, wait_until
from real_vllm import gpu_crowd, gpu_times
from real_vllm.client import call, is_healthy
from real_vllm.gpu_fixture import GPUFixture, Setup
from real_vllm.in_process_fixture import CPU, DISK, SLOW, InProcessFixture
from real_vllm.launcher import START_TIMEOUT_SECONDS, Launcher
from real_vllm.mp_fixture import COORDINATOR_URL
from real_vllm.mp_recipe import NODES
from real_vllm.outputs import HIT, TOLERANCE, CheckFailed, Engine, OutputChecker, Prompt, difference, expect, request, reset_prefix_cache
from real_vllm.verify import MOVED, PASSED, READ
from real_vllm.verify_fixture import verify

STEPS = "guide", "exact", "fp8", "mpmode", "sleep", "times"
CORES_PER_SCENARIO, GPU_GIB_PER_SCENARIO = 3, 8
MP_CHUNKS = 512


class GPUTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._fixture = fixture = GPUFixture(launcher)
        self._cluster = fixture.in_process.cluster
        self._seed = seed
        self._began = time.monotonic()
        self._plain = Setup("", fixture.small)
        self._invariant = self._plain
        if fixture.has_gpu:
            self._invariant = replace(self._plain, flags=["--attention-backend", "FLASH_ATTN"], variables={"VLLM_BATCH_INVARIANT": "1"})

    def run(self, steps: Sequence[str]) -> None:
        """Runs as many scenarios at once as the machine has room for, and then the steps that need the GPU for themselves."""
        scenarios: list[Callable[[], None]] = [getattr(self, step) for step in steps if step not in ("sleep", "times")]
        room = min((os.cpu_count() or 1) // CORES_PER_SCENARIO, int(self._fixture.gpu_gib) // GPU_GIB_PER_SCENARIO)
        with ThreadPoolExecutor(max(room, 1)) as pool:
            failures = [failure for failure in pool.map(self._attempt, scenarios) if failure]
        # vLLM checks what a sleep has freed against the whole GPU's free memory, which other engines would change.
        if "sleep" in steps and (failure := self._attempt(self.sleep)):
            failures.append(failure)
        if "times" in steps:
            gpu_times.run(self._fixture, self._seed)
        if failures:
            raise CheckFailed("\n  ".join(failures))

    def guide(self) -> None:
        """The guide's two engines, with graphs and compiled code, pass kvctrld verify before and after the five operations."""
        setups = (replace(self._plain, name=f"guide-{name}", disk=True, reads_peers=True) for name in "ab")
        with self._fixture.running(*setups) as (a, b):
            self._verify("guide", [a, b], READ)
            fixture, outputs = self._fixture.in_process, OutputChecker(self._seed)
            prompt = outputs.store(a, "guide")
            fixture.command(prompt, "pin", a.name)
            fixture.command(prompt, "move", f"{a.name}/{CPU}", b.name, "--copy", *SLOW)
            first = self._load(a, prompt)  # Loads of the same bytes run the same kernels, so they round alike.
            outputs.check(b, first)
            fixture.kvctrld("unpin", a.name, prompt.flag)
            fixture.command(prompt, "clear", f"{a.name}/{CPU}")
            outputs.check(a, first)
            for command in "compress", "decompress":
                fixture.command(prompt, command, b.name, *SLOW)
            self._check_lossy(b, prompt, outputs.store(b, "unrelated"))
            self._say("guide", "the five operations give right answers")
            self._verify("guide", [a, b], READ)

    def exact(self) -> None:
        """Saturated engines give exactly the cold answers, through preemptions, aborts, reads, commands and the leader's death."""
        fixture = self._fixture.add_cluster("exact")
        setups = (replace(self._invariant, name=f"exact-{name}", disk=True, reads_peers=True, cluster=fixture) for name in "ab")
        with self._fixture.running(*setups) as engines:
            crowd, rng = self._crowd(engines), random.Random(self._seed)

            def run_commands() -> None:
                for _ in range(4 if self._fixture.has_gpu else 1):
                    source, destination = (engine.name for engine in rng.sample(engines, 2))
                    for command in (["move", f"{source}/{CPU}", destination, *SLOW], ["pin", source, "--ttl=2s"],
                                    ["clear", f"{source}/{CPU}"], ["clear", f"{destination}/{DISK}"]):
                        _try_command(fixture, *command, rng.choice(crowd.prompts).flag)
                    crowd.wait(3 if self._fixture.has_gpu else 1)

            with crowd.running():
                run_commands()
                fixture.fail_over()
                run_commands()
            self._say("exact", crowd.summary())
            expect("whether LMCache has served the crowd", crowd.total("external_prefix_cache_hits") > 0, True)
            if self._fixture.has_gpu:
                expect("whether the crowd has caused preemptions", crowd.total("num_preemptions") > 0, True)

    def fp8(self) -> None:
        """Engines with FP8 weights and caches, in two layouts, share their chunks."""
        flags = ["--kv-cache-dtype", "fp8", "--quantization", "fp8"] if self._fixture.has_gpu else []
        a = replace(self._plain, name="fp8-a", flags=flags)
        with self._fixture.running(a, replace(a, name="fp8-b", variables={"VLLM_KV_CACHE_LAYOUT": "LBHNC"})) as engines:
            self._verify("fp8", engines, MOVED)

    def sleep(self) -> None:
        """An engine survives compressions while it starts, refuses them while it sleeps, and keeps its chunks through both levels."""
        fixture, outputs = self._fixture, OutputChecker(self._seed)
        engine = fixture.launch(replace(self._plain, name="sleep", flags=["--enable-sleep-mode"] if fixture.has_gpu else []))
        try:
            def compress_until_healthy() -> bool:
                self._cluster.cli("compress", engine.name, "--tokens=1000..1299")
                return is_healthy(f"{engine.url}/health")

            wait_until("the engine starts among compressions", compress_until_healthy, START_TIMEOUT_SECONDS, fixture.processes[engine], 0.2)
            stored = outputs.store(engine, "sleeping")
            fixture.in_process.wait_in_memory(engine, stored, HIT)
            prompt = self._load(engine, stored)
            for level in 1, 2:
                call(f"{engine.url}/sleep?level={level}", {})
                refusal = self._cluster.cli("compress", engine.name, prompt.flag).stderr
                expect(f"whether a sleeping engine refuses to compress, in {refusal!r}", "is asleep" in refusal, True)
                call(f"{engine.url}/wake_up?tags=weights", {})
                if level == 2:
                    call(f"{engine.url}/collective_rpc", {"method": "reload_weights"})
                call(f"{engine.url}/wake_up", {})
                outputs.check(engine, prompt)
            fixture.in_process.command(prompt, "compress", engine.name, *SLOW)
            self._say("sleep", "hits are right after both levels")
        finally:
            fixture.stop(engine)

    def mpmode(self) -> None:
        """Two engines on one MP server give exactly the cold answers, also while the server is killed. One survives the other's death."""
        fixture, node = self._fixture, NODES[0]
        server = fixture.start_mp_server(node, fixture.small, MP_CHUNKS)
        setups = (fixture.on_mp_server(replace(self._invariant, name=f"mp-{name}"), node) for name in "ab")
        with fixture.running(*setups) as (a, b):
            self._verify("mpmode", [a, b], PASSED, COORDINATOR_URL)
            crowd = self._crowd([a, b])
            with crowd.running():
                crowd.wait(4 if fixture.has_gpu else 1)
                server.kill()
                server = fixture.start_mp_server(node, fixture.small, MP_CHUNKS)
                hits = crowd.total("external_prefix_cache_hits")
                wait_until("the new server serves hits", lambda: crowd.total("external_prefix_cache_hits") > hits, 120)
                crowd.wait(4 if fixture.has_gpu else 1)
            self._say("mpmode", crowd.summary())
            fixture.processes[b].kill()
            self._verify("mpmode", [a], PASSED, COORDINATOR_URL)
        server.terminate(120)

    def _crowd(self, engines: Sequence[Engine]) -> gpu_crowd.Crowd:
        size, tolerance = (gpu_crowd.ON_GPU, 0.0) if self._fixture.has_gpu else (gpu_crowd.ON_CPU, TOLERANCE)
        return gpu_crowd.Crowd(engines, size, tolerance, self._seed)

    def _verify(self, scenario: str, engines: Sequence[Engine], wanted: str, coordinator: str = "") -> None:
        def on_coordinator(*arguments: str, timeout: float) -> subprocess.CompletedProcess[str]:
            return subprocess.run([self._cluster.binary, *arguments, f"--addr={coordinator}"], env=inherited_environment(),
                                  capture_output=True, text=True, timeout=timeout)

        result = verify(on_coordinator if coordinator else self._cluster.cli, *engines)
        result.expect(*[wanted] * len(engines), quiet=True)
        largest = max(check.get("distance", 0) for engine in result.engines for check in engine["checks"])
        self._say(scenario, f"verify passes, with distances of up to {largest:.2f}")

    @staticmethod
    def _load(engine: Engine, prompt: Prompt) -> Prompt:
        """Returns the prompt with the output of a hit as its reference."""
        reset_prefix_cache(engine)
        cached, output = request(engine, prompt.tokens)
        expect(f"cached tokens of the {prompt.name} prompt on {engine.name}", cached, HIT)
        return replace(prompt, cold_output=output)

    def _check_lossy(self, engine: Engine, prompt: Prompt, unrelated: Prompt) -> None:
        """A decompressed prompt must be much closer to its cold run than another prompt is."""
        lossy, other = (difference(output.cold_output[:1], prompt.cold_output[:1]) for output in (self._load(engine, prompt), unrelated))
        if lossy > other / 2:
            raise CheckFailed(f"a decompressed prompt differs from its cold run by {lossy:.2g}, and another prompt by {other:.2g}")

    def _attempt(self, scenario: Callable[[], None]) -> str | None:
        try:
            scenario()
        except (CheckFailed, GaveUp, OSError) as error:
            self._say(scenario.__name__, f"FAILED: {error}")
            return f"{scenario.__name__} has failed"
        return None

    def _say(self, scenario: str, text: str) -> None:
        print(f"  {time.monotonic() - self._began:4.0f} s  {scenario}: {text}", flush=True)


def _try_command(fixture: InProcessFixture, *command: str) -> None:
    """Runs a command whose prompt the crowd may have evicted, or be using."""
    result = fixture.cluster.cli(*command)
    if result.returncode and not any(text in result.stderr for text in (" 0 tokens", "no_effect", "no room")):
        raise CheckFailed(f"kvctrld {command[0]} exited with {result.returncode}: {result.stderr}")
