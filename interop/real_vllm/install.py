"""Installs or finds everything that the tests need, while the network is still reachable."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from dataclasses import dataclass
from typing import Any

import front
import release
from engine import INSIDE
from processes import CannotHave
from real_vllm import model
from real_vllm.in_process_recipe import Recipe
from real_vllm.manual import ROOT

HOME = os.path.join(ROOT, ".interop")
ROUTER = "vllm-router==0.1.17"
SETUP_TIMEOUT_SECONDS = 1800


@dataclass(frozen=True)
class Installation:
    kvctrld: str
    haproxy: str
    bin_dir: str  # contains python3, vllm, lmcache and vllm-router
    versions: dict[str, str]  # by package
    lmcache_paths: dict[str, str]  # the PYTHONPATH for each version of LMCache
    user_supplied: bool
    gpu: bool
    full_model: str
    truncated_model: str

    def lmcache_versions(self, in_process: bool) -> list[str]:
        """Returns the versions to test in one of LMCache's modes. 0.5.8 has no in-process mode."""
        if in_process:
            return [version for version in self.lmcache_paths if release.numbers(version) < (0, 5, 8)]
        return [self.versions["lmcache"]]


def prepare(vllm: str | None) -> Installation:
    """Uses the given vllm program, or else installs the official wheel. Raises CannotHave with the remedy if that fails."""
    bin_dir = find_environment(vllm) if vllm else os.path.join(HOME, "vllm", "bin")
    kvctrld = os.path.abspath(os.environ.get("KVCTRLD") or os.path.join(ROOT, "bin", "kvctrld"))
    if not os.access(kvctrld, os.X_OK):
        raise CannotHave(f"{kvctrld} does not exist or is not executable")
    if vllm:
        versions = package_versions(bin_dir, "vllm", "lmcache", "vllm-router", "nixl")
        lmcache_paths = {versions["lmcache"]: ""}
    else:
        lmcache_paths = install_packages(os.path.dirname(bin_dir))
        versions = package_versions(bin_dir, "vllm", "lmcache", "vllm-router")

    full_model = run_setup(bin_dir, f"download {model.NAME} (260 MB)", "download", model.NAME)
    truncated_model = os.path.join(HOME, f"{os.path.basename(model.NAME)}-{model.TRUNCATED_LAYERS}-layers")
    if not os.path.isdir(truncated_model):
        run_setup(bin_dir, "truncate the model", "truncate", full_model, truncated_model, str(model.TRUNCATED_LAYERS))
    return Installation(
        kvctrld=kvctrld, haproxy=front.prepare(), bin_dir=bin_dir, versions=versions, lmcache_paths=lmcache_paths,
        user_supplied=bool(vllm), gpu=bool(vllm) and run_setup(bin_dir, "look for a GPU", "has-gpu"),
        full_model=full_model, truncated_model=truncated_model)


def install_packages(venv: str) -> dict[str, str]:
    """Installs the guide's packages, and returns the PYTHONPATH for its version of LMCache and for the newest one."""
    packages = Recipe().packages()
    paths = {}
    for version in packages["lmcache"], release.BASE:
        lmcache = release.prepare(version, venv, ROUTER, f"vllm=={packages['vllm']}")
        if "nixl" in packages:  # Otherwise the tests fail, as a reader's engines would.
            lmcache.add_p2p()
        paths[version] = lmcache.env().get("PYTHONPATH", "")
    return paths


def find_environment(vllm: str) -> str:
    """Returns the bin directory of the virtual environment that contains a vllm program."""
    path = shutil.which(os.path.expanduser(vllm))
    if not path:
        raise CannotHave(f"VLLM={vllm} is not an executable file. Set VLLM to the vllm program, such as venv/bin/vllm")
    bin_dir = os.path.dirname(os.path.realpath(path))
    if not shutil.which("python3", path=bin_dir):
        raise CannotHave(f"{bin_dir} has no python3. Set VLLM to the vllm program of a virtual environment")
    return bin_dir


def package_versions(bin_dir: str, *packages: str) -> dict[str, str]:
    versions: dict[str, str] = run_setup(bin_dir, "read the package versions", "versions", *packages)
    if missing := [package for package, version in versions.items() if not version]:
        raise CannotHave(f"vLLM's environment lacks packages. Run: {bin_dir}/python3 -m pip install {' '.join(missing)}")
    return versions


def run_setup(bin_dir: str, purpose: str, *arguments: str) -> Any:
    """Runs a command of inside/vllm_setup.py, and returns its result."""
    command = [os.path.join(bin_dir, "python3"), os.path.join(INSIDE, "vllm_setup.py"), *arguments]
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=SETUP_TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        raise CannotHave(f"cannot {purpose} within {SETUP_TIMEOUT_SECONDS} s") from None
    if result.returncode:
        cause = (result.stderr.strip().splitlines() or ["no output"])[-1]
        raise CannotHave(f"cannot {purpose}: {cause}")
    return json.loads(result.stdout.splitlines()[-1])
