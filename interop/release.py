"""The released package: a virtual environment with the newest release, and older releases next to it."""

import fcntl
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from processes import CannotHave

BASE = "0.5.7.post1"
IN_PROCESS = {"0.6.0": "0.1.0rc5"}  # the version of lmcache_inprocess, for the releases that lack that mode
NIXL = ("nixl==1.5.2", "nixl-cu13==1.5.1")  # what engines and MP servers read from each other with; it works without CUDA
NIXL_DIRECTORY = NIXL[0].replace("==", "-")
SLEEPING_NIXL = os.path.join(os.path.dirname(os.path.abspath(__file__)), "inside", "sleeping_nixl")  # for programs without the plugin
GLIDE = "valkey-glide-sync==2.6.0"
FREE_GB_NEEDED = 9  # 6.2 GB installed; the rest is for unpacking
INSTALL_SECONDS = 1800
UV = "uv==0.14.1"


class NotInstallable(CannotHave):
    """The package index cannot provide a package."""


class Release:
    """Runs modules and scripts of one LMCache release."""

    def __init__(self, version: str, venv: str, packages: str | None) -> None:
        self.version = version
        self.python = os.path.join(venv, "bin", "python")
        self.home = os.path.dirname(venv)  # for the programs that are installed beside it
        # 0.5.7 moved everything that runs inside a model server, and stopped ending pins after a while.
        moved = numbers(version) >= (0, 5, 7)
        self.modules = "lmcache.inprocess.v1" if moved else "lmcache.v1"
        self.standalone = "lmcache.inprocess.standalone" if moved else "lmcache.v1.standalone"
        # Pins must last longer than any run, because a clear does not remove pinned chunks.
        self.settings = {} if moved else {"pin_timeout_sec": 3600}
        self.keeps_loads = numbers(version) >= (0, 5, 8)  # By default, an MP server keeps in L1 what it has read from a peer or L2.
        self._packages = [packages] if packages else []
        self.p2p = False  # whether MP servers can read from each other

    def env(self) -> dict[str, str]:
        # LMCache reads every LMCACHE_* variable as configuration, so the caller's must not be passed on.
        env = {k: v for k, v in os.environ.items() if not k.startswith(("LMCACHE", "PYTHON"))}
        env.update(PYTHONHASHSEED="0", LMCACHE_TRACK_USAGE="false", LMCACHE_DISABLE_BANNER="1", HF_HUB_OFFLINE="1", PYTHONUNBUFFERED="1")
        env.update(OMP_NUM_THREADS="1")  # The tensors are tiny, and PyTorch's threads spin while they wait for a busy core.
        env.update(INTEROP_MODULES=self.modules, INTEROP_STANDALONE=self.standalone)  # for the scripts in inside/
        if self._packages:
            env["PYTHONPATH"] = ":".join(self._packages)
        return env

    def add_p2p(self) -> None:
        """Adds what P2P needs (230 MB)."""
        self._add(NIXL_DIRECTORY, *NIXL)
        self._packages.append(SLEEPING_NIXL)
        self.p2p = True

    def add_valkey(self) -> None:
        """Adds what the adapter for Valkey needs (20 MB)."""
        self._add("glide", GLIDE)

    def _add(self, name: str, *packages: str) -> None:
        """Installs packages next to the environment, if they are missing."""
        venv = os.path.dirname(os.path.dirname(self.python))
        if venv.endswith("-for-0.3"):  # It has another Python, which needs other wheels.
            name += "-for-0.3"
        home = os.path.join(self.home, name)
        _install_beside(venv, home, *packages)
        self._packages.append(home)

    def hash_profile(self) -> str | None:
        """Returns the --hash that kvctrld needs for this release, or None if its default finds the keys."""
        return "builtin-none@0" if numbers(self.version) < (0, 4, 1) else None


def numbers(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall(r"\d+", version)[:3])


def prepare(version: str, venv: str) -> Release:
    """Installs what is missing, and returns the Release."""
    if numbers(version) < (0, 3, 12):
        raise CannotHave(f"lmcache {version} has no engine that runs without vLLM (0.3.12 is the first)")
    oldest = (3, 10)
    if numbers(version) < (0, 4, 1):
        # These releases hash None, which only has a fixed hash since Python 3.12: with an older Python, no lookup can
        # match.
        oldest = (3, 12)
        if not installed(venv) or _python_version(os.path.join(venv, "bin", "python")) < oldest:
            venv += "-for-0.3"
    with _installing(venv):
        if not installed(venv):
            _create(venv, find_python(oldest, f"lmcache {version}"))
            print(f"installing lmcache {BASE} into {venv} (6 GB, a few minutes, once)", flush=True)
            _install(venv, f"lmcache=={BASE}")
    packages = None
    if version != BASE:
        packages = os.path.join(os.path.dirname(venv), f"lmcache-{version}")
        in_process = [f"lmcache_inprocess=={IN_PROCESS[version]}"] if version in IN_PROCESS else []
        _install_beside(venv, packages, *in_process, f"lmcache=={version}")
    return Release(version, venv, packages)


def prepare_environment(venv: str, oldest_python: tuple[int, int], *packages: str) -> None:
    """Installs packages into an environment of their own, and creates it if necessary."""
    with _installing(venv):
        if not os.path.exists(os.path.join(venv, "bin", "pip")):
            _create(venv, find_python(oldest_python, os.path.basename(venv)))
            print(f"installing {' '.join(packages)} into {venv} (a few minutes, once)", flush=True)
        _install(venv, *packages)


@contextmanager
def _installing(venv: str) -> Iterator[None]:
    """Locks the directory that holds the environment, because several CI stages share it."""
    parent = os.path.dirname(venv)
    os.makedirs(parent, exist_ok=True)
    directory = os.open(parent, os.O_RDONLY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        yield
    finally:
        os.close(directory)


def _install_beside(venv: str, home: str, *packages: str) -> None:
    """Installs packages without their dependencies into the directory home, unless it exists."""
    with _installing(venv):
        if not os.path.isdir(home):
            # uv links to the files in its cache, where tests of earlier releases have edited NIXL.
            _install(venv, "--no-deps", "--no-cache", "--target", home + ".part", *packages)
            os.rename(home + ".part", home)


def installed(venv: str) -> bool:
    """Reports whether the installation is complete: pip installs lmcache after all its dependencies, so its presence
    proves it.
    """
    python = os.path.join(venv, "bin", "python")
    if not os.path.exists(python):
        return False
    ask = "import importlib.metadata as m; print(m.version('lmcache'))"
    answer = subprocess.run([python, "-c", ask], capture_output=True, text=True)
    return answer.stdout.strip() == BASE


def find_python(oldest: tuple[int, int], user: str) -> str:
    """Returns a Python for LMCache or production-stack. The one that runs the tests is too new for most of their releases."""
    candidates = ["python3.12", "python3.13", "python3.11", "python3.10"]
    pyenv = os.path.expanduser("~/.pyenv/versions")
    if os.path.isdir(pyenv):
        candidates += [os.path.join(pyenv, name, "bin", "python3") for name in sorted(os.listdir(pyenv))]
    for candidate in candidates:
        path = shutil.which(candidate)
        if path and oldest <= _python_version(path) <= (3, 13):
            return path
    raise CannotHave(f"{user} needs a Python from {oldest[0]}.{oldest[1]} to 3.13 and none was found")


def _python_version(python: str) -> tuple[int, ...]:
    ask = "import ensurepip, sys; print(*sys.version_info[:2])"  # Debian packages ensurepip separately.
    answer = subprocess.run([python, "-c", ask], capture_output=True, text=True)
    return tuple(int(n) for n in answer.stdout.split()) if answer.returncode == 0 else (0, 0)


def _create(venv: str, python: str) -> None:
    parent = os.path.dirname(venv)
    if os.path.basename(parent) == ".interop":
        with open(os.path.join(parent, ".gitignore"), "w") as f:
            f.write("*\n")
    if os.path.exists(venv) and os.listdir(venv) and not os.path.exists(os.path.join(venv, "pyvenv.cfg")):
        raise CannotHave(f"{venv} is neither empty nor a virtual environment: name another place in KVCTRL_INTEROP_VENV")
    free = shutil.disk_usage(parent).free / 1e9
    if free < FREE_GB_NEEDED:
        raise CannotHave(f"no room for {venv}: {free:.1f} GB free at {parent}, {FREE_GB_NEEDED} GB needed")
    if os.path.exists(os.path.join(venv, "pyvenv.cfg")):
        shutil.rmtree(venv)  # an incomplete installation, or another release
    made = subprocess.run([python, "-m", "venv", venv], capture_output=True, text=True)
    if made.returncode:
        raise CannotHave(f"cannot make a virtual environment at {venv}:\n{made.stdout}{made.stderr}")


def _install(venv: str, *args: str) -> None:
    # pip brings uv, which unpacks torch and its like side by side, and compiles nothing.
    python = os.path.join(venv, "bin", "python")
    pip = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-input", UV]
    uv = [python, "-m", "uv", "pip", "install", "--quiet", "--python", python, *args]
    try:
        for command in (pip, uv):
            done = subprocess.run(command, capture_output=True, text=True, timeout=INSTALL_SECONDS)
            if done.returncode:
                break
    except subprocess.TimeoutExpired:
        raise CannotHave(f"{args[-1]} was not installed within {INSTALL_SECONDS} s") from None
    if done.returncode:
        raise NotInstallable(f"cannot install {args[-1]} (is the package index reachable?):\n{done.stderr.strip()}")
