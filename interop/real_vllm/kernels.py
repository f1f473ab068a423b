"""Compiles LMCache's CUDA copy kernels for the CPU, from its source distribution. See inside/kernels/cuda_on_cpu.h."""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import tarfile
import tempfile
from collections.abc import Callable
from pathlib import Path

from engine import INSIDE
from processes import CannotHave
from real_vllm.manual import ROOT
from routing.routers import UNBUILT

SOURCES = Path(INSIDE, "kernels")
TIMEOUT_SECONDS = 900
# The Debian machines of the part "deployment" may have an older C++ runtime than the compiler. PyTorch must not see this copy.
STATIC_RUNTIME = "-static-libstdc++", "-Wl,--exclude-libs,ALL"


def _in_process_excerpt(cuda: Path) -> str:
    """Returns the kernels, and the functions that launch them up to multi_layer_kv_transfer."""
    source = (cuda / "mem_kernels.cu").read_text()
    last = source.index("\nvoid multi_layer_kv_transfer(")
    start = source.index("namespace lmc {")
    end = source.index("\n}\n", last) + len("\n}\n")
    return source[start:end]


def _mp_excerpt(cuda: Path) -> str:
    """Returns the kernel, and multi_layer_block_kv_transfer, which launches it."""
    def between(text: str, start: str, end: str) -> str:
        """Returns the text from the first start up to, but not including, the next end."""
        position = text.index(start)
        return text[position:text.index(end, position)]

    source = (cuda / "mp_mem_kernels.cu").read_text()
    detail = cuda / "mp_mem_kernels_detail.cuh"
    if detail.exists():  # Since 0.5.7, it holds the kernel.
        header = re.sub(r"#include <(cuda_runtime|c10/.*)\.h>", "", detail.read_text())
        if "launch_multi_layer_block_transfer" in header:  # Since 0.6.0, it launches it too, with types that only CUDA's syntax deduces.
            header = header.replace("kernel<ScalarType, DIRECTION, FORMAT>", "kernel<ScalarType, DIRECTION, FORMAT, ObjectPtrs, ObjectOffset>")
            kernel = between(source, "\nnamespace {", "\n}\n")
            return "\n".join([header, kernel, "}}", between(source, "\nvoid multi_layer_block_kv_transfer(", "\n}\n"), "}"])
    else:
        declarations = (cuda / "mp_mem_kernels.cuh").read_text()
        header = between(declarations, "template <typename ScalarType>\nstruct MemoryObj4", "};") + "};"
    kernel = between(source, "\nnamespace {", "#undef LAUNCH_KERNEL")
    launcher = between(source, "#define LAUNCH_TEMPLATED", "#undef LAUNCH_TEMPLATED")
    return "\n".join([header, kernel, "}", launcher])


# Each kernel has a file NAME.cpp, which includes this part of LMCache's source as excerpt.inc.
EXCERPTS: dict[str, Callable[[Path], str]] = {"in_process": _in_process_excerpt, "mp": _mp_excerpt}


def directory_of(version: str) -> Path:
    """Returns the directory in which the test plugins look for the kernels of an LMCache release."""
    return Path(ROOT, ".interop", f"kernels-{version}")


def build(python: str, version: str) -> None:
    """Writes NAME.so for each kernel, unless it is up to date."""
    directory = directory_of(version)
    download(python, version, "csrc")
    for name, excerpt in EXCERPTS.items():
        try:
            source = excerpt(directory / "csrc" / "cuda")
        except (OSError, ValueError) as error:
            raise CannotHave(f"cannot find the kernel {name} in the source of LMCache {version}: {error}") from None
        # CUDA's kernel<<<grid, block, ...>>> is not C++, so it becomes kernel % Launch{grid, block}.
        source = re.sub(r"<<<\s*(\w+),\s*(\w+),[^>]*>>>", r" % Launch{\1, \2}", source)
        _compile(name, source, directory)


def download(python: str, version: str, name: str) -> None:
    """Unpacks the outermost directory with this name from LMCache's source into directory_of(version), unless it is there."""
    directory = directory_of(version)
    if (directory / name).is_dir():
        return
    directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        requirement = f"lmcache=={version.partition('+')[0]}"
        _run(f"download the source of LMCache {version}",
             python, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", "lmcache", "--no-build-isolation",
             "--dest", scratch, requirement, PYTHONPATH=UNBUILT)
        (path,) = Path(scratch).iterdir()
        with tarfile.open(path) as archive:
            sources = [member for member in archive
                       if name in member.name.split("/") and member.isfile() and ".." not in member.name]
            archive.extractall(scratch, sources)
        unpacked = min(Path(scratch).rglob(name), key=lambda path: len(path.parts), default=None)
        if unpacked is None:
            raise CannotHave(f"the source of LMCache {version} has no directory {name}")
        unpacked.rename(directory / name)


def _compile(name: str, excerpt: str, directory: Path) -> None:
    main = SOURCES / f"{name}.cpp"
    library = directory / f"{name}.so"
    stamp = directory / f"{name}.sha256"
    digest = hashlib.sha256(excerpt.encode() + main.read_bytes() + (SOURCES / "cuda_on_cpu.h").read_bytes()).hexdigest()
    if stamp.exists() and stamp.read_text() == digest:
        return
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        Path(scratch, "excerpt.inc").write_text(excerpt)
        includes = (f"-I{path}" for path in (scratch, directory / "csrc", directory / "csrc" / "cuda"))
        _run(f"compile the kernel {name}",
             "g++", "-std=c++23", "-O1", "-shared", "-fPIC", *STATIC_RUNTIME, *includes, "-o", f"{scratch}/library", str(main))
        os.replace(f"{scratch}/library", library)  # An engine of another run may be using the old one.
    stamp.write_text(digest)


def _run(purpose: str, *command: str, **variables: str) -> None:
    try:
        result = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CannotHave(f"cannot {purpose}: {error}") from None
    if result.returncode:
        raise CannotHave(f"cannot {purpose}:\n{result.stderr.strip()}")
