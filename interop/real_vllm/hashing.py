"""Measures how much the hashing of a large checkpoint adds to an engine's start."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import os
import statistics
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from real_vllm.in_process_fixture import InProcessFixture
from real_vllm.in_process_recipe import Recipe
from real_vllm.launcher import Launcher
from real_vllm.model import Model
from real_vllm.outputs import expect
from real_vllm.variants import copy_model

SHARDS = 5
SHARD_BYTES = int(float(os.environ.get("CHECKPOINT_GB", 10)) * 1e9) // SHARDS
ROUNDS = 3
STEPS = "directory", "hub", "disk"
MAX_ADDED_SHARE = 0.1
MAX_ADDED_BY_DISK = 0.02  # The start does not wait for the hashing.


def run(launcher: Launcher, steps: Sequence[str]) -> None:
    """vLLM skips the tensors that make up the checkpoint's size, so a real model would take longer to load, and hide more of the hashing.

    It would also have brought its files into the page cache. The kernel may drop files that nobody reads, so these are in a tmpfs.
    """
    launcher.installation = dataclasses.replace(launcher.installation, user_supplied=True)  # A forked engine would skip its imports.
    with tempfile.TemporaryDirectory(prefix="kvctrl-checkpoint-", dir="/dev/shm") as home:
        _compare_starts(launcher, steps, *_write_checkpoint(launcher, Path(home)))


def _write_checkpoint(launcher: Launcher, home: Path) -> tuple[Path, Path]:
    """Returns a plain directory and a snapshot in the Hub's layout, which share their files."""
    snapshot = Path(copy_model(launcher.installation.truncated_model, home / "models--test--large/snapshots/main", {}))
    directory = Path(copy_model(launcher.installation.truncated_model, home / "large", {}))
    (blobs := snapshot.parents[1] / "blobs").mkdir()
    for number in range(SHARDS):
        shard = directory / f"padding-{number}.safetensors"
        blob = blobs / _write_shard(shard, number)
        blob.hardlink_to(shard)
        (snapshot / shard.name).symlink_to(blob)
    return directory, snapshot


def _compare_starts(launcher: Launcher, steps: Sequence[str], directory: Path, snapshot: Path) -> None:
    fixture = InProcessFixture(launcher, Model(str(directory)), has_engines=False)
    store = f"remote_url: fs://localhost:0{launcher.run_dir}/store\n"
    choices = {"directory": (directory, store), "hub": (snapshot, store), "disk": (directory, Recipe().disk_yaml(f"{launcher.run_dir}/disk"))}
    setups = {"no hashing": (directory, "")} | {step: choices[step] for step in steps}
    seconds: dict[str, list[float]] = {name: [] for name in setups}
    fixture.stop_engine(fixture.add_engine("vllm-warm-up"))
    for number, (name, (model, yaml)) in enumerate([*setups.items()] * ROUNDS):
        start = time.monotonic()
        engine = fixture.add_engine(f"vllm-{number}", model=Model(str(model)), yaml=yaml)
        seconds[name].append(time.monotonic() - start)
        print(f"  {name}: {seconds[name][-1]:.1f} s", flush=True)
        fixture.stop_engine(engine)

    baseline = statistics.median(seconds["no hashing"])
    added = {name: statistics.median(times) / baseline - 1 for name, times in seconds.items()}
    print(f"  One core computes SHA-256 at {_sha256_bytes_per_second() / 1e9:.1f} GB/s.")
    print(f"  starts with {SHARDS * SHARD_BYTES / 1e9:g} GB of files in memory, on {len(os.sched_getaffinity(0))} cores:")
    for name, times in seconds.items():
        print(f"    {name}: {', '.join(f'{each:.1f} s' for each in times)} (median {added[name]:+.1%})", flush=True)
    expect(f"whether a disk adds at most {MAX_ADDED_BY_DISK:.0%}", added.get("disk", 0) <= MAX_ADDED_BY_DISK, True)
    expect(f"whether hashing adds at most {MAX_ADDED_SHARE:.0%}", max(added.values()) <= MAX_ADDED_SHARE, True)


def _sha256_bytes_per_second() -> float:
    """A processor with SHA extensions is several times faster than one without."""
    data = os.urandom(1 << 28)
    start = time.thread_time()
    hashlib.sha256(data)
    return len(data) / (time.thread_time() - start)


def _write_shard(path: Path, number: int) -> str:
    """Writes one tensor of random bytes, and returns the file's SHA-256."""
    piece = os.urandom(1 << 20)
    pieces = SHARD_BYTES // len(piece) + 1
    size = pieces * len(piece)
    header = json.dumps({f"model.layers.0.padding_{number}.rotary_emb.inv_freq": {"dtype": "U8", "shape": [size], "data_offsets": [0, size]}})
    digest = hashlib.sha256()
    with path.open("wb") as file:
        for data in len(header).to_bytes(8, "little"), header.encode(), *[piece] * pieces:
            file.write(data)
            digest.update(data)
    return digest.hexdigest()
