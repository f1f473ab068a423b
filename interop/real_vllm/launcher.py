"""Starts and stops the programs of vLLM's Python environment."""

from __future__ import annotations

import contextlib
import os
import re
import signal
from collections.abc import Sequence

from cluster_files import inherited_environment
from engine import INSIDE
from processes import Process, end_all, wait_until
from real_vllm.client import is_healthy
from real_vllm.install import Installation
from real_vllm.outputs import CheckFailed

START_TIMEOUT_SECONDS = 1800  # An engine that is not forked takes six minutes to start on two busy cores.
CPU_PLUGINS = os.path.join(INSIDE, "vllm_plugins")
FORKS_SOCKET = "forks.sock"
GPU_DEFAULTS = "V2 model runner with async_scheduling=True"  # from inside/vllm_plugins/vllm_gpu_defaults.py

ENVIRONMENT = {
    "HF_HUB_OFFLINE": "1",
    "DO_NOT_TRACK": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "LMCACHE_TRACK_USAGE": "false",
    "PYTHONUNBUFFERED": "1",
    "VLLM_SERVER_DEV_MODE": "1",  # enables POST /reset_prefix_cache
    "VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1",
    # The network namespace has only a loopback interface.
    "VLLM_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "UCX_TLS": "tcp,self",
    "UCX_NET_DEVICES": "lo",
    # Two engines share the machine, so each has its scheduler and worker in one process, uses one thread, and compiles nothing.
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "OMP_NUM_THREADS": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "TORCHDYNAMO_DISABLE": "1",
    "HUMMING_DISABLE_PARALLEL_BUILD": "1",
}
CPU_ENVIRONMENT = {
    "VLLM_TARGET_DEVICE": "cpu",
    # The V2 model runner is the default on GPUs. See inside/vllm_plugins/vllm_gpu_defaults.py for the others.
    "VLLM_USE_V2_MODEL_RUNNER": "1",
    "TRITON_INTERPRET": "1",
    "CUDA_VISIBLE_DEVICES": "",
}


class Launcher:
    """Runs the programs of one installation, and keeps their files in run_dir."""

    def __init__(self, installation: Installation, run_dir: str, with_plugin: bool = False) -> None:
        self.installation = installation
        self.run_dir = os.path.realpath(run_dir)
        self.with_plugin = with_plugin
        self.env = inherited_environment() | ENVIRONMENT | {"VLLM_CACHE_ROOT": installation.cache_dir}
        self.env.pop("PYTHONDONTWRITEBYTECODE", None)  # Compiling vLLM's modules is most of its start time.
        paths = [*installation.paths, installation.plugin_path if with_plugin else None, self.env.get("PYTHONPATH")]
        if not installation.gpu:
            self.env |= CPU_ENVIRONMENT
            paths.append(CPU_PLUGINS)
        self.env["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        self._fork_server: Process | None = None

    def start(self, name: str, command: list[str], directory: str = "", variables: dict[str, str] | None = None,
              prefix: Sequence[str] = ()) -> Process:
        """Starts a command of the manual, by default in run_dir. The prefix can move it to another network namespace."""
        env = self.env | (variables or {})
        if self.with_plugin and command[0] == "vllm" and "kvctrl_lmcache" in env.get("VLLM_PLUGINS", "kvctrl_lmcache"):
            env.setdefault("INTEROP_NIXL", "released")  # See inside/sleeping_nixl.
        env["PATH"] = self.installation.bin_dir + os.pathsep + env["PATH"]
        # Forking relies on the internals of one vLLM release, and does not work with CUDA.
        if command[0] in ("vllm", "lmcache") and not self.installation.user_supplied:
            command = self._forked(command, env)
        return Process(name, [*prefix, *command], os.path.join(self.run_dir, f"{name}.log"), env, directory or self.run_dir)

    def check_gpu_defaults(self, engine: Process) -> None:
        """Checks that an engine which has started behaves as on a GPU."""
        if not self.installation.gpu and GPU_DEFAULTS not in engine.log():
            raise CheckFailed(f"the log of {engine.name} lacks {GPU_DEFAULTS!r}")

    def stop(self) -> None:
        """Stops all processes, and removes the shared memory that they leave behind."""
        paths: set[str] = set()
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):  # The process has exited, or belongs to another user.
                if os.readlink(f"/proc/{pid}/cwd").startswith(self.run_dir):
                    with open(f"/proc/{pid}/maps") as maps:
                        paths.update(re.findall(r"/dev/shm/(?:lmcache|psm)_\w+$", maps.read(), re.MULTILINE))
        end_all()
        self._fork_server = None
        paths.add(os.path.join(self.run_dir, FORKS_SOCKET))
        for path in paths:
            with contextlib.suppress(FileNotFoundError):
                os.remove(path)

    def _forked(self, command: list[str], env: dict[str, str]) -> list[str]:
        """Wraps a command so that it runs in a fork. Until stop, all forks have the first command's hash seed, or else 0, and its variables."""
        script = ["python3", os.path.join(INSIDE, "vllm_forks.py")]
        socket = os.path.join(self.run_dir, FORKS_SOCKET)
        if not self._fork_server:
            log = os.path.join(self.run_dir, "forks.log")
            self._fork_server = Process("the fork server", [*script, "serve", socket], log, {"PYTHONHASHSEED": "0"} | env, self.run_dir, answers=True)
            self._fork_server.answer(START_TIMEOUT_SECONDS)
        return [*script, "run", socket, *command]


def begin_shutdown(engine: Process) -> None:
    """Sends SIGTERM to vLLM's API server. The process itself may be a client of the fork server, which would kill the engine at once."""
    os.kill(int(re.findall(r"APIServer pid=(\d+)", engine.log())[0]), signal.SIGTERM)


def wait_healthy(process: Process, url: str) -> None:
    wait_until(f"{process.name} is healthy", lambda: is_healthy(url), START_TIMEOUT_SECONDS, process, interval=0.5)
