"""A replica with authentication, in-process engines with the guide's settings, and kvctrld verify."""

from __future__ import annotations

import configparser
import hashlib
import json
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from cluster_files import inherited_environment
from controllers import Endpoint, Kvctrld
from processes import Ports, Process
from real_vllm.in_process_recipe import Recipe
from real_vllm.launcher import CPU_PLUGINS, Launcher, wait_healthy
from real_vllm.model import Model
from real_vllm.outputs import CheckFailed
from real_vllm.probes import Switches

CPU_CACHE_CHUNKS = 256
REQUEST_TIMEOUT = "--timeout=300s"  # for the full model on a busy CPU
RUN_SECONDS = 3600


@dataclass(frozen=True)
class Server:
    """A vLLM server with an in-process engine."""

    url: str
    process: Process
    damage: Switches  # of inside/vllm_plugins/lmcache_damage.py
    p2p_ports: list[int]


@dataclass(frozen=True)
class Verification:
    """The result of one kvctrld verify --json."""

    engines: list[dict[str, Any]]
    seconds: float

    @staticmethod
    def of(result: subprocess.CompletedProcess[str], seconds: float) -> Verification:
        engines = json.loads(result.stdout)["engines"] if result.stdout else []
        if not engines or result.returncode != int(any(engine["result"] != "passed" for engine in engines)):
            raise CheckFailed(f"kvctrld verify exited with {result.returncode}: {result.stdout}{result.stderr}")
        return Verification(engines, seconds)

    def expect(self, *wanted: str, advice: str = "", details: tuple[str, ...] = (), quiet: bool = False) -> None:
        """Compares each engine's results, as in "index passed, hit failed", and looks for texts in the advice and the details."""
        got = [", ".join(f"{check['name']} {check['result']}" for check in engine["checks"] if check["result"] != "skipped")
               for engine in self.engines]
        checks = [check for engine in self.engines for check in engine["checks"]]
        has_details = all(any(text in check["detail"] for check in checks) for text in details)
        if got != list(wanted) or not has_details or not any(advice in check.get("advice", "") for check in checks):
            raise CheckFailed(f"got {json.dumps(self.engines, indent=1)}, want {wanted}, the advice {advice!r} and the details {details}")
        if not quiet:
            distances = ", ".join(f"{check['distance']:.2f}" for check in checks if "distance" in check)
            print(f"    in {self.seconds:.0f} s: {'; '.join(got)}" + (f" (distances {distances})" if distances else ""), flush=True)


class VerifyFixture:
    def __init__(self, launcher: Launcher) -> None:
        self._launcher, self._ports, tokens = launcher, Ports(), Path(launcher.run_dir, "tokens.yaml")
        # Each token is the name of its role.
        tokens.write_text(json.dumps({"tokens": [{"name": role, "role": role, "sha256": hashlib.sha256(role.encode()).hexdigest()}
                                                 for role in ("read", "operate")]}))
        self._endpoint = replace(Endpoint.take(self._ports), token="read")
        Kvctrld(launcher.installation.kvctrld, None, self._endpoint, launcher.run_dir, more=["--auth-file", str(tokens)]).start()

    def start(self, name: str, model: Model, *flags: str, has_plugin: bool = True, seed: str = "0", is_registered: bool = True,
              reads_peers: bool = False) -> Server:
        """Starts a server, and waits until it is healthy."""
        recipe, port, directory = Recipe(), self._ports.take(), Path(self._launcher.run_dir, name)
        directory.mkdir()
        (directory / "damageable").touch()
        yaml = recipe.lmcache_yaml(name, self._endpoint, self._ports, model, disk=False) + f"max_local_cpu_size: {model.gib(CPU_CACHE_CHUNKS)}\n"
        if not is_registered:
            yaml += "enable_p2p: false\nenable_controller: false\n"
        if reads_peers:
            yaml += recipe.peer_reads_yaml()
        (directory / "lmcache.yaml").write_text(yaml)
        variables, command = recipe.engine(model, self._launcher.installation.versions["lmcache"], port)
        command.remove("--enable-prompt-tokens-details")  # The guide has neither this nor the development mode.
        plugins = [*_test_plugins(), *(["kvctrl_lmcache"] if has_plugin else [])]
        variables |= {"PYTHONHASHSEED": seed, "VLLM_SERVER_DEV_MODE": "0", "VLLM_PLUGINS": ",".join(plugins)}
        process = self._launcher.start(name, [*command, *flags], str(directory), variables)
        wait_healthy(process, f"http://127.0.0.1:{port}/health")
        p2p_ports = [number for line in yaml.splitlines() if line.startswith(("p2p_init_ports", "p2p_lookup_ports"))
                     for number in json.loads(line[line.index("["):line.index("]") + 1])]
        return Server(f"http://127.0.0.1:{port}", process, Switches(str(directory)), p2p_ports)

    @contextmanager
    def running(self, *args: Any, **kwargs: Any) -> Iterator[Server]:
        server = self.start(*args, **kwargs)
        try:
            yield server
        finally:
            server.process.terminate()

    def is_indexed(self, tokens: list[int], tenant: str) -> bool:
        return bool(self._endpoint.request("POST", "/lookup", {"tokens": tokens, "cache_salt": tenant})[1].get("layout_info"))

    def verify(self, *urls: str, role: str = "operate", api_key: str = "", replicas: str = "") -> Verification:
        """Runs the command against the fixture's replica, or against other ones."""
        command = [self._launcher.installation.kvctrld, "verify", *urls, "--json", REQUEST_TIMEOUT, f"--addr={replicas or self._endpoint.url}"]
        start, env = time.monotonic(), inherited_environment() | {"VLLM_API_KEY": api_key, "KVCTRL_TOKEN": role}
        return Verification.of(subprocess.run(command, env=env, capture_output=True, text=True, timeout=RUN_SECONDS), time.monotonic() - start)


@contextmanager
def blocked(ports: list[int]) -> Iterator[None]:
    """Drops all packets from some ports of the test's own network namespace, so that connections to them time out."""
    def rule(*arguments: str) -> None:
        subprocess.run([shutil.which("ip") or "/usr/sbin/ip", "rule", *arguments], check=True, timeout=60)

    rule("add", "priority", "100", "lookup", "local")  # The built-in rule for local addresses precedes all others.
    rule("del", "priority", "0")
    for port in ports:
        rule("add", "priority", "10", "ipproto", "tcp", "sport", str(port), "blackhole")
    try:
        yield
    finally:
        for _ in ports:
            rule("del", "priority", "10")


def _test_plugins() -> list[str]:
    entry_points = configparser.ConfigParser()
    entry_points.read(Path(CPU_PLUGINS).glob("*.dist-info/entry_points.txt"))
    return list(entry_points["vllm.general_plugins"])
