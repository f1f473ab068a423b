"""A bucket on real MinIO, which changes the slashes in the names of objects."""

from __future__ import annotations

import os
import subprocess
from typing import Any
from xml.etree import ElementTree

import programs
from mp_servers.pools import Key, key_of
from processes import Ports, Process, wait_until

USER, PASSWORD, REGION = "interop", "interop-secret", "us-east-1"


def prepare(packages: str) -> str:
    """Returns the path of conda-forge's MinIO, which it installs into a directory of packages."""
    return programs.install(os.path.join(packages, "minio"), "minio-server", "minio")


class MinIO:
    """One bucket. Clients write BUCKET.HOST, so the bucket at 127.0.0.1 is "127" in the domain "0.0.1"."""

    type = "s3"

    def __init__(self, program: str, ports: Ports, run_dir: str) -> None:
        self._program = program
        self._run_dir = run_dir
        self._address = f"127.0.0.1:{ports.take()}"

    def start(self) -> None:
        env = {"HOME": self._run_dir, "PATH": os.environ["PATH"], "MINIO_DOMAIN": "0.0.1", "MINIO_BROWSER": "off", "MINIO_UPDATE": "off",
               "MINIO_ROOT_USER": USER, "MINIO_ROOT_PASSWORD": PASSWORD}
        process = Process("minio", [self._program, "server", "--address", self._address, "minio-data"],
                          os.path.join(self._run_dir, "minio.log"), env, self._run_dir)
        wait_until("MinIO has created the bucket", lambda: self._request("PUT", "").returncode == 0, process=process)

    def adapter(self) -> dict[str, Any]:
        return {"type": self.type, "shared": True, "s3_endpoint": self._address, "s3_region": REGION, "s3_num_io_threads": 4,
                "disable_tls": True, "s3_prefer_http2": False, "aws_access_key_id": USER, "aws_secret_access_key": PASSWORD}

    def stored(self) -> dict[Key, int]:
        """Returns the bytes of each chunk, under the name that MinIO lists. The bucket must fit on one page."""
        response = self._request("GET", "?list-type=2")
        response.check_returncode()
        page = ElementTree.fromstring(response.stdout)
        if page.findtext("{*}IsTruncated") != "false":
            raise RuntimeError("the bucket has more than one page of objects")
        return {key_of(item.findtext("{*}Key", "")): int(item.findtext("{*}Size", "")) for item in page.findall("{*}Contents")}

    def _request(self, method: str, query: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(["curl", "--silent", "--fail", "--noproxy", "*", "--request", method, "--user", f"{USER}:{PASSWORD}",
                               "--aws-sigv4", f"aws:amz:{REGION}:s3", "--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD",
                               f"http://{self._address}/{query}"], capture_output=True, text=True, timeout=30)
