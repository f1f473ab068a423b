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
from real_vllm import kernels, model
from real_vllm.in_process_recipe import PLUGIN, Recipe
from real_vllm.manual import ROOT, Page
from real_vllm.outputs import CheckFailed
from real_vllm.pairs import Pair

HOME = os.path.realpath(os.path.join(ROOT, ".interop"))
MP_SERVERS_PAGE = os.path.join(ROOT, "docs", "mp", "servers.md")
ROUTER = "vllm-router==0.1.17"
PREVIOUS_PLUGIN = "180680e2"  # version 0.17.0
SETUP_TIMEOUT_SECONDS = 1800


@dataclass(frozen=True)
class Installation:
    kvctrld: str
    haproxy: str
    bin_dir: str  # contains python3, vllm, lmcache and vllm-router
    versions: dict[str, str]  # by package
    paths: list[str]  # for PYTHONPATH
    plugin_path: str  # where kvctrl-lmcache is installed, so that engines can also run without it
    cache_dir: str  # saves vLLM from inspecting the model in a subprocess at every start
    user_supplied: bool
    gpu: bool
    full_model: str
    truncated_model: str
    two_rank_model: str  # The model's three heads for keys and values cannot be divided between two ranks.
    vision_model: str
    variants: str  # the directory that inside/vllm_variants.py writes
    families: str  # the directory that inside/vllm_families.py writes


@dataclass(frozen=True)
class Router:
    """A Python environment with production-stack and kvctrl's client."""

    bin_dir: str
    commit: str


def prepare(vllm: str | None, pair: Pair, run_dir: str) -> Installation:
    """Uses the given vllm program, or else installs one of the guide's pairs. Raises CannotHave with the remedy if that fails."""
    bin_dir = find_environment(vllm) if vllm else os.path.join(HOME, pair.environment, "bin")
    kvctrld = os.path.abspath(os.environ.get("KVCTRLD") or os.path.join(ROOT, "bin", "kvctrld"))
    if not os.access(kvctrld, os.X_OK):
        raise CannotHave(f"{kvctrld} does not exist or is not executable")
    paths = [] if vllm else install_packages(os.path.dirname(bin_dir), Recipe().pairs()[pair.vllm, pair.lmcache])
    versions = package_versions(bin_dir, "vllm", "lmcache", "vllm-router", *(["nixl"] if vllm else []))
    if version := run_setup(bin_dir, "read the package versions", "versions", "lmcache_inprocess")["lmcache_inprocess"]:
        versions["lmcache_inprocess"] = version
    plugin_path = os.path.join(run_dir, f"kvctrl-lmcache-{pair.name}")
    cache_dir = os.path.join(HOME, f"vllm-cache-{versions['vllm']}")
    os.makedirs(cache_dir, exist_ok=True)

    gpu = bool(vllm) and run_setup(bin_dir, "look for a GPU", "gpu-memory") > 0
    if not gpu:
        kernels.build(os.path.join(bin_dir, "python3"), versions["lmcache"])

    full_model = run_setup(bin_dir, f"download {model.NAME} (260 MB)", "download", model.NAME)

    def truncate(kv_heads: int) -> str:
        path = os.path.join(HOME, f"{os.path.basename(model.NAME)}-{model.TRUNCATED_LAYERS}-layers-{kv_heads}-heads")
        if not os.path.isdir(path):
            run_setup(bin_dir, "truncate the model", "truncate", full_model, path, str(model.TRUNCATED_LAYERS), str(kv_heads))
        return path

    truncated_model = truncate(model.KV_HEADS)

    def derive(suffix: str, script: str, purpose: str) -> str:
        path = f"{truncated_model}-{suffix}"
        if not os.path.isdir(path):
            run(purpose, os.path.join(bin_dir, "python3"), os.path.join(INSIDE, script), truncated_model, path)
        return path

    return Installation(
        kvctrld=kvctrld, haproxy=front.prepare(), bin_dir=bin_dir, versions=versions, paths=paths, plugin_path=plugin_path, cache_dir=cache_dir,
        user_supplied=bool(vllm), gpu=gpu,
        full_model=full_model, truncated_model=truncated_model, two_rank_model=truncate(2),
        vision_model=derive("llava", "vllm_vision_model.py", "add an image encoder"),
        variants=derive("variants", "vllm_variants.py", "derive adapters and models"),
        families=derive("families", "vllm_families.py", "write the models of other families"))


def install_packages(venv: str, commands: list[list[str]]) -> list[str]:
    """Installs the packages of the guide's commands, except the plugin, and returns the directories for PYTHONPATH."""
    nixl = release.NIXL[0]  # The environments with this version share one copy.
    for packages in commands:
        release.prepare_environment(venv, (3, 11), ROUTER, *(package for package in packages if package not in (nixl, PLUGIN)))
    if nixl not in commands[-1]:
        return [release.SLEEPING_NIXL]  # The pair has another version, or the tests fail as a reader's engines would.
    lmcache = release.Release(release.BASE, venv, None)
    lmcache.add_p2p()
    return lmcache.env()["PYTHONPATH"].split(os.pathsep)


def install_plugin(installation: Installation) -> None:
    if os.path.isdir(installation.plugin_path):
        return
    run("install kvctrl-lmcache", os.path.join(installation.bin_dir, "python3"), "-m", "pip", "install",
        "--target", installation.plugin_path, os.path.join(ROOT, PLUGIN))


def previous_plugin_path(installation: Installation) -> str:
    return f"{installation.plugin_path}-{PREVIOUS_PLUGIN}"


def unpack_previous_plugin(installation: Installation) -> None:
    path, source = previous_plugin_path(installation), os.path.normpath(os.path.join(PLUGIN, "src"))
    run(f"find the commit {PREVIOUS_PLUGIN}, which needs the whole history",
        "git", "-C", ROOT, "archive", f"--output={path}.tar", f"{PREVIOUS_PLUGIN}:{source}")
    shutil.unpack_archive(f"{path}.tar", path)


def check_import_of_kernels(installation: Installation) -> None:
    """Runs the import check of the guide for MP servers. Nothing else would notice a mismatched pair without a GPU."""
    python, *arguments = Page(MP_SERVERS_PAGE).commands("apt-get install -y python3-venv", {})[-1]
    try:
        run("load LMCache's GPU kernels", os.path.join(installation.bin_dir, python), *arguments)
    except CannotHave as error:
        raise CheckFailed(str(error)) from None


def prepare_router(checkout: str) -> Router:
    """Installs production-stack from a Git checkout."""
    commit = run(f"read the commit of {checkout}", "git", "-C", checkout, "rev-parse", "HEAD").strip()
    venv = os.path.join(HOME, "production-stack")
    release.prepare_environment(venv, (3, 12), os.path.abspath(checkout), os.path.join(ROOT, "clients", "python"))
    return Router(os.path.join(venv, "bin"), commit)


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
    output = run(purpose, os.path.join(bin_dir, "python3"), os.path.join(INSIDE, "vllm_setup.py"), *arguments)
    return json.loads(output.splitlines()[-1])


def run(purpose: str, *command: str) -> str:
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=SETUP_TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        raise CannotHave(f"cannot {purpose} within {SETUP_TIMEOUT_SECONDS} s") from None
    if result.returncode:
        raise CannotHave(f"cannot {purpose}:\n{result.stderr.strip()}")
    return result.stdout
