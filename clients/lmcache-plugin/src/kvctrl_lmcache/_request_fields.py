"""Removes the kv_transfer_params that would crash an engine. Any client can send them, and LMCache trusts them."""

from collections.abc import Callable

from ._lmcache import Request, Scheduler

DISAGG_SPEC: dict[str, type | tuple[type, ...]] = {
    "req_id": str, "receiver_host": str, "receiver_init_port": (int, list), "receiver_alloc_port": (int, list)}


def add_request(original: Callable[..., None], scheduler: Scheduler, request: Request) -> None:
    parameters = request.kv_transfer_params
    if not isinstance(parameters, dict):  # vllm_xargs can set it to a string, a number or a list.
        request.kv_transfer_params = None
    elif "disagg_spec" in parameters and not _is_disagg_spec(parameters["disagg_spec"]):
        remove(request, "disagg_spec")
    original(scheduler, request)


def request_finished(original: Callable[..., object], connector: object, request: Request, block_ids: list[int]) -> object:
    if not request.output_token_ids:
        remove(request, "ret_first_tok")
    return original(connector, request, block_ids)


def remove(request: Request, name: str) -> None:
    """Replaces the parameters, because the requests of one completion can share them."""
    if request.kv_transfer_params:
        request.kv_transfer_params = {key: value for key, value in request.kv_transfer_params.items() if key != name}


def _is_disagg_spec(spec: object) -> bool:
    return isinstance(spec, dict) and all(isinstance(spec.get(name), kind) for name, kind in DISAGG_SPEC.items())
