"""Requests that any client can send, and that crash an engine without the plugin."""

import contextlib
from typing import Any

from real_vllm import traffic
from real_vllm.client import ServerError, call
from real_vllm.outputs import HIT, SUFFIX, Engine, OutputChecker, request

DISAGG_SPEC = {"req_id": "1", "receiver_host": "127.0.0.1", "receiver_init_port": [1], "receiver_alloc_port": [1]}
ODD_FIELDS: list[dict[str, Any]] = [
    *({"kv_transfer_params": {"disagg_spec": spec}} for spec in ({}, None, "x", DISAGG_SPEC, DISAGG_SPEC | {"receiver_host": 1})),
    *({"kv_transfer_params": {"lmcache.tag.user": value}} for value in (["a"], {"a": 1}, None, 0.5, "a@b%c/../d", "")),
    *({"kv_transfer_params": {name: value}} for name in ("lmcache.skip_save", "lmcache.max_offload_tokens", "lmcache.ttl") for value in ("x", [1])),
]


def send_all(outputs: OutputChecker, engine: Engine) -> None:
    send_odd_fields(outputs, engine)
    abort_before_first_token(engine)
    choose_request_id(engine)


def send_odd_fields(outputs: OutputChecker, engine: Engine) -> None:
    prompt = outputs.cold(engine, "odd", outputs.random_tokens(HIT) + SUFFIX)
    for fields in ODD_FIELDS:
        outputs.check_with_fields(engine, prompt, fields)
    for value in "disagg_spec", 1, ["disagg_spec"]:
        with contextlib.suppress(ServerError):  # Some releases fail these before the engine sees them.
            request(engine, SUFFIX, vllm_xargs={"kv_transfer_params": value})
    request(engine, SUFFIX)


def abort_before_first_token(engine: Engine) -> None:
    call(f"{engine.url}/pause?mode=keep&clear_cache=false", {})
    with traffic.open_request(engine, SUFFIX, kv_transfer_params={"ret_first_tok": True, "cached_token_stats": True}) as connection:
        connection.getresponse()
        call(f"{engine.url}/pause?mode=abort&clear_cache=false", {})
    call(f"{engine.url}/resume", {})
    request(engine, SUFFIX)


def choose_request_id(engine: Engine) -> None:
    call(f"{engine.url}/v1/responses", {"input": "Hello", "max_output_tokens": 4, "request_id": "mock_req_1", "store": False})
