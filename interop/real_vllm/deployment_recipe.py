"""The setup of docs/in-process.md for Debian machines without GPUs. Every adaptation is in this file.

The machines cannot download Python packages, so install.py runs the page's pip commands, and they share the result.
"""

import shlex

from acceptance.pages import Block, PageError, block, blocks
from real_vllm.in_process_recipe import DOCUMENTED_MODEL, PAGE, engine_flags
from real_vllm.manual import Page
from real_vllm.model import Model

# Each machine is identified by the last byte of its address.
REPLICAS = (1, 2, 3)
ENGINES = {5: "vllm-a", 6: "vllm-b"}
ROUTER = 10
SPARE = 21  # the machine on which docs/backup.md tests a backup
SERVED_MODEL = DOCUMENTED_MODEL
CPU_CACHE_CHUNKS = 128  # Nothing is evicted.
ROUTER_VARIABLES = {"KVCTRL_DEADLINE": "5"}  # All machines share the CPU with the engines.

_NAME = "in-process.md"
_ROUTER_STEP = "6. Start the router"


def url(machine: int) -> str:
    return f"http://10.0.0.{machine}:8000"


def cluster() -> list[Block]:
    return _step("1. Create the cluster's files") + _step("2. Start the replicas") + _step("3. Start the load balancers")


def lmcache_yaml(instance: str, model: Model) -> str:
    page = Page(PAGE)
    basics = page.block("enable_controller:", {"vllm-a": instance, "size: 160": f"size: {model.gib(CPU_CACHE_CHUNKS)}"})
    return basics + page.block("local_disk:", {"size: 500": "size: 1"})


def engine(model: Model) -> str:
    arguments = shlex.join([model.path, "--served-model-name", SERVED_MODEL, *engine_flags(model)])
    return block(_NAME, "4. Start vLLM", "vllm serve").adapted({DOCUMENTED_MODEL: arguments})


def check() -> list[Block]:
    return _step("5. Verify the engines")


def backup_test() -> list[Block]:
    return [block("backup.md", "Taking a backup"), block("backup.md", "Testing a backup"),
            Block("Testing a backup", "(. $drill/operator/env && kvctrld instances)", "".join(f"{name} …\n" for name in ENGINES.values()))]


def copy_router_files() -> Block:
    return block(_NAME, _ROUTER_STEP, "scp")


def router() -> str:
    return block(_NAME, _ROUTER_STEP, "kvctrl.production_stack").commands


def first_chat() -> Block:
    return block(_NAME, _ROUTER_STEP, "curl")


def _step(heading: str) -> list[Block]:
    if found := [candidate for candidate in blocks(_NAME) if candidate.heading == heading]:
        return found
    raise PageError(f"docs/{_NAME} has no commands under {heading!r}")
