"""A real LMCache engine on the CPU: its configuration, its life cycle, and what its log says about the controller."""

import glob
import json
import os
import re
import urllib.request
from datetime import datetime

from processes import START, Process, wait_until

CHUNK = 256
CHUNK_GB = 128 / 2**20  # A chunk of the standalone engine takes 128 KiB.
INSIDE = os.path.join(os.path.dirname(os.path.abspath(__file__)), "inside")
# How an engine runs a full sync. LMCache's defaults: it begins after up to 5 s, and sends status requests 5 s apart.
LMCACHES_SYNC: dict[str, float] = {}
SHORT_SYNC = {"full_sync_startup_delay_s": 0.5, "full_sync_status_poll_interval_s": 1.0}
# Compression needs a model's number of layers. LMCache gets it from the Hugging Face hub, or from a directory like
# this.
MODEL = {"model_type": "llama", "num_hidden_layers": 2}


class Engine:
    """One instance with one worker. After kill(), start() starts a new process with the same instance id on new ports.
    """

    def __init__(self, instance, release, controller, ports, run_dir, patience=10):
        """controller is the Endpoint to use; the engine waits for its answers for patience seconds."""
        self.instance = instance
        # To be set before start():
        self.source = None  # the local address for connections to the controller
        self.pull = None  # where to push events, if not to the controller itself: HOST:PORT
        self.sync = SHORT_SYNC
        self.cpu_gb = 0.2
        self.disk_gb = 0.0
        self.heartbeats = True  # LMCache's default is to send none
        self.p2p_seconds = 3  # how long a move waits for a dead peer
        self.script = "engine.py"  # in INSIDE
        self.env = {}
        self.settings = {}  # They override those of start().
        self.prefix = []  # a command that runs the engine, such as nsenter
        self._release, self._controller, self._ports, self._run_dir = release, controller, ports, run_dir
        self._patience = patience
        self._starts = 0
        self.process = None

    def count_files(self):
        """Returns the number of chunks on the disk. The plugin puts them in a subdirectory."""
        return len(glob.glob(os.path.join(self.disk_path, "**", "*.pt"), recursive=True))

    def start(self, same_ports=False):
        self._starts += 1
        if not same_ports:
            self.worker_port, self.p2p_port, self._lookup_port, self._api_port = (self._ports.take() for _ in range(4))
        self.home = home = os.path.join(self._run_dir, f"{self.instance}-{self._starts}")
        os.makedirs(home)
        config = {
            "chunk_size": CHUNK,
            "local_cpu": True,
            "max_local_cpu_size": self.cpu_gb,
            "enable_controller": True,
            "lmcache_instance_id": self.instance,
            "controller_pull_url": self.pull or self._controller.address("pull"),
            "controller_reply_url": self._controller.address("reply"),
            "lmcache_worker_ports": [self.worker_port],
            # A full sync that is requested before the engine has finished starting fails, so heartbeats wait a little.
            "lmcache_worker_heartbeat_delay_time": 3,
            "lmcache_worker_heartbeat_time": 1 if self.heartbeats else None,
            "internal_api_server_enabled": True,
            "internal_api_server_port_start": self._api_port - 1,  # the worker of rank 0 uses the next port
            "pre_caching_hash_algorithm": "builtin",
            "enable_p2p": True,
            "p2p_host": "127.0.0.1",
            "p2p_init_ports": [self.p2p_port],
            "p2p_lookup_ports": [self._lookup_port],
            "transfer_channel": "nixl",
            **self._release.settings,
            **self.settings,
            "extra_config": {
                **self.sync,
                "worker_socket_recv_timeout_ms": self._patience * 1000,
                "p2p_socket_recv_timeout_ms": self.p2p_seconds * 1000,
            },
        }
        if self.disk_gb:
            self.disk_path = os.path.join(home, "disk")
            config.update(local_disk=self.disk_path, max_local_disk_size=self.disk_gb)
        path = os.path.join(home, "engine.yaml")
        with open(path, "w") as f:
            json.dump(config, f)  # JSON is YAML
        os.mkdir(os.path.join(home, "model"))
        with open(os.path.join(home, "model", "config.json"), "w") as f:
            json.dump(MODEL, f)
        env = self._release.env()
        env.update({"UCX_TLS": "tcp,self", "UCX_NET_DEVICES": "lo", **self.env})
        if self.source:
            env.update(INTEROP_SOURCE=self.source, INTEROP_CONTROLLER=self._controller.host)
        self.process = Process(
            f"{self.instance} (start {self._starts})",
            [*self.prefix, self._release.python, os.path.join(INSIDE, self.script), "--config", path, "--model-name", "model"],
            home + ".log", env, home)

    def kill(self):
        self.process.kill()

    def wait_registering(self):
        self._wait("first word to the controller", lambda: self._count("Registering lmcache instance-worker"))

    def wait_registered(self):
        self._wait("registration", lambda: self._count("Received heartbeat_url from controller"))

    def wait_settled(self):
        """Waits until the engine has learned from the answer to a new heartbeat what the controller wants, and is not
        frozen. Without heartbeats, it only waits until the engine runs.

        It waits for two heartbeats: when the second one is answered, the engine has acted on the answer to the first.
        """
        self._wait("start", lambda: self._count("LMCache engine is running"))
        if not self.heartbeats:
            return
        answered = "Received heartbeat response with"
        before = self._count(answered)
        self._wait("two heartbeats", lambda: self._count(answered) >= before + 2)
        self._wait("end of the full sync", lambda: self._count("Starting full sync for worker")
                   == self._count("Exiting freeze mode after full sync"))

    def full_syncs(self):
        """Returns the reasons for the full syncs that this process was asked for."""
        return re.findall(r"Received full sync command with reason: (\w+)", self.process.log())

    def said(self, text):
        """Returns the times, in seconds since 1970, at which the log contains this text."""
        return [when for when, line in self._lines() if text in line]

    def _lines(self):
        for line in self.process.log().splitlines():
            stamp = re.search(r"\[(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3})\]", line)
            if stamp:
                yield datetime.strptime(stamp[1], "%Y-%m-%d %H:%M:%S,%f").timestamp(), line

    def keys(self):
        """Returns the chunk hashes in the engine's CPU cache, as a full sync would send them."""
        return self._post("/interop/keys")["keys"]

    def hashes(self, start, end):
        """Returns the chunk hashes of the tokens [start, end)."""
        return self._post(f"/interop/hashes?start={start}&end={end}")["hashes"]

    def store(self, start, end):
        self._post(f"/interop/store?start={start}&end={end}")

    def verify(self, start: int, end: int) -> int:
        """Returns how many chunks of a prompt are in the CPU cache. Raises an error if any has the wrong bytes."""
        chunks: dict[str, int] = self._post(f"/interop/verify?start={start}&end={end}")
        if chunks["corrupt"]:
            raise RuntimeError(f"{self.instance} has the wrong bytes for tokens {start} to {end}: {chunks}")
        return chunks["intact"]

    def load_compression(self) -> None:
        """Imports and compiles what the engine would otherwise load during its first compression. In a new installation,
        that takes seconds of CPU time, and on a busy machine longer than a command may take. The cache must not be empty.
        """
        self._post("/interop/load_compression", START)

    def p2p_lookup(self, start, end, timeout=60):
        return self._post(f"/interop/p2p_lookup?start={start}&end={end}", timeout)

    def _post(self, path, timeout=60):
        request = urllib.request.Request(f"http://127.0.0.1:{self._api_port}{path}", method="POST")
        with urllib.request.urlopen(request, timeout=timeout) as response:
            return json.load(response)

    def _count(self, text):
        return self.process.log().count(text)

    def _wait(self, what, condition):
        wait_until(f"{what} of {self.instance}", condition, START, self.process)
