"""The pairs of vLLM and LMCache that the manual supports."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Pair:
    """docs/in-process.md has the commands that install it."""

    name: str  # for --pair
    vllm: str
    lmcache: str
    environment: str  # its directory in .interop
    is_optional: bool = False  # Not every package index has it. If it cannot be installed, the run says so, and does not fail.


# The first is the recommended one.
PAIRS = (
    Pair("0.33", vllm="0.33.0", lmcache="0.5.7.post1", environment="vllm-0.33.0"),
    Pair("0.36", vllm="0.36.0", lmcache="0.5.7.post1", environment="vllm-0.36.0"),
    Pair("0.33-lmcache-0.6", vllm="0.33.0", lmcache="0.6.0", environment="vllm-0.33.0-lmcache-0.6.0", is_optional=True),
    Pair("0.32", vllm="0.32.0", lmcache="0.5.6", environment="vllm-0.32.0"),
)
