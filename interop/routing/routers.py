"""The routers: their packages, Dynamo's indexer, vllm-router, and the workers between which they choose."""

from __future__ import annotations

import json
import os
import re
import subprocess
import threading
import urllib.error
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from engine import INSIDE
from processes import START, CannotHave, GaveUp, Ports, Process, wait_until
from release import find_python

# Later releases of vllm-router refuse kvctrl's events. See internal/routers/publish/DESIGN.md.
PACKAGES = ("vllm-router==0.1.17", "ai-dynamo-runtime==1.6.1")
# The tests use the block pool and the event publisher of two vLLM releases. The old one has a wheel without compiled code (7 MB),
# and the newest is unpacked from its source (55 MB).
OLD_VLLM, VLLM = "vllm-tpu==0.21.0", "vllm==0.35.0"
HELPERS = ("pyzmq==27.3.0", "msgspec==0.22.0", "cbor2==6.3.0", "xxhash==4.1.0")  # the dependencies of those parts of vLLM
UNBUILT = os.path.join(os.path.dirname(os.path.abspath(__file__)), "unbuilt")
INSTALL_SECONDS = 600
MODEL = "llama"  # as requests name it
BLOCK = 16
SCORING = ("--kv-penalty-host", "1", "--kv-penalty-disk", "1", "--router-temperature", "1")  # as docs/mp/routing.md recommends
# Matches the log lines of Dynamo and vllm-router about a frame or an event that they cannot use.
FAULTS = re.compile("Failed to |kv_index decode|WARN.*kv_index")


def prepare(venv: str) -> str:
    """Installs the routers (0.4 GB) into a virtual environment of their own, if they are not there, and returns its Python."""
    python = os.path.join(venv, "bin", "python")
    stamp = os.path.join(venv, "installed")  # lists the packages of a complete installation
    wanted = " ".join((*PACKAGES, *HELPERS, OLD_VLLM, VLLM))
    if os.path.exists(stamp):
        with open(stamp) as f:
            if f.read() == wanted:
                return python
    print(f"installing {wanted} into {venv} (once)", flush=True)
    os.makedirs(os.path.dirname(venv), exist_ok=True)
    quiet = ["--quiet", "--disable-pip-version-check", "--no-input"]
    pip_install = [python, "-m", "pip", "install", *quiet]
    pip_download = [python, "-m", "pip", "download", *quiet]
    archive = source_of(venv) + ".tar.gz"
    _run_installer([find_python((3, 11), "the test of the routers"), "-m", "venv", "--clear", venv])
    _run_installer([*pip_install, *PACKAGES, *HELPERS])
    _run_installer([*pip_install, "--no-deps", OLD_VLLM])
    # The stub of setuptools in UNBUILT lets pip download the source without building it.
    _run_installer([*pip_download, "--no-deps", "--no-binary", ":all:", "--no-build-isolation", "--dest", venv, VLLM],
                   env={**os.environ, "PYTHONPATH": UNBUILT})
    _run_installer(["tar", "-xzf", archive, "-C", venv, "--wildcards", "*/vllm/*.py"])
    os.remove(archive)
    with open(stamp, "w") as f:
        f.write(wanted)
    return python


def _run_installer(command: list[str], env: dict[str, str] | None = None) -> None:
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=INSTALL_SECONDS, env=env)
    except subprocess.TimeoutExpired:
        raise CannotHave(f"not within {INSTALL_SECONDS} s: {' '.join(command)}") from None
    if result.returncode:
        lines = (result.stdout + result.stderr).strip().splitlines() or ["no output"]
        raise CannotHave(f"the routers cannot be installed (is the package index reachable?): {lines[-1]}")


def source_of(venv: str) -> str:
    """Returns the directory with the newest vLLM."""
    return os.path.join(venv, VLLM.replace("==", "-"))


def ask(url: str, body: Any = None, timeout: float = 10, headers: dict[str, str] | None = None) -> tuple[int, Any]:
    """Sends a GET request, or a POST request if there is a body. Returns the status, and the response's JSON or else its text."""
    payload = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, payload, {"Content-Type": "application/json", **(headers or {})})
    try:
        with urllib.request.urlopen(request, timeout=timeout) as response:
            status, data = response.status, response.read()
    except urllib.error.HTTPError as error:
        status, data = error.code, error.read()
    try:
        return status, json.loads(data)
    except ValueError:
        return status, data.decode(errors="replace")


class Mock:
    """An HTTP server with one answer to everything."""

    def __init__(self, port: int, answer: Any, status: int = 200) -> None:
        self.address = f"127.0.0.1:{port}"
        self.url = "http://" + self.address
        body = json.dumps(answer).encode()

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                self.rfile.read(int(self.headers.get("Content-Length", 0)))
                self.send_response(status)
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            do_POST = do_GET

            def log_message(self, *_: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", port), Handler)
        self._server.daemon_threads = True
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


class Worker(Mock):
    """A mock engine, which answers every request with its own name."""

    def __init__(self, name: str, port: int) -> None:
        self.name = name
        choice = {"index": 0, "text": name, "finish_reason": "length"}
        super().__init__(port, {"id": name, "object": "text_completion", "model": MODEL, "choices": [choice]})


class Engine:
    """The KV cache and the KV events of a vLLM engine."""

    def __init__(self, python: str, source: str, ports: Ports, run_dir: str) -> None:
        """source is a directory with vLLM's source, or an empty string for the installed vLLM."""
        self._python = python
        self._source = source
        self._run_dir = run_dir
        self._events_port = ports.take()
        self._replay_port = ports.take()
        self.events = f"tcp://127.0.0.1:{self._events_port}"
        self.replay = f"tcp://127.0.0.1:{self._replay_port}"
        self._process: Process | None = None

    def start(self) -> None:
        command = [self._python, os.path.join(INSIDE, "vllm_engine.py"), str(self._events_port), str(self._replay_port)]
        env = {**os.environ, "PYTHONHASHSEED": "0", "PYTHONPATH": self._source}
        self._process = Process("vllm", command, os.path.join(self._run_dir, "vllm.log"), env, self._run_dir, answers=True)

    def do(self, *request: Any) -> Any:
        """Calls a method of inside/vllm_engine.py."""
        assert self._process
        self._process.tell(json.dumps(request))
        return json.loads(self._process.answer(60))


class Router:
    """A router's process, which can be killed and started again."""

    name = ""

    def __init__(self, python: str, ports: Ports, run_dir: str) -> None:
        self._python = python
        self._run_dir = run_dir
        self._port = ports.take()
        self.url = f"http://127.0.0.1:{self._port}"
        self._process: Process | None = None

    def command(self) -> list[str]:
        raise NotImplementedError

    def start(self) -> None:
        self._process = Process(self.name, self.command(), self.log_path, None, self._run_dir)
        wait_until(f"{self.name} answers", self._answers, START, self._process)

    def kill(self) -> None:
        assert self._process
        self._process.kill()

    @property
    def log_path(self) -> str:
        return os.path.join(self._run_dir, self.name + ".log")

    def log(self) -> str:
        """Returns the router's log without its color codes."""
        assert self._process
        return re.sub(r"\x1b\[[\d;]*m", "", self._process.log())

    def _answers(self) -> bool:
        try:
            return ask(self.url + "/health", timeout=2)[0] == 200
        except OSError:
            return False


class Dynamo(Router):
    """Dynamo's indexer, which reports how much of a prompt each worker holds. It identifies workers by number."""

    name = "dynamo"

    def command(self) -> list[str]:
        return [self._python, "-m", "dynamo.indexer", "--port", str(self._port)]

    def register(self, worker: int, endpoint: str, rank: int) -> None:
        status, answer = ask(self.url + "/register", {
            "instance_id": worker, "endpoint": endpoint, "model_name": MODEL, "block_size": BLOCK, "dp_rank": rank})
        if status != 201:
            raise GaveUp(f"dynamo refuses {endpoint}: {status} {answer}")

    def query(self, tokens: list[int]) -> dict[int, dict[str, int]]:
        """Returns how many tokens of a prompt each worker has in each tier. A tier includes the faster ones."""
        status, answer = ask(self.url + "/query", {"token_ids": tokens, "model_name": MODEL})
        if status != 200:
            raise GaveUp(f"dynamo does not answer: {status} {answer}")
        matches = {}
        for worker, found in answer["instances"].items():
            matches[int(worker)] = {tier: found[tier] for tier in ("gpu", "cpu", "disk")}
        return matches


class VLLMRouter(Router):
    """vllm-router, which sends each request to a worker."""

    name = "vllm-router"

    def __init__(self, python: str, ports: Ports, run_dir: str, sources: dict[str, str]) -> None:
        """sources are the workers' URLs, each with the address of its events."""
        super().__init__(python, ports, run_dir)
        self._sources = sources
        self._metrics_port = ports.take()

    def command(self) -> list[str]:
        command = [
            os.path.join(os.path.dirname(self._python), "vllm-router"),
            "--host", "127.0.0.1",
            "--port", str(self._port),
            "--prometheus-host", "127.0.0.1",
            "--prometheus-port", str(self._metrics_port),
            "--log-level", "debug",
            *SCORING,
            "--policy", "kv_aware",
            "--kv-event-model", MODEL,
            "--kv-event-block-size", str(BLOCK),
            "--worker-urls", *self._sources,
        ]
        for worker, endpoint in self._sources.items():
            command += ["--kv-event-source", f"{worker}={endpoint}"]
        return command

    def choose(self, tokens: list[int]) -> str:
        """Returns the name of the worker that gets a request with this prompt."""
        status, answer = ask(self.url + "/v1/completions", {"model": MODEL, "prompt": tokens, "max_tokens": 1})
        return str(answer["id"]) if status == 200 else f"{status} {answer}"
