"""Follows docs/mp/install.md and docs/mp/tutorial.md word for word, and compares the output with the pages."""

from __future__ import annotations

from acceptance import commands, pages
from acceptance.machines import CLUSTER_DIR, WORKSTATION, Machines

GPU_NODE = 5


def follow(machines: Machines) -> list[str]:
    """Returns what is wrong afterwards. A command that fails raises an exception."""
    for number in range(1, GPU_NODE + 1):
        machines.boot(number)
    heading = ""
    for block in _blocks():
        if block.heading != heading:
            heading = block.heading
            print(f"\n== {heading}", flush=True)
        machines.follow(block)

    newest_ca = machines[WORKSTATION].run(f"cat {CLUSTER_DIR}/private/ca-2.crt")
    checks = {
        "the CA was not rotated": machines[GPU_NODE].run("cat /etc/kvctrl-agent/ca.crt") == newest_ca,
        "the GPU node runs a replica": machines[GPU_NODE].unit("kvctrld", "ActiveState") == "inactive",
        "the workstation runs a replica": machines[WORKSTATION].unit("kvctrld", "ActiveState") == "inactive",
        "other users can read a replica's key": machines[1].run("find /etc/kvctrl/replica.key -perm /077") == "",
    }
    return [f"tutorial: {failure}" for failure, passed in checks.items() if not passed]


def _blocks() -> list[pages.Block]:
    """Adds the rotation of the CA before the tutorial's step 2, whose restarts make every machine connect again."""
    installation = [block for block in pages.blocks("mp/install.md") if block.heading[0].isdigit()]
    blocks = pages.blocks("mp/tutorial.md")
    step2 = next(i for i, block in enumerate(blocks) if block.heading.startswith("2. "))
    functions = pages.Block("Rotating the CA", commands.define_functions(f"10.0.0.{GPU_NODE}"))
    return [*installation, *blocks[:step2], functions, pages.block("security.md", "Rotating the CA"), *blocks[step2:]]
