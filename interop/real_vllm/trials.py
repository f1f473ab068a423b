"""Follows the README's trial and docs/mp/servers.md, each with one real engine, up to their kvctrld verify.

The pages' ports are used as they are, because each test has its own network namespace. install.py has already built kvctrld and
installed the packages. Every other adaptation is in this file.
"""

import json
import os
import shlex
import shutil
import subprocess
from pathlib import Path

from acceptance.pages import Block, block
from cluster_files import ClusterFiles
from processes import Process, wait_until
from real_vllm.in_process_recipe import DOCUMENTED_MODEL
from real_vllm.launcher import START_TIMEOUT_SECONDS, Launcher, wait_healthy
from real_vllm.manual import ROOT, Page
from real_vllm.model import BLOCK_TOKENS, Model
from real_vllm.outputs import CheckFailed

README = os.path.join(ROOT, "README.md")
TRIAL = "With a real engine"
MP_GUIDE = "mp/servers.md"
MP_MODEL = "MODEL"
REPLICA_HOST = "10.0.0.1"
NODE_HOST = "10.0.0.5"
L1_CHUNKS = 256
COMMAND_TIMEOUT_SECONDS = 3600
USERS_VARIABLES = {"VLLM_SERVER_DEV_MODE": "0"}  # The other parts turn it on, but neither page does.


def trial_installation() -> list[str]:
    """Returns the commands that the test does not run itself."""
    return block(README, TRIAL, "vllm serve").commands.splitlines()[:2]


def trial_servers(model: Model) -> str:
    commands = block(README, TRIAL, "vllm serve").adapted({DOCUMENTED_MODEL: shlex.join(_model_arguments(model, DOCUMENTED_MODEL))})
    return commands.split("\n", len(trial_installation()))[-1]


def mp_server(model: Model, keys: str, disk: str) -> list[str]:
    command = block(MP_GUIDE, "Starting the MP server", "lmcache server").adapted({
        "$(hostname)": "gpu-1", "$NODE_IP": NODE_HOST, "$P2P_FLAGS": "", "\\\n": "",
        "--l1-size-gb 60": f"--l1-size-gb {model.gib(L1_CHUNKS)} --no-l1-use-lazy",
        "/etc/kvctrl-agent": shlex.quote(keys), "/var/cache/lmcache": disk})
    return shlex.split(command)


def mp_engine(model: Model, keys: str) -> tuple[dict[str, str], list[str]]:
    """Returns the environment variables and the command. As the page says, a CPU needs a transfer mode."""
    transfer_mode = json.dumps({"lmcache.mp.mp_transfer_mode": "lmcache_driven"})
    _export, assignment, *command = shlex.split(block(MP_GUIDE, "Starting the engines").adapted({
        "~lmcache": shlex.quote(keys), MP_MODEL: shlex.join(_model_arguments(model, MP_MODEL)), "\\\n": "",
        '"kv_role"': f'"kv_connector_extra_config": {transfer_mode}, "kv_role"'}))
    name, value = assignment.split("=", 1)
    return {name: value}, command


def run_trial(launcher: Launcher, model: Model) -> None:
    _add_network()
    _link_kvctrld(launcher)
    Path(launcher.run_dir, "lmcache.yaml").write_text(Page(README).block("enable_controller:", {}))
    terminal = launcher.start("trial", ["bash", "-ec", trial_servers(model)], variables=USERS_VARIABLES | {"INTEROP_NIXL": "released"})
    ready = "Application startup complete"
    if f"`{ready}`" not in Page(README).text:
        raise CheckFailed(f"the README does not tell the reader to wait for {ready!r}")
    wait_until(f"vLLM logs {ready!r}", lambda: ready in terminal.log(), START_TIMEOUT_SECONDS, terminal, interval=0.5)
    _follow(launcher, block(README, TRIAL, "kvctrld verify"))
    _follow(launcher, Block(TRIAL, "bin/kvctrld status --strict"))


def run_mp_guide(launcher: Launcher, model: Model) -> None:
    _add_network()
    kvctrld = _link_kvctrld(launcher)
    files = ClusterFiles(kvctrld, launcher.run_dir, ["--replica", f"n1={REPLICA_HOST}", "--agent", f"gpu-1={NODE_HOST}"], {})

    def start_service(command: str, environment: dict[str, str], ready: str) -> None:
        log = os.path.join(launcher.run_dir, f"{command}.log")
        process = Process(command, [kvctrld, command, "--data-dir", f"{command}-data"], log, environment, launcher.run_dir)
        wait_until(f"kvctrld {command} is ready", lambda: _shell(launcher, ready).returncode == 0, process=process, interval=0.5)

    # The unit sets the port. The host leaves 127.0.0.1:9300 to the agent, which normally has a machine of its own.
    address = {"KVCTRL_COORDINATOR_PORT": "9300", "KVCTRL_HOST": REPLICA_HOST}
    status = ". ~/kvctrl-cluster/operator/env; kvctrld status --strict"
    start_service("serve", files.environment("n1", "kvctrl/replica.env") | address, status)
    start_service("agent", files.environment("agent", "kvctrl-agent/agent.env"), "kvctrld alive http://127.0.0.1:9300/healthz")

    keys = files.path("agent/kvctrl-agent")
    server = launcher.start("server", mp_server(model, keys, os.path.join(launcher.run_dir, "l2")), variables=USERS_VARIABLES)
    wait_healthy(server, f"http://{NODE_HOST}:8080/healthcheck")
    variables, command = mp_engine(model, keys)
    wait_healthy(launcher.start("engine", command, variables=variables | USERS_VARIABLES), f"http://{NODE_HOST}:8000/health")
    _follow(launcher, block(MP_GUIDE, "Checking the result"))
    _follow(launcher, Block("Checking the result", status))


def _model_arguments(model: Model, name: str) -> list[str]:
    return [model.path, "--served-model-name", name, "--block-size", str(BLOCK_TOKENS), *model.engine_flags()]


def _add_network() -> None:
    """Gives the namespace the pages' addresses, and a default route, whose address an in-process engine registers."""
    ip = shutil.which("ip") or "/usr/sbin/ip"
    for command in f"address add {REPLICA_HOST} dev lo", f"address add {NODE_HOST} dev lo", f"route add default dev lo src {NODE_HOST}":
        subprocess.run([ip, *command.split()], check=True, timeout=60)


def _link_kvctrld(launcher: Launcher) -> str:
    """Makes the run's directory stand for a clone, and returns the path of the program in it."""
    link = Path(launcher.run_dir, "bin", "kvctrld")
    link.parent.mkdir()
    link.symlink_to(launcher.installation.kvctrld)
    return str(link)


def _shell(launcher: Launcher, commands: str) -> subprocess.CompletedProcess[str]:
    path = os.path.join(launcher.run_dir, "bin") + os.pathsep + launcher.env["PATH"]
    env = launcher.env | {"HOME": launcher.run_dir, "PATH": path, "no_proxy": "*"}
    return subprocess.run(["bash", "-ec", commands], cwd=launcher.run_dir, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                          text=True, timeout=COMMAND_TIMEOUT_SECONDS)


def _follow(launcher: Launcher, step: Block) -> None:
    """Runs the commands of a block, which must succeed and print its sample."""
    result = _shell(launcher, step.commands)
    print(f"$ {step.commands.strip()}\n{result.stdout}", flush=True)
    if result.returncode:
        raise CheckFailed(f"the commands under {step.heading!r} exited with {result.returncode}")
    if not step.is_shown_by(result.stdout):
        raise CheckFailed(f"the output under {step.heading!r} differs from the page's:\n{step.sample}")
