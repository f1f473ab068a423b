"""Checks kvctrl's commands by the served name, while an MP server holds the chunks of two variants of the model."""

import os

from real_vllm.client import call
from real_vllm.launcher import Launcher
from real_vllm.model import Model
from real_vllm.mp import L1, L2, A
from real_vllm.mp_fixture import COORDINATOR_URL, MPFixture
from real_vllm.mp_recipe import NODES, SERVED_MODEL
from real_vllm.outputs import HIT, PROMPT_CHUNKS, CheckFailed, OutputChecker, Prompt, eventually, expect

L1_CHUNKS = 128  # so that nothing is evicted
NODE = NODES[0]
OTHER_SETTING = "--hf-overrides", '{"rms_norm_eps": 0.01}'
PROBE_SECONDS = 180  # A replica asks a server for its engines about once a minute.


class MPVariantsTest:
    """The first engine stores two prompts. The second has another setting, and stores only the first of them again."""

    def __init__(self, launcher: Launcher, model: Model, seed: int) -> None:
        self._fixture = MPFixture(launcher, model)
        self._outputs = OutputChecker(seed)
        self._disk = os.path.join(launcher.run_dir, NODE.l2_dir)

    def run(self) -> None:
        fixture = self._fixture
        fixture.start(L1_CHUNKS, engines=[NODE])
        first, old = (self._outputs.store(A, name) for name in ("first", "old"))
        eventually("files of each variant", self._files, [2 * PROMPT_CHUNKS])
        fixture.stop_engine(NODE)
        fixture.launch_engine(NODE, fixture.model, *OTHER_SETTING)
        fixture.wait_engine(NODE)
        prompt = self._outputs.cold(A, "recomputed", first.tokens)
        self._outputs.check(A, prompt, cached=0)
        eventually("files of each variant", self._files, [PROMPT_CHUNKS, 2 * PROMPT_CHUNKS])
        fixture.wait_index_current()

        self.lookups(prompt, old)
        self.prefetch(prompt)
        self.pin_and_delete(prompt)
        self.purge(prompt)

    def lookups(self, prompt: Prompt, old: Prompt) -> None:
        models = call(f"{COORDINATOR_URL}/directory/models")["models"]
        expect("names in the index", {model["model_name"] for model in models}, {self._fixture.model.path})
        expect("predicted tokens", self._predicted(prompt), HIT)
        expect("tiers in the lookup", self._tiers(prompt), {L1, L2})
        eventually("predicted tokens of a prompt that only the old variant has", lambda: self._predicted(old), 0, PROBE_SECONDS)

    def prefetch(self, prompt: Prompt) -> None:
        self._kvctrld("delete", A.name, "--tier", L1, *self._selection(prompt))
        eventually("tiers after a delete from L1", lambda: self._tiers(prompt), {L2})
        self._kvctrld("prefetch", A.name, *self._selection(prompt))
        eventually("tiers after a prefetch", lambda: self._tiers(prompt), {L1, L2})
        self._outputs.check(A, prompt)

    def pin_and_delete(self, prompt: Prompt) -> None:
        self._kvctrld("pin", "--id", "both", *self._selection(prompt))
        self._kvctrld("delete", A.name, *self._selection(prompt))
        expect("files of each variant after the delete of a pinned prompt", self._files(), [PROMPT_CHUNKS, 2 * PROMPT_CHUNKS])
        self._kvctrld("unpin", "--id", "both", "--tenant", "_default")
        self._kvctrld("delete", A.name, *self._selection(prompt))
        expect("files of each variant after a delete", self._files(), [PROMPT_CHUNKS])
        self._outputs.check(A, prompt, cached=0)
        eventually("files of each variant", self._files, [PROMPT_CHUNKS, PROMPT_CHUNKS])

    def purge(self, prompt: Prompt) -> None:
        self._fixture.wait_index_current()
        self._kvctrld("purge", "--model", SERVED_MODEL, "--yes", "--require-verified=false")  # The recipe has no agents.
        expect("files after a purge", os.listdir(self._disk), [])
        self._outputs.check(A, prompt, cached=0)

    def _files(self) -> list[int]:
        """Returns the sorted numbers of files without a tenant, one for each model name on the disk."""
        fields = [name.split("@") for name in os.listdir(self._disk) if name.endswith(".data")]
        models = [model for model, *rest in fields if rest[3:4] in ([], [""])]  # Tags follow the tenant.
        return sorted(map(models.count, set(models)))

    @staticmethod
    def _selection(prompt: Prompt) -> list[str]:
        return ["--model", SERVED_MODEL, "--tenant", "_default", prompt.flag]

    @staticmethod
    def _predicted(prompt: Prompt) -> int:
        """Returns the prefix that routers expect from the MP server."""
        response = call(f"{COORDINATOR_URL}/query", {"model_name": SERVED_MODEL, "token_ids": prompt.tokens})
        tokens: int = max((engine["disk"] for engine in response["instances"].values()), default=0)
        return tokens

    def _tiers(self, prompt: Prompt) -> set[str]:
        chunks = self._fixture.look_up_chunks(SERVED_MODEL, prompt.tokens)
        return {place["tier"] for chunk in chunks for place in chunk["placements"]}

    def _kvctrld(self, *arguments: str) -> None:
        result = self._fixture.kvctrld(*arguments)
        if result.returncode:
            raise CheckFailed(f"kvctrld {arguments[0]} exited with {result.returncode}: {result.stdout}{result.stderr}")
