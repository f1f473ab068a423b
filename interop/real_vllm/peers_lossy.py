"""Checks that a decompressed prompt affects only its own engine, and only until it is deleted."""

from __future__ import annotations

import dataclasses

from real_vllm.in_process_fixture import CPU, SLOW
from real_vllm.model import CHUNK_TOKENS
from real_vllm.outputs import LOSSY_TOLERANCE, SUFFIX, TOLERANCE, Engine, Prompt, difference, expect, request, reset_prefix_cache
from real_vllm.peers_fixture import PeersFixture


class LossyTest:
    """Engine a has a disk, which keeps the exact chunks of a prompt that is compressed in memory."""

    def __init__(self, fixture: PeersFixture) -> None:
        self._fixture = fixture
        self._outputs = fixture.outputs
        self._a, self._b = fixture.a, fixture.b

    def run(self) -> None:
        self.peer_does_not_read()
        self._fixture.must_fail_without("acquire_exact_prefix", [self._a], self.peer_does_not_read, "wrong output")
        self.delete_removes_the_effect()
        self._fixture.must_fail_without("admit_load", [self._a], self.delete_removes_the_effect, "wrong output")
        self.move_keeps_the_mark()

    def peer_does_not_read(self) -> None:
        self._fixture.check_read(self._b, self._decompressed(self._a), cached=0)

    def delete_removes_the_effect(self) -> None:
        """Two turns continue the prompt, the second from vLLM's own cache. After the delete, neither cache has anything of them."""
        a, outputs = self._a, self._outputs
        prompt = self._decompressed(a)
        turns = [prompt]
        for _ in range(2):
            turns.append(outputs.cold(a, "continued", turns[-1].tokens[:turns[-1].hit] + outputs.random_tokens(CHUNK_TOKENS) + SUFFIX))
        reset_prefix_cache(a)
        hits = [outputs.check_with_fields(a, dataclasses.replace(turn, tolerance=LOSSY_TOLERANCE), {}) for turn in turns[1:]]
        expect("cached tokens of the turns", hits, [turn.hit for turn in turns[:-1]])
        self._fixture.kvctrld("delete", a.name, prompt.flag)
        for turn in turns:
            outputs.check_with_fields(a, turn, {})
        outputs.check(a, turns[-1], cached=turns[-1].hit)

    def move_keeps_the_mark(self) -> None:
        prompt = self._decompressed(self._b)
        self._fixture.command(prompt, "move", self._b.name, self._a.name, *SLOW)
        self._fixture.wait_lookup(prompt, {self._a: CPU})
        self._check_lossy(self._a, prompt)
        self._fixture.check_read(self._b, prompt, cached=0)

    def _decompressed(self, engine: Engine) -> Prompt:
        prompt = self._fixture.held_by(engine, "decompressed")
        for command in "compress", "decompress":
            self._fixture.command(prompt, command, engine.name, *SLOW)
        self._fixture.wait_lookup(prompt, {engine: CPU})
        self._check_lossy(engine, prompt)
        return prompt

    def _check_lossy(self, engine: Engine, prompt: Prompt) -> None:
        reset_prefix_cache(engine)
        cached, output = request(engine, prompt.tokens)
        is_lossy = TOLERANCE < difference(output, prompt.cold_output) <= LOSSY_TOLERANCE
        expect(f"cached tokens on {engine.name}, and whether the output is lossy", (cached, is_lossy), (prompt.hit, True))
