"""A replica with authentication, in-process engines with the guide's settings, and kvctrld verify."""

from __future__ import annotations

import configparser
import hashlib
import json
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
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
from real_vllm.outputs import CheckFailed, Engine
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
        has_failed = any(engine["result"] != "passed" for engine in engines)
        expected_exit_code = 1 if has_failed else 0
        if not engines or result.returncode != expected_exit_code:
            raise CheckFailed(f"kvctrld verify exited with {result.returncode}: {result.stdout}{result.stderr}")
        return Verification(engines, seconds)

    def mentions(self, text: str) -> bool:
        return any(text in check["detail"] for engine in self.engines for check in engine["checks"])

    def expect(self, *wanted: str, advice: str = "", details: tuple[str, ...] = (), quiet: bool = False) -> None:
        """Checks the results of all engines.

        Each wanted string lists the checks of one engine that were not skipped, as in "index passed, hit failed".
        The advice, and each of the details, must occur in at least one check.
        """
        got = []
        checks = []
        for engine in self.engines:
            performed = [check for check in engine["checks"] if check["result"] != "skipped"]
            got.append(", ".join(f"{check['name']} {check['result']}" for check in performed))
            checks += engine["checks"]
        has_details = all(map(self.mentions, details))
        has_advice = any(advice in check.get("advice", "") for check in checks)
        if got != list(wanted) or not has_details or not has_advice:
            raise CheckFailed(f"got {json.dumps(self.engines, indent=1)}, "
                              f"want {wanted}, the advice {advice!r} and the details {details}")
        if not quiet:
            distances = ", ".join(f"{check['distance']:.2f}" for check in checks if "distance" in check)
            suffix = f" (distances {distances})" if distances else ""
            print(f"    in {self.seconds:.0f} s: {'; '.join(got)}{suffix}", flush=True)


class VerifyFixture:
    def __init__(self, launcher: Launcher) -> None:
        self._launcher = launcher
        self._ports = Ports()
        auth_file = Path(launcher.run_dir, "tokens.yaml")
        api_tokens = []
        for role in "read", "operate":  # Each API token is the name of its role.
            api_tokens.append({"name": role, "role": role, "sha256": hashlib.sha256(role.encode()).hexdigest()})
        auth_file.write_text(json.dumps({"tokens": api_tokens}))
        self._endpoint = replace(Endpoint.take(self._ports), token="read")
        flags = ["--auth-file", str(auth_file)]
        Kvctrld(launcher.installation.kvctrld, None, self._endpoint, launcher.run_dir, more=flags).start()

    def start(self, name: str, model: Model, *flags: str, has_plugin: bool = True, seed: str = "0", is_registered: bool = True,
              reads_peers: bool = False) -> Server:
        """Starts a server, and waits until it is healthy."""
        recipe = Recipe()
        port = self._ports.take()
        directory = Path(self._launcher.run_dir, name)
        directory.mkdir()
        (directory / "damageable").touch()
        yaml = recipe.lmcache_yaml(name, self._endpoint, self._ports, model, disk=False)
        yaml += f"max_local_cpu_size: {model.gib(CPU_CACHE_CHUNKS)}\n"
        if not is_registered:
            yaml += "enable_p2p: false\nenable_controller: false\n"
        if reads_peers:
            yaml += recipe.peer_reads_yaml()
        (directory / "lmcache.yaml").write_text(yaml)
        variables, command = recipe.engine(model, self._launcher.installation.versions["lmcache"], port, has_plugin)
        # The guide uses neither this flag nor vLLM's development mode, so kvctrld verify must work without them.
        command.remove("--enable-prompt-tokens-details")
        plugins = _test_plugins()
        if has_plugin:
            plugins.append("kvctrl_lmcache")
        variables |= {"PYTHONHASHSEED": seed, "VLLM_SERVER_DEV_MODE": "0", "VLLM_PLUGINS": ",".join(plugins)}
        process = self._launcher.start(name, [*command, *flags], str(directory), variables)
        wait_healthy(process, f"http://127.0.0.1:{port}/health")
        p2p_ports = []
        for line in yaml.splitlines():
            if line.startswith(("p2p_init_ports", "p2p_lookup_ports")):
                port_list = line[line.index("["):line.index("]") + 1]
                p2p_ports += json.loads(port_list)
        return Server(f"http://127.0.0.1:{port}", process, Switches(str(directory)), p2p_ports)

    @contextmanager
    def running(self, *args: Any, **kwargs: Any) -> Iterator[Server]:
        server = self.start(*args, **kwargs)
        try:
            yield server
        finally:
            server.process.terminate()

    def is_indexed(self, tokens: list[int], tenant: str) -> bool:
        _, response = self._endpoint.request("POST", "/lookup", {"tokens": tokens, "cache_salt": tenant})
        return bool(response.get("layout_info"))

    def verify(self, *urls: str, role: str = "operate", api_key: str = "", replicas: str = "") -> Verification:
        """Runs kvctrld verify on the engines at these URLs. By default, it uses the fixture's replica."""
        address = replicas or self._endpoint.url
        command = [self._launcher.installation.kvctrld, "verify", *urls, "--json", REQUEST_TIMEOUT, f"--addr={address}"]
        start = time.monotonic()
        env = inherited_environment() | {"VLLM_API_KEY": api_key, "KVCTRL_TOKEN": role}
        result = subprocess.run(command, env=env, capture_output=True, text=True, timeout=RUN_SECONDS)
        return Verification.of(result, time.monotonic() - start)


def verify(kvctrld: Callable[..., subprocess.CompletedProcess[str]], *engines: Engine) -> Verification:
    """Runs kvctrld verify with the CLI of another fixture."""
    start = time.monotonic()
    result = kvctrld("verify", *(engine.url for engine in engines), "--json", REQUEST_TIMEOUT, timeout=RUN_SECONDS)
    return Verification.of(result, time.monotonic() - start)


@contextmanager
def blocked(ports: list[int]) -> Iterator[None]:
    """Drops all packets from some ports of the test's own network namespace, so that connections to them time out."""
    def rule(*arguments: str) -> None:
        subprocess.run([shutil.which("ip") or "/usr/sbin/ip", "rule", *arguments], check=True, timeout=60)

    # The built-in rule for local addresses has priority 0, so it has to move behind the new rules.
    rule("add", "priority", "100", "lookup", "local")
    rule("del", "priority", "0")
    for port in ports:
        rule("add", "priority", "10", "ipproto", "tcp", "sport", str(port), "blackhole")
    try:
        yield
    finally:
        for _ in ports:
            rule("del", "priority", "10")
        rule("add", "priority", "0", "lookup", "local")
        rule("del", "priority", "100")


def _test_plugins() -> list[str]:
    entry_points = configparser.ConfigParser()
    entry_points.read(Path(CPU_PLUGINS).glob("*.dist-info/entry_points.txt"))
    return list(entry_points["vllm.general_plugins"])
