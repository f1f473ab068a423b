"""Programs that tests need and few machines have, from conda-forge."""

from __future__ import annotations

import os
import shutil
import subprocess

from processes import CannotHave

INSTALL_SECONDS = 300


def install(home: str, package: str, program: str) -> str:
    """Installs space-separated packages into the directory home, unless the program is there, and returns the program's path."""
    path = os.path.join(home, "bin", program)
    if os.path.exists(path):
        return path
    if not shutil.which("micromamba"):
        raise CannotHave(f"there is neither {program} nor micromamba, which could install it")
    command = ["micromamba", "create", "--yes", "--quiet", "--prefix", home, "--channel", "conda-forge", *package.split()]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=INSTALL_SECONDS)
    except subprocess.TimeoutExpired:
        raise CannotHave(f"micromamba did not install {package} within {INSTALL_SECONDS} s") from None
    if done.returncode:
        raise CannotHave(f"micromamba cannot install {package}: {(done.stderr.strip().splitlines() or ['no output'])[-1]}")
    return path
