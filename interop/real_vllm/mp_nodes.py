"""Checks an engine with two ranks that has an MP server for each. The servers write to one directory, as with a shared L2."""

from collections.abc import Sequence
from pathlib import Path

from real_vllm.client import call
from real_vllm.launcher import Launcher
from real_vllm.model import Model
from real_vllm.mp import A
from real_vllm.mp_fixture import MPFixture
from real_vllm.mp_recipe import NODES, SERVED_MODEL, Node, Recipe
from real_vllm.outputs import PROMPT_CHUNKS, CheckFailed, OutputChecker, Prompt, eventually, expect

L1_CHUNKS = 128  # so that nothing is evicted
BOTH = {node.server_id for node in NODES}


class MPNodesTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._fixture = MPFixture(launcher, Model(launcher.installation.two_rank_model, ranks=2))
        self._fixture.shares_disk = True
        self._outputs = OutputChecker(seed)
        self._disk = Path(launcher.run_dir, NODES[0].l2_dir)
        self._disk.mkdir()

    def run(self) -> None:
        self._fixture.start(L1_CHUNKS, engines=[])
        self._start_engine(NODES)
        prompt = self._outputs.store(A, "spanning")
        eventually("files of both ranks", self._files, len(NODES) * PROMPT_CHUNKS)
        for scenario in self.shared_disk, self.swapped_nodes, self.commands:
            print(f"  {scenario.__name__}", flush=True)
            scenario(prompt)
        print(f"  {self._outputs.summary()}", flush=True)

    def shared_disk(self, prompt: Prompt) -> None:
        eventually("servers in the lookup", lambda: self._holders(prompt), BOTH)
        for node in NODES:
            call(f"{node.server_url}/cache/clear", {})
        eventually("servers in the lookup", lambda: self._holders(prompt), set())
        self._outputs.check(A, prompt)

    def swapped_nodes(self, prompt: Prompt) -> None:
        """Each server still has the other rank's chunks in its memory."""
        self._fixture.stop_engine(NODES[0])
        self._start_engine(NODES[::-1])
        self._outputs.check(A, prompt)

    def commands(self, prompt: Prompt) -> None:
        selection = "--model", SERVED_MODEL, "--tenant", "_default", prompt.flag
        self._kvctrld("pin", "--id", "both", *selection)
        for node in NODES:
            self._kvctrld("delete", node.server_id, *selection)
        expect("files after the delete of a pinned prompt", self._files(), len(NODES) * PROMPT_CHUNKS)
        self._kvctrld("unpin", "--id", "both", "--tenant", "_default")
        for node in NODES:
            self._kvctrld("delete", node.server_id, *selection)
        expect("files after a delete", self._files(), 0)
        eventually("servers in the lookup after a delete", lambda: self._holders(prompt), set())
        self._outputs.check(A, prompt, cached=0)
        eventually("servers in the lookup", lambda: self._holders(prompt), BOTH)
        eventually("files of both ranks", self._files, len(NODES) * PROMPT_CHUNKS)
        self._kvctrld("purge", "--model", SERVED_MODEL, "--yes", "--require-verified=false")  # The recipe has no agents.
        expect("files after a purge", self._files(), 0)
        self._outputs.check(A, prompt, cached=0)

    def _start_engine(self, nodes: Sequence[Node]) -> None:
        fixture = self._fixture
        flags = Recipe(fixture.model).connector(NODES[0], {"server_urls": [f"tcp://{node.host}:5555" for node in nodes]})
        fixture.launch_engine(NODES[0], fixture.model, *flags)
        fixture.wait_engine(NODES[0])

    def _files(self) -> int:
        return len(list(self._disk.glob("*.data")))

    def _holders(self, prompt: Prompt) -> set[str]:
        """Returns the servers that have a chunk of the prompt in their memory."""
        chunks = self._fixture.look_up_chunks(SERVED_MODEL, prompt.tokens)
        return {place["instance_id"] for chunk in chunks for place in chunk["placements"] if place["tier"] == "l1"}

    def _kvctrld(self, *arguments: str) -> None:
        result = self._fixture.kvctrld(*arguments)
        if result.returncode:
            raise CheckFailed(f"kvctrld {arguments[0]} exited with {result.returncode}: {result.stdout}{result.stderr}")
