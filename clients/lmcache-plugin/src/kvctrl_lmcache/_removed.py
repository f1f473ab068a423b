"""Restores the attributes that LMCache's in-process connector still uses, but that vLLM 0.36 lacks."""

from typing import Any


def restore_resumed_req_ids(cached_requests: Any) -> None:
    cached_requests.resumed_req_ids = frozenset()  # The V2 model runner gets resumed requests as new ones.


def restore_use_eagle(speculative_config: Any) -> None:
    speculative_config.use_eagle = lambda config: config.uses_target_hidden_states
