"""Runs the P2P example of LMCache's source distribution, with kvctrld in place of lmcache_controller.

The test takes its commands from the example's README, and changes as little as possible:

- The configuration files get a smaller CPU cache.
- The engines serve the test's model, and run without a GPU or RDMA.
- The engines use the connector of docs/in-process.md, because the example's connector imports a module that
  LMCache 0.5.7 has moved.

The example's fixed ports are free, because the test has its own network namespace.
"""

import os
import shlex
from dataclasses import dataclass
from pathlib import Path

from processes import Process, wait_until
from real_vllm import kernels
from real_vllm.client import call
from real_vllm.in_process_recipe import CPU_CACHE_CHUNKS, Recipe, engine_flags
from real_vllm.launcher import Launcher, wait_healthy
from real_vllm.manual import RecipeError
from real_vllm.model import Model
from real_vllm.outputs import DO_NOT_STORE, Engine, OutputChecker, expect, reset_prefix_cache
from real_vllm.peers_fixture import RECOVERY_SECONDS, counted_reads

DIRECTORY = "p2p_sharing"  # the name of the example's directory
EXAMPLE_CACHE_SIZE_LINE = "max_local_cpu_size: 5\n"
EXAMPLE_MODEL_NAME = "meta-llama/Meta-Llama-3.1-8B-Instruct"
EXAMPLE_CONTROLLER_URL = "http://localhost:9000"
HARDWARE_VARIABLES = ("UCX_TLS", "CUDA_VISIBLE_DEVICES")  # The example sets these to select RDMA and a GPU.
CONNECTOR_FLAG = "--kv-transfer-config"
PLUGIN_LOG_MESSAGE = "The plugin reads from peers instead"

# The prompts of all rounds together exceed each CPU cache. This matters because LMCache's own P2P reads, which the
# plugin replaces, return the output of another prompt once the caches have evicted chunks.
ROUNDS = CPU_CACHE_CHUNKS // 2
CHUNKS_PER_PROMPT = 3


@dataclass
class Command:
    """A shell command, with the environment variables that are assigned in front of it."""

    variables: dict[str, str]
    words: list[str]  # the program and its arguments

    def flag_value(self, flag: str) -> str:
        return self.words[self._value_position(flag)]

    def set_flag_value(self, flag: str, value: str) -> None:
        self.words[self._value_position(flag)] = value

    def replace_word(self, old: str, new: str) -> None:
        self.words[self.words.index(old)] = new

    def _value_position(self, flag: str) -> int:
        return self.words.index(flag) + 1


def check(parent: Launcher, outputs: OutputChecker) -> None:
    """Runs the example, and checks that its two engines read prompts from each other.

    Call it before starting any other process, because it stops all of them when it ends.
    """
    run_dir = Path(parent.run_dir, "example")
    run_dir.mkdir()
    # All engines of a launcher share one PYTHONHASHSEED, and the example's differs from that of the other tests.
    launcher = Launcher(parent.installation, str(run_dir), with_plugin=True)
    try:
        _run(launcher, outputs)
    finally:
        launcher.stop()


def _run(launcher: Launcher, outputs: OutputChecker) -> None:
    example_dir = kernels.directory_of(launcher.installation.versions["lmcache"]) / DIRECTORY
    model = Model(launcher.installation.truncated_model)
    _start_kvctrld(launcher, example_dir)
    first, first_process = _start_engine(launcher, example_dir, model, number=1)
    second, second_process = _start_engine(launcher, example_dir, model, number=2)
    wait_healthy(first_process, f"{first.url}/health")
    wait_healthy(second_process, f"{second.url}/health")

    for round_number in range(ROUNDS):
        if round_number % 2 == 0:
            _check_read(outputs, holder=second, reader=first)
        else:
            _check_read(outputs, holder=first, reader=second)

    _check_plugin_did_the_reads(first, first_process)
    _check_plugin_did_the_reads(second, second_process)


def _check_read(outputs: OutputChecker, holder: Engine, reader: Engine) -> None:
    """Stores a new prompt on the holder, and checks that the reader gets a complete hit with the same output."""
    prompt = outputs.store(holder, "example", chunks=CHUNKS_PER_PROMPT)

    def is_indexed() -> bool:
        response = call(f"{EXAMPLE_CONTROLLER_URL}/lookup", {"tokens": prompt.tokens})
        return holder.name in response["layout_info"]

    def reader_hits() -> bool:
        reset_prefix_cache(reader)
        cached_tokens = outputs.check_with_fields(reader, prompt, DO_NOT_STORE)
        return cached_tokens == prompt.hit

    wait_until("kvctrl finds the prompt", is_indexed)
    # On a busy machine, a read can exceed the default lookup_timeout_ms and become a miss, so the request is repeated.
    wait_until(f"{reader.name} reads the prompt", reader_hits, RECOVERY_SECONDS, interval=3)


def _check_plugin_did_the_reads(engine: Engine, process: Process) -> None:
    expect(f"whether the metrics of {engine.name} show reads", counted_reads(engine, "hit") > 0, True)
    expect(f"whether {engine.name} logs the replacement", PLUGIN_LOG_MESSAGE in process.log(), True)


def _start_kvctrld(launcher: Launcher, example_dir: Path) -> None:
    """Starts kvctrld with the arguments of the example's lmcache_controller, and waits until it is ready."""
    controller = _readme_command(example_dir, containing="lmcache_controller")
    _program, *arguments = controller.words
    process = Process(
        name="the example's kvctrld",
        command=[launcher.installation.kvctrld, "serve", *arguments],
        log_path=os.path.join(launcher.run_dir, "kvctrld.log"),
        env=launcher.env | controller.variables,
        cwd=launcher.run_dir,
    )
    wait_healthy(process, f"{EXAMPLE_CONTROLLER_URL}/readyz")


def _start_engine(launcher: Launcher, example_dir: Path, model: Model, number: int) -> tuple[Engine, Process]:
    """Starts the example's first or second engine, without waiting for it."""
    name = f"lmcache_instance_{number}"
    config_name = f"example{number}.yaml"
    config = _config_with_small_cache(example_dir / config_name, model)
    engine_dir = Path(launcher.run_dir, name)
    engine_dir.mkdir()
    (engine_dir / config_name).write_text(config)

    command = _readme_command(example_dir, containing=f"LMCACHE_CONFIG_FILE={config_name}")
    port = int(command.flag_value("--port"))
    for variable in HARDWARE_VARIABLES:
        command.variables.pop(variable, None)
    command.replace_word(EXAMPLE_MODEL_NAME, model.path)
    command.set_flag_value(CONNECTOR_FLAG, _documented_connector(launcher, model, port))
    command.words += engine_flags(model)

    process = launcher.start(name, command.words, str(engine_dir), command.variables)
    return Engine(name, f"http://127.0.0.1:{port}"), process


def _config_with_small_cache(path: Path, model: Model) -> str:
    """Returns the text of one of the example's configuration files, with a CPU cache of CPU_CACHE_CHUNKS."""
    config = path.read_text()
    if EXAMPLE_CACHE_SIZE_LINE not in config:
        raise RecipeError(f"LMCache's {path.name} does not contain {EXAMPLE_CACHE_SIZE_LINE!r}")
    return config.replace(EXAMPLE_CACHE_SIZE_LINE, f"max_local_cpu_size: {model.gib(CPU_CACHE_CHUNKS)}\n")


def _documented_connector(launcher: Launcher, model: Model, port: int) -> str:
    """Returns the value of CONNECTOR_FLAG in docs/in-process.md."""
    variables, words = Recipe().engine(model, launcher.installation.versions["lmcache"], port)
    return Command(variables, words).flag_value(CONNECTOR_FLAG)


def _readme_command(example_dir: Path, containing: str) -> Command:
    """Returns the only command in the example's README that contains the given text."""
    readme = (example_dir / "README.md").read_text()
    lines = [line for line in readme.splitlines() if containing in line]
    if len(lines) != 1:
        raise RecipeError(f"the README of LMCache's example has {len(lines)} commands with {containing}, want 1")
    words = shlex.split(lines[0])
    variables = {}
    while "=" in words[0]:
        assignment = words.pop(0)
        name, value = assignment.split("=", 1)
        variables[name] = value
    return Command(variables, words)
