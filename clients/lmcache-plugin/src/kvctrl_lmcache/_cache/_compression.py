"""The compress and decompress commands. Each replacement of a chunk reports an eviction and an admission."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

import torch

from .._gpu import _spare_memory
from .._lmcache import CPU, DISK, Deserializer, Engine, Entry, Key, Serializer, Tokens
from . import _cpu, _lossy, _pins

T = TypeVar("T")
CreateSerde = Callable[..., tuple[Serializer, Deserializer]]

WORKSPACE_CHUNKS = 12  # CacheGen takes about this many times the size of a chunk in GPU memory.


@dataclass
class _Chunk:
    start: int
    end: int
    key: Key
    entry: Entry


def compress(create_serde: CreateSerde, original: Callable[..., int], engine: Engine, tokens: Tokens, method: str, location: str,
             event_id: str) -> int:
    if not _applies(engine, method, location):
        return _leave_to_lmcache(original, engine, tokens, method, location, event_id)
    cpu = engine.storage_manager.local_cpu_backend

    def encode(pages: list[_Chunk]) -> dict[Key, Entry]:
        serializer, _ = create_serde(method, engine.metadata, engine.config)
        return {page.key: serializer.serialize(page.entry) for page in pages}

    with _cached_prefix(engine, tokens) as cached:
        name = _pins.digest(tokens)
        pinned = _pins.count_pinned_by_others(cpu, name, [chunk.key for chunk in cached])
        chunks = cached[pinned:]
        # Everything is compressed before anything is replaced, so an error leaves the cache unchanged.
        compressed = {chunk.key: chunk.entry for chunk in chunks}
        if pages := [chunk for chunk in chunks if not _cpu.is_compressed(chunk.entry)]:
            compressed |= _on_gpu(engine, partial(encode, pages))
        for key, entry in compressed.items():
            if cpu.hot_cache.get(key) is entry:
                # kvctrl expects two evictions for each compression, so report the end of the previous one.
                cpu.submit_put_task(key, entry)
        removal = _pins.Removal(cached[-1].end if cached else 0)
        removal.pinned_tokens = cached[pinned - 1].end if pinned else 0
        removal.has_ended_pin = bool(chunks) and _pins.end(cpu, name)
        _cpu.evict(cpu, compressed)
        cpu.batched_submit_put_task(list(compressed), list(compressed.values()))
        return removal


def decompress(create_serde: CreateSerde, original: Callable[..., int], engine: Engine, tokens: Tokens, method: str, location: str,
               event_id: str) -> int:
    if not _applies(engine, method, location):
        return _leave_to_lmcache(original, engine, tokens, method, location, event_id)
    with _cached_prefix(engine, tokens) as chunks:
        compressed = [chunk for chunk in chunks if _cpu.is_compressed(chunk.entry)]
        done = _on_gpu(engine, partial(_decode, create_serde, engine, method, compressed)) if compressed else 0
        if done == len(compressed):
            return chunks[-1].end if chunks else 0
        if not done:
            # kvctrl matches "no room in", so do not reword it.
            raise RuntimeError("no room in the CPU cache to decompress a chunk")
        return compressed[done].start


def _decode(create_serde: CreateSerde, engine: Engine, method: str, chunks: list[_Chunk]) -> int:
    """Replaces compressed chunks with pages for as long as there is room, and returns their number."""
    cpu = engine.storage_manager.local_cpu_backend
    _, deserializer = create_serde(method, engine.metadata, engine.config)
    pages: list[Entry] = []  # held to the end, so that a long prompt does not evict its own beginning
    try:
        for chunk in chunks:
            with _cpu.waiting_at_most(_cpu.COMMAND_WAIT_SECONDS):
                page = cpu.allocate(engine.metadata.get_shapes(chunk.end - chunk.start), engine.metadata.get_dtypes(), engine.fmt)
            if page is None:
                break
            pages.append(page)
            _cpu.set_lossy(page, True)
            with torch.inference_mode():
                page.tensor.copy_(deserializer.deserialize(chunk.entry).tensor)
            cpu.submit_put_task(chunk.key, page)
        return len(pages)
    finally:
        _cpu.release(pages)


def _on_gpu(engine: Engine, work: Callable[[], T]) -> T:
    metadata = engine.metadata
    chunk_bytes = sum(shape.numel() * dtype.itemsize for shape, dtype in zip(metadata.get_shapes(), metadata.get_dtypes()))
    return _spare_memory.run_with(WORKSPACE_CHUNKS * chunk_bytes, metadata.local_worker_id, work)


def _leave_to_lmcache(original: Callable[..., int], engine: Engine, tokens: Tokens, method: str, location: str, event_id: str) -> int:
    """LMCache creates its codec on the GPU before it looks for chunks."""
    if not engine.lookup(tokens, search_range=[location]):
        return 0
    return _on_gpu(engine, lambda: original(engine, tokens, method, location, event_id))


def _applies(engine: Engine, method: str, location: str) -> bool:
    """Reports whether the plugin handles a command, instead of leaving it to LMCache."""
    if location not in engine.storage_manager.storage_backends or method != "cachegen" or not engine.is_healthy():
        return False
    if location == DISK:  # LMCache would delete the chunks, and then fail to write their compressed form.
        raise RuntimeError(f"{DISK} cannot hold compressed chunks")
    for dtype in engine.metadata.get_dtypes():
        if dtype not in (torch.float16, torch.bfloat16, torch.float32):  # vLLM presents FP8 as bytes, which CacheGen would round.
            raise RuntimeError(f"CacheGen would destroy a KV cache of type {dtype}; it needs 16-bit or 32-bit floats")
    _lossy.check_supported(engine.config)
    return location == CPU


@contextmanager
def _cached_prefix(engine: Engine, tokens: Tokens) -> Iterator[list[_Chunk]]:
    """Yields a prompt's chunks up to the first missing one, compressed or not, and protects them from eviction."""
    cpu = engine.storage_manager.local_cpu_backend
    prompt = list(engine.token_database.process_tokens(tokens))
    chunks = []
    with cpu.cpu_lock:
        for start, end, key in prompt:
            if (entry := cpu.hot_cache.get(key)) is None:
                break
            if _cpu.is_compressed(entry):
                entry.pin()  # It has no reference count.
            else:
                entry.ref_count_up()
            chunks.append(_Chunk(start, end, key, entry))
    try:
        yield chunks
    finally:
        with cpu.cpu_lock:
            for chunk in chunks:
                if not _cpu.is_compressed(chunk.entry):
                    chunk.entry.ref_count_down()
                elif chunk.entry.is_pinned:
                    chunk.entry.unpin()
