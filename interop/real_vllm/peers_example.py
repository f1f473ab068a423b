"""Runs the P2P example of LMCache's source distribution, with kvctrld in place of lmcache_controller.

The files change only in their size. The commands get the test's model, and the guide's connector, because LMCache 0.5.7 has moved the
module that the example's connector imports. The example's ports are free, because the network namespace is the test's own.
"""

import os
import shlex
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

DIRECTORY = "p2p_sharing"
SIZE, MODEL = "max_local_cpu_size: 5\n", "meta-llama/Meta-Llama-3.1-8B-Instruct"
HARDWARE = "UCX_TLS", "CUDA_VISIBLE_DEVICES"  # The test has neither RDMA nor a GPU.
CONNECTOR = "--kv-transfer-config"
CONTROLLER_URL = "http://localhost:9000"
ROUNDS = CPU_CACHE_CHUNKS // 2  # Both caches turn over, after which LMCache's own reads give another prompt's answer.


def check(parent: Launcher, outputs: OutputChecker) -> None:
    """Call it before anything else has started. It needs a launcher of its own, whose forks have the example's PYTHONHASHSEED."""
    directory = Path(parent.run_dir, "example")
    directory.mkdir()
    launcher = Launcher(parent.installation, str(directory), with_plugin=True)
    try:
        _run(launcher, outputs)
    finally:
        launcher.stop()


def _run(launcher: Launcher, outputs: OutputChecker) -> None:
    example = kernels.directory_of(launcher.installation.versions["lmcache"]) / DIRECTORY
    model = Model(launcher.installation.truncated_model)
    variables, command = _command(example, "lmcache_controller")
    controller = Process("the example's kvctrld", [launcher.installation.kvctrld, "serve", *command[1:]],
                         os.path.join(launcher.run_dir, "kvctrld.log"), launcher.env | variables, launcher.run_dir)
    wait_healthy(controller, f"{CONTROLLER_URL}/readyz")
    processes = dict(_start_engine(launcher, example, model, number) for number in (1, 2))
    for engine, process in processes.items():
        wait_healthy(process, f"{engine.url}/health")

    for number in range(ROUNDS):
        holder, reader = list(processes)[::1 if number % 2 else -1]
        _check_read(outputs, holder, reader)
    for engine, process in processes.items():
        expect(f"whether the metrics of {engine.name} show reads", counted_reads(engine, "hit") > 0, True)
        expect(f"whether {engine.name} logs the replacement", "The plugin reads from peers instead" in process.log(), True)


def _check_read(outputs: OutputChecker, holder: Engine, reader: Engine) -> None:
    def hits() -> bool:
        reset_prefix_cache(reader)
        return outputs.check_with_fields(reader, prompt, DO_NOT_STORE) == prompt.hit

    prompt = outputs.store(holder, "example", chunks=3)
    wait_until("kvctrl finds the prompt", lambda: holder.name in call(f"{CONTROLLER_URL}/lookup", {"tokens": prompt.tokens})["layout_info"])
    wait_until(f"{reader.name} reads the prompt", hits, RECOVERY_SECONDS, interval=3)  # A busy machine can exceed the default timeout.


def _start_engine(launcher: Launcher, example: Path, model: Model, number: int) -> tuple[Engine, Process]:
    name, file = f"lmcache_instance_{number}", f"example{number}.yaml"
    config, directory = (example / file).read_text(), Path(launcher.run_dir, name)
    if SIZE not in config:
        raise RecipeError(f"LMCache's {file} does not contain {SIZE!r}")
    directory.mkdir()
    (directory / file).write_text(config.replace(SIZE, f"max_local_cpu_size: {model.gib(CPU_CACHE_CHUNKS)}\n"))
    variables, command = _command(example, f"LMCACHE_CONFIG_FILE={file}")
    variables = {name: value for name, value in variables.items() if name not in HARDWARE}
    command[command.index(MODEL)] = model.path
    port = int(command[command.index("--port") + 1])
    _, documented = Recipe().engine(model, launcher.installation.versions["lmcache"], port)
    command[command.index(CONNECTOR) + 1] = documented[documented.index(CONNECTOR) + 1]
    engine = Engine(name, f"http://127.0.0.1:{port}")
    return engine, launcher.start(name, [*command, *engine_flags(model)], str(directory), variables)


def _command(example: Path, word: str) -> tuple[dict[str, str], list[str]]:
    """Returns the variables and the arguments of the README's command that contains a word."""
    lines = [line for line in (example / "README.md").read_text().splitlines() if word in line]
    if len(lines) != 1:
        raise RecipeError(f"the README of LMCache's example has {len(lines)} commands with {word}, want 1")
    words = shlex.split(lines[0])
    program = next(i for i, word in enumerate(words) if "=" not in word)
    return dict(word.split("=", 1) for word in words[:program]), words[program:]
