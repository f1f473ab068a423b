"""Imports vLLM and LMCache once, and forks their programs from that process, because importing is most of their start time.

    vllm_forks.py serve SOCKET                      prints "ready" after the imports
    vllm_forks.py run SOCKET PROGRAM [ARGUMENT...]  runs vllm or lmcache in a fork of the server

The fork takes its directory, environment, network namespace and output from the `run` process, and each ends when the other does.
"""

import contextlib
import ctypes
import gc
import importlib
import importlib.util
import json
import multiprocessing
import os
import select
import signal
import socket
import sys

ENTRY_POINTS = {"vllm": "vllm.entrypoints.cli.main", "lmcache": "lmcache.cli.main"}
PRELOADED = ("vllm.entrypoints.cli.serve", "vllm.v1.worker.cpu_worker", "vllm.model_executor.models.llama",
             *ENTRY_POINTS.values())
MAX_REQUEST_BYTES = 1 << 20
NETWORK = "/proc/self/ns/net"


def serve(path: str) -> None:
    with contextlib.redirect_stdout(sys.stderr):
        in_process = "lmcache.inprocess" if importlib.util.find_spec("lmcache.inprocess") else "lmcache"  # moved in 0.5.7
        for module in *PRELOADED, f"{in_process}.integration.vllm.lmcache_connector_v1":
            importlib.import_module(module)
    gc.freeze()  # Each engine collects garbage eight times while it starts.
    # vLLM's CPU backend would spawn its subprocesses, which would import everything again.
    context = multiprocessing.get_context("fork")
    multiprocessing.get_context = lambda method=None: context
    sys.modules["vllm.model_executor.models.registry"]._run_in_subprocess = lambda inspect_model: inspect_model()
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(path)
        listener.listen()
        print("ready", flush=True)
        while True:
            client, _ = listener.accept()
            if os.fork() == 0:
                break
            client.close()
    os.setsid()
    if program := os.fork():
        supervise(client, program)
    else:
        start_program(client)


def supervise(client: socket.socket, program: int) -> None:
    """Waits until the program or its client ends, kills the program's process group, and reports the exit code."""
    poller = select.poll()
    poller.register(client, select.POLLRDHUP)
    poller.register(os.pidfd_open(program), select.POLLIN)
    poller.poll()
    os.killpg(program, signal.SIGKILL)
    _, status = os.waitpid(program, 0)
    with contextlib.suppress(BrokenPipeError):
        client.send(str(os.waitstatus_to_exitcode(status)).encode())
    os._exit(0)


def start_program(client: socket.socket) -> None:
    os.setsid()
    request, (*streams, network), _, _ = socket.recv_fds(client, MAX_REQUEST_BYTES, 4)
    client.close()
    if not os.path.samestat(os.fstat(network), os.stat(NETWORK)) and ctypes.CDLL(None, use_errno=True).setns(network, 0):
        raise OSError(ctypes.get_errno(), "cannot enter the network namespace")
    os.close(network)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
    sys.argv, directory, environment = json.loads(request)
    os.chdir(directory)
    os.environ.pop("PYTHONHASHSEED", None)  # The interpreter keeps its seed, but a program can tell whether it was given one.
    os.environ.update(environment)
    sys.path[:0] = [path for path in environment.get("PYTHONPATH", "").split(os.pathsep) if path and path not in sys.path]
    if sys.argv[0] == "lmcache":  # It does not load vLLM's plugins.
        importlib.import_module("lmcache_cpu_server").use_kernel()
    importlib.import_module(ENTRY_POINTS[sys.argv[0]]).main()


def run(path: str, *command: str) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.connect(path)
        socket.send_fds(server, [json.dumps([command, os.getcwd(), dict(os.environ)]).encode()], [0, 1, 2, os.open(NETWORK, os.O_RDONLY)])
        signal.signal(signal.SIGTERM, lambda *_: server.shutdown(socket.SHUT_WR))
        sys.exit(int(server.recv(16)))


if __name__ == "__main__":
    {"serve": serve, "run": run}[sys.argv[1]](*sys.argv[2:])
