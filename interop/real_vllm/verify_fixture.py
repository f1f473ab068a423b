"""A cluster with TLS and authentication, in-process engines with the guide's settings, and kvctrld verify."""

from __future__ import annotations

import configparser
import json
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cluster import Cluster
from cluster_files import inherited_environment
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

    def expect(self, *wanted: str, advice: str = "", quiet: bool = False) -> None:
        """Compares each engine's results, as in "index passed, hit failed", and looks for a text in the advice."""
        got = [", ".join(f"{check['name']} {check['result']}" for check in engine["checks"] if check["result"] != "skipped")
               for engine in self.engines]
        checks = [check for engine in self.engines for check in engine["checks"]]
        if got != list(wanted) or not any(advice in check.get("advice", "") for check in checks):
            raise CheckFailed(f"got {json.dumps(self.engines, indent=1)}, want {wanted} and the advice {advice!r}")
        if not quiet:
            distances = ", ".join(f"{check['distance']:.2f}" for check in checks if "distance" in check)
            print(f"    in {self.seconds:.0f} s: {'; '.join(got)}" + (f" (distances {distances})" if distances else ""), flush=True)


class VerifyFixture:
    def __init__(self, launcher: Launcher) -> None:
        self._launcher, self._ports, installation = launcher, Ports(), launcher.installation
        self.cluster = Cluster(installation.kvctrld, installation.haproxy, None, self._ports, launcher.run_dir, init_flags=["--client=reader=read"])
        self.cluster.start()

    def start(self, name: str, model: Model, *flags: str, has_plugin: bool = True, seed: str = "0", is_registered: bool = True) -> Server:
        """Starts a server, and waits until it is healthy."""
        recipe, port, directory = Recipe(), self._ports.take(), Path(self._launcher.run_dir, name)
        directory.mkdir()
        (directory / "damageable").touch()
        endpoint = self.cluster.endpoint
        yaml = recipe.lmcache_yaml(name, endpoint, self._ports, model, disk=False) + f"max_local_cpu_size: {model.gib(CPU_CACHE_CHUNKS)}\n"
        if not is_registered:
            yaml += "enable_p2p: false\nenable_controller: false\n"
        (directory / "lmcache.yaml").write_text(yaml)
        variables, command = recipe.engine(model, self._launcher.installation.versions["lmcache"], port)
        command.remove("--enable-prompt-tokens-details")  # The guide has neither this nor the development mode.
        variables |= {"PYTHONHASHSEED": seed, "VLLM_SERVER_DEV_MODE": "0"}
        if not has_plugin:
            variables["VLLM_PLUGINS"] = ",".join(_test_plugins())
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

    def verify(self, *urls: str, client: str = "operator", api_key: str = "") -> Verification:
        files = self.cluster.files
        return verify(self.cluster.binary, *urls, REQUEST_TIMEOUT, f"--addr={self.cluster.endpoint.url}", api_key=api_key,
                      variables={"KVCTRL_CACERT": files.path("operator/ca.crt"), "KVCTRL_TOKEN": files.read(f"{client}/token")})


def verify(kvctrld: str, *arguments: str, api_key: str = "", variables: dict[str, str] | None = None) -> Verification:
    start, env = time.monotonic(), inherited_environment() | {"VLLM_API_KEY": api_key} | (variables or {})
    result = subprocess.run([kvctrld, "verify", "--json", *arguments], env=env, capture_output=True, text=True, timeout=RUN_SECONDS)
    return Verification.of(result, time.monotonic() - start)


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
