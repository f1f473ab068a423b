"""Repairs vLLM's scheduler for LMCache's MP connector, so that it frees a request's blocks once, after its load has ended.

The connector reports the end of a request's stores even if it has none. If the request ends during its load, because its
client gives up or the load fails, vLLM frees its blocks at the first of the two reports, and crashes at the second.
"""

from collections.abc import Callable

from ._lmcache import Request, Scheduler, TransferReports

_loading: set[str] = set()  # the requests that have ended before their loads


def free_request(original: Callable[..., object], scheduler: Scheduler, request: Request, **kwargs: object) -> object:
    if kwargs.get("delay_free_blocks"):
        _loading.add(request.request_id)
    return original(scheduler, request, **kwargs)


def update_from_kv_xfer_finished(original: Callable[..., None], scheduler: Scheduler, reports: TransferReports) -> None:
    """Drops the store report of a request that ended during its load, whichever report arrives first."""
    reports.finished_sending = {name for name in reports.finished_sending or () if name in scheduler.requests and name not in _loading}
    _loading.difference_update(reports.finished_recving or ())
    original(scheduler, reports)
