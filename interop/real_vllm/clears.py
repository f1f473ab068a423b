"""Clears a disk, and one tenant's prompt, on an engine with the plugin."""

from pathlib import Path

from real_vllm.in_process_fixture import CPU, DISK, InProcessFixture
from real_vllm.model import CHUNK_TOKENS
from real_vllm.outputs import PROMPT_CHUNKS, SUFFIX, OutputChecker, Prompt, eventually, expect, reset_prefix_cache


class ClearTest:
    def __init__(self, fixture: InProcessFixture, outputs: OutputChecker, ranks: int) -> None:
        self._fixture = fixture
        self._outputs = outputs
        self._engine = fixture.a
        self._ranks = ranks

    def clear_of_one_tenants_prompt(self) -> None:
        """Two tenants send the same tokens. One's are cleared from memory and disk, and the other's must still hit in both."""
        engine = self._engine
        fixture = self._fixture
        self._outputs.store(engine, "unrelated")
        fixture.kvctrld("clear", f"{engine.name}/{DISK}")
        expect("files after a clear of the disk", self._files(), set())

        prompt = self._outputs.cold(engine, "cleared", self._outputs.random_tokens(PROMPT_CHUNKS * CHUNK_TOKENS) + SUFFIX)
        bobs_files = self._store(prompt, "bob")
        self._store(prompt, "alice")
        fixture.command(prompt, "clear", engine.name, "--tenant=alice")
        self._wait_lookup(prompt, "alice", DISK)
        fixture.command(prompt, "clear", f"{engine.name}/{DISK}", "--tenant=alice")
        self._wait_lookup(prompt, "alice", None)
        expect("files after a clear of the prompt", self._files(), bobs_files)
        self._check(prompt, "bob", prompt.hit)
        fixture.command(prompt, "clear", engine.name, "--tenant=bob")
        self._check(prompt, "bob", prompt.hit)

        self._store(prompt, "alice")
        self._check(prompt, "alice", prompt.hit)
        fixture.kvctrld("delete", engine.name, prompt.flag, "--tenant=alice")
        expect("files after a delete of the prompt", self._files(), bobs_files)
        self._check(prompt, "alice", 0)

    def _store(self, prompt: Prompt, tenant: str) -> set[Path]:
        """Sends a prompt that must miss, and returns its files on all ranks."""
        before = self._files()
        self._check(prompt, tenant, 0)
        self._wait_lookup(prompt, tenant, CPU)
        eventually(f"number of {tenant}'s files", lambda: len(self._files() - before), PROMPT_CHUNKS * self._ranks)
        return self._files() - before

    def _check(self, prompt: Prompt, tenant: str, cached: int) -> None:
        reset_prefix_cache(self._engine)
        expect(f"cached tokens of {tenant}'s prompt", self._outputs.check_with_fields(self._engine, prompt, {"cache_salt": tenant}), cached)

    def _wait_lookup(self, prompt: Prompt, tenant: str, location: str | None) -> None:
        eventually(f"the lookup of {tenant}'s prompt", lambda: self._fixture.lookup(prompt.flag, f"--tenant={tenant}"),
                   {self._engine.name: [location, prompt.hit]} if location else {})

    def _files(self) -> set[Path]:
        return set(self._fixture.probes[self._engine].disk_files())
