"""Starts production-stack's router with kvctrl's wrapper, for the engines of a fixture."""

import os
from collections.abc import Sequence

from cluster_files import inherited_environment
from processes import Process
from real_vllm.in_process_fixture import InProcessFixture
from real_vllm.install import Router
from real_vllm.launcher import wait_healthy
from real_vllm.manual import ROOT
from real_vllm.outputs import Engine


def start_router(router: Router, fixture: InProcessFixture, backends: Sequence[tuple[Engine, str]], directory: str) -> tuple[str, Process]:
    """Each backend is an engine and a model that it serves. Returns the router's URL and its process."""
    port = fixture.ports.take()
    command = [
        os.path.join(router.bin_dir, "python3"), "-m", "kvctrl.production_stack",
        "--host", "127.0.0.1", "--port", str(port),
        "--routing-logic", "kvaware", "--service-discovery", "static",
        "--static-backends", ",".join(engine.url for engine, _ in backends),
        "--static-models", ",".join(model for _, model in backends),
    ]
    env = inherited_environment() | {"KVCTRL_DEADLINE": "30", "PYTHONPATH": os.path.join(ROOT, "clients", "python", "src")}
    # The shell loads the operator's environment file, which it gets as $0, and then runs the command.
    script = f'. "$0" && KVCTRL_ADDR={fixture.cluster.endpoint.url} exec "$@"'
    shell_command = ["bash", "-c", script, fixture.cluster.files.path("operator/env"), *command]
    process = Process("router", shell_command, os.path.join(directory, "router.log"), env, directory)
    wait_healthy(process, f"http://127.0.0.1:{port}/health")
    return f"http://127.0.0.1:{port}", process
