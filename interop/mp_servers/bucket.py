"""A real S3 store for MP servers: `rclone serve s3` (1.65 or newer)."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from typing import Any

import programs
from mp_servers.pools import Key, files
from processes import Ports, Process


def prepare(packages: str) -> str:
    """Returns the path of rclone. If there is none that is new enough, installs conda-forge's into a directory of packages."""
    path = shutil.which("rclone")
    if path:
        said = subprocess.run([path, "version"], capture_output=True, text=True).stdout
        found = re.match(r"rclone v(\d+)\.(\d+)", said)
        if found and (int(found[1]), int(found[2])) >= (1, 65):
            return path
    return programs.install(os.path.join(packages, "rclone"), "rclone", "rclone")


class Bucket:
    """One bucket, on disk. Clients address it as BUCKET.HOST, so the bucket at 127.0.0.1 has the name "127"."""

    type = "s3"

    def __init__(self, rclone: str, ports: Ports, run_dir: str) -> None:
        self._rclone = rclone
        self._run_dir = run_dir
        self._address = f"127.0.0.1:{ports.take()}"
        self._home = os.path.join(run_dir, "s3", "127")

    def start(self) -> None:
        home = os.path.dirname(self._home)
        os.makedirs(self._home)
        command = [self._rclone, "serve", "s3", "--config", os.devnull, "--addr", self._address,
                   "--force-path-style=false", "--auth-key", "key,secret", home]
        Process("rclone", command, os.path.join(self._run_dir, "rclone.log"), None, self._run_dir)

    def adapter(self) -> dict[str, Any]:
        """Returns how an MP server mounts the bucket, which others may mount too."""
        return {"type": self.type, "shared": True, "s3_endpoint": self._address, "s3_region": "any", "s3_num_io_threads": 4,
                "disable_tls": True, "s3_prefer_http2": False, "aws_access_key_id": "key", "aws_secret_access_key": "secret"}

    def stored(self) -> dict[Key, int]:
        """Returns the bytes of each chunk in it."""
        return files(self._home)
