"""Checks, in either mode, that the chunks of an adapter whose files are replaced while a rank reads them are never served for other files."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from processes import wait_until
from real_vllm.client import call
from real_vllm.outputs import HIT, SUFFIX, TOLERANCE, CheckFailed, Engine, OutputChecker, difference
from real_vllm.probes import Switches
from real_vllm.variants import ModelLink, Variants, tenant


def check(outputs: OutputChecker, engine: Engine, switches: Switches, files: Variants, link: ModelLink, wait_stored: Callable[[], object]) -> None:
    """The link is the path of the adapter. One prompt is cached before the read, and another is computed in the step that needs it."""
    def load(like: str) -> None:
        link.point_at(files.adapters[like])
        call(f"{engine.url}/v1/load_lora_adapter", {"lora_name": "trained", "lora_path": link.path, "load_inplace": True})

    def compare(name: str, like: str) -> None:
        cached, output = trained.send(engine, prompts[name])
        if difference(output, cold[name, like]) > TOLERANCE:
            raise CheckFailed(f"wrong output for the {name} prompt with the files of the adapter {like}, with {cached} cached tokens")

    trained = files.adapter("trained", link.path)
    prompts = {name: outputs.random_tokens(HIT) + SUFFIX for name in ("earlier", "reading")}
    cold = {(name, like): tenant("cold", files.adapter(like)).send(engine, prompts[name], store=False)[1]
            for name, like in (("earlier", "sql"), ("earlier", "chat"), ("reading", "sql"))}
    load("sql")
    compare("earlier", "sql")
    files.adapter("chat").send(engine, SUFFIX)  # vLLM keeps only one adapter.
    with ThreadPoolExecutor(1) as pool:
        with switches.enabled("hold-adapters"):
            reading = pool.submit(trained.send, engine, prompts["reading"])
            wait_until("the rank is about to read the adapter", lambda: switches.has("reading-adapter"), 100)
            link.point_at(files.adapters["chat"])
        reading.result()
    wait_stored()
    compare("earlier", "chat")
    load("sql")
    compare("reading", "sql")
