"""One MP server with a bucket on MinIO, whose engines serve models from paths."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections import Counter
from typing import Any

from mp_servers.fixture_adapters import CHUNK_KIB, CHUNKS, PATIENCE, SALT, TOKENS, AdaptersFixture, span
from mp_servers.fixture_coordinator import Coordinator, url
from mp_servers.minio import MinIO
from processes import Ports
from release import Release

SERVER = "mp-0"
PROMPT_KEYS = 2 * CHUNKS  # an engine has two workers
LIMIT = 20  # in prompts
LIMIT_BYTES = LIMIT * PROMPT_KEYS * CHUNK_KIB * 1024
FLAGS = ["--l2-limit", str(LIMIT_BYTES), "--eviction-check-interval", "1"]


class MinIOFixture(AdaptersFixture):
    def __init__(self, binary: str, coordinator: Coordinator, release: Release, ports: Ports, bucket: MinIO) -> None:
        super().__init__(coordinator, release, ports, [bucket])
        self.servers = [SERVER]
        self._binary = binary

    def attach(self, model: str) -> None:
        """Gives the server another engine, which has the name of its model."""
        engine_port, _ = self._ports[SERVER]
        self.do("engine", model, f"tcp://127.0.0.1:{engine_port}", CHUNK_KIB, model)

    def replace_cluster(self) -> None:
        """Starts a new coordinator and a new server, without engines for the models. Only the bucket stays."""
        self.do("end", SERVER, "SIGKILL")
        self.coordinator.kill()
        shutil.rmtree(os.path.join(self.coordinator.run_dir, self.coordinator.name + "-data"))
        self.coordinator.start()
        self.start_again(SERVER)

    def prompts_in_bucket(self) -> dict[str, float]:
        """Returns the number of prompts of each model, under the name that MinIO lists."""
        return _prompts_by_model([key.model for key in self.pools[0].stored()])

    def prompts_in_index(self) -> dict[str, float]:
        rows = self.ask("GET", "/directory/keys?limit=10000&tier=l2")["keys"]
        return _prompts_by_model([row["key"]["model_name"] for row in rows])

    def tokens_found(self, model: str, prompt: int) -> int:
        """Returns how many tokens of a prompt a lookup finds in L2."""
        body = {"model_name": model, "world_size": 2, "cache_salt": SALT, "token_ids": list(range(*span(prompt)))}
        keys = 0
        for row in self.ask("POST", "/directory/lookup", body)["results"]:
            if any(placement["tier"] == "l2" for placement in row["placements"]):
                keys += 1
        chunks = keys // 2  # Each of the two workers has its own key.
        return chunks * TOKENS

    def purge(self, model: str) -> list[Any]:
        """Purges a model. Returns whether the exit code reports a verified purge, and the reasons of its warnings."""
        command = [self._binary, "purge", "--model", model, "--yes", "--json",
                   "--addr", url(self.coordinator.endpoint)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)
        result = json.loads(done.stdout)
        self.remarks.append(f"{result['deleted_keys']} keys deleted, obstacles {result['obstacles']}")
        reasons = [warning["reason"] for warning in result["warnings"]]
        return [done.returncode == 0, reasons]


def _prompts_by_model(models: list[str]) -> dict[str, float]:
    """Counts the prompts of each model in a list that has the model name of every key."""
    return {model: keys / PROMPT_KEYS for model, keys in Counter(models).items()}
