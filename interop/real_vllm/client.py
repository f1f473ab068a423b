"""HTTP requests to engines, MP servers and routers."""

from typing import Any

from processes import GaveUp
from routing.routers import ask

TIMEOUT_SECONDS = 120


class ServerError(GaveUp):
    """A response with the status 500, as after a failed load."""


def call(url: str, body: Any = None, headers: dict[str, str] | None = None) -> Any:
    """Sends a GET request, or a POST request if there is a body, and returns the body of the 200 response."""
    status, response = ask(url, body, timeout=TIMEOUT_SECONDS, headers=headers)
    if status != 200:
        raise (ServerError if status == 500 else GaveUp)(f"{url} returned {status}: {response}")
    return response


def is_healthy(url: str) -> bool:
    try:
        return ask(url, timeout=5)[0] == 200
    except OSError:
        return False


def metric_sum(base_url: str, name: str) -> float:
    """Returns the sum of all series of a Prometheus metric, or 0 if the metric is absent."""
    lines = call(f"{base_url}/metrics").splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith((name + "{", name + " ")))
