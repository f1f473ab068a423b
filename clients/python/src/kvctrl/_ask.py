"""Sends a request to replicas until one of them answers or the deadline passes."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import math
import re
import time
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import dataclass

import httpx

from ._answers import NoAnswer
from ._deadline import Deadline
from ._replicas import Replica, Replicas
from ._trust import is_untrusted

# Otherwise httpx imports this module during its first request, which would then miss its deadline.
with contextlib.suppress(ImportError):
    importlib.import_module("anyio._backends._asyncio")

# The statuses that mean that the request itself is wrong. Every replica would return the same, so it is not retried.
FINAL = (400, 404, 409, 413, 422)
# A replica that has not heard from a leader for this many milliseconds is used only if there is no better one.
STALE = 10_000
# A request continues in the background after its deadline, so that the next request can use a connection that was slow
# to open. This limits the number of such requests.
MOST_LATE = 64
LATE_STEP = 1.0  # the minimum timeout, in seconds, of each step of a request: connecting, writing and reading
CONNECT_TIMEOUT = 5.0  # seconds
# The response for an unknown route, as opposed to an unknown model or server.
NO_SUCH_ROUTE = re.compile(r'"detail":\s*"Not Found"')


@dataclass(frozen=True)
class Failure:
    """Why a replica gave no answer."""

    text: str
    response: httpx.Response | None = None
    sent: bool = True  # The request may have reached the replica.
    untrusted: bool = False  # The replica's certificate failed verification.
    is_late: bool = False  # The request was still open at the deadline.

    @classmethod
    def from_error(cls, url: str, error: Exception) -> Failure:
        text = f"{url}: {type(error).__name__}: {error}"
        if is_untrusted(error):
            advice = "KVCTRL_CACERT must name the cluster's CA file, and the certificate must be valid for this address"
            return cls(f"{text} ({advice})", sent=False, untrusted=True)
        return cls(text, sent=not isinstance(error, httpx.ConnectError | httpx.ConnectTimeout | httpx.PoolTimeout))


class AllFailed(NoAnswer):
    """Every replica that was asked has failed."""

    def __init__(self, failures: list[Failure]) -> None:
        super().__init__("; ".join(failure.text for failure in failures))
        self.failures = failures


Outcome = httpx.Response | Failure


def is_answer(response: httpx.Response) -> bool:
    return response.is_success or response.status_code in FINAL


class Asker:
    """Sends requests to a cluster, with hedging and failover among its replicas."""

    def __init__(
        self, connect: Callable[[], httpx.AsyncClient], urls: Iterable[str], headers: dict[str, str], grace: float = 0
    ) -> None:
        """If the event loop is running late, deadlines are extended by up to grace seconds."""
        self._connect = connect
        self._grace = grace
        self.http = connect()
        self._loop: asyncio.AbstractEventLoop | None = None  # the loop that owns the connections of self.http
        self._closed = False
        self.urls = list(urls)
        self._replicas = Replicas(self.urls)
        self._headers = headers
        self._late: set[asyncio.Task[Outcome]] = set()  # requests that continue in the background

    @contextlib.asynccontextmanager
    async def at(self, urls: Iterable[str]) -> AsyncIterator[Asker]:
        """Lends the connections to an asker for other URLs."""
        self._enter_loop()
        other = Asker(lambda: self.http, urls, self._headers, self._grace)
        try:
            yield other
        finally:
            await other.aclose()

    async def ask(
        self,
        method: str,
        path: str,
        body: str | None,
        deadline: float,
        hedge_after: float,
        *,
        is_final: Callable[[httpx.Response], bool] = is_answer,
        probe: bool = True,
    ) -> tuple[str, httpx.Response]:
        """Returns the URL of the first replica that answers, and its response. Raises AllFailed if none does.

        The request goes to the next replica as soon as one has failed, or has not responded for hedge_after seconds.
        A delay of the program's own event loop does not count against a replica.

        is_final: tells an answer from a replica's failure
        probe: also send the request to a failed replica, to learn whether it has recovered
        """
        self._enter_loop()
        limit = Deadline(deadline, self._grace)
        waiting = self._replicas.order()
        if probe and (trial := self._replicas.on_trial()):
            self._leave(asyncio.create_task(self._send(trial, method, path, body, deadline, is_final)))
        asked: dict[asyncio.Task[Outcome], Replica] = {}
        slow: set[Replica] = set()
        failures: list[Failure] = []
        try:
            while waiting or asked:
                if waiting:
                    replica = waiting.pop(0)
                    task = asyncio.create_task(self._send(replica, method, path, body, deadline, is_final))
                    asked[task] = replica
                done = await limit.wait(asked, hedge_after if waiting else math.inf)
                for task in done:
                    replica = asked.pop(task)
                    outcome = task.result()
                    if not isinstance(outcome, Failure):
                        return replica.url, outcome
                    failures.append(outcome)
                if not done:
                    slow.update(asked.values())
                    if limit.has_passed:
                        for replica in asked.values():
                            failures.append(Failure(f"{replica.url}: no answer within {deadline * 1000:g} ms", is_late=True))
                        break
            raise AllFailed(failures)
        finally:
            for task, replica in asked.items():
                if replica in slow:
                    replica.failed()
                self._leave(task)

    async def _send(
        self,
        replica: Replica,
        method: str,
        path: str,
        body: str | None,
        deadline: float,
        is_final: Callable[[httpx.Response], bool],
    ) -> Outcome:
        began = time.monotonic()
        step = max(deadline, self._grace, LATE_STEP)
        timeout = httpx.Timeout(step, connect=min(step, CONNECT_TIMEOUT))
        try:
            url = replica.url + path
            response = await self.http.request(method, url, content=body, headers=self._headers, timeout=timeout)
        except Exception as e:  # httpx raises many types, and none of them may fail a user's request
            replica.failed()
            return Failure.from_error(replica.url, e)
        if not is_final(response):
            replica.failed()
            return Failure(f"{replica.url}: {reason(response)}", response)
        # The header has no number if the replica has never heard from a leader.
        staleness = response.headers.get("x-kvctrl-staleness-ms", "0")
        if not staleness.isdigit() or int(staleness) > STALE:
            replica.failed()
        elif time.monotonic() - began <= deadline:
            replica.succeeded()
        return response

    def _enter_loop(self) -> None:
        """Creates a new HTTP client if the event loop has changed, as with each asyncio.run. Connections cannot move between loops."""
        loop = asyncio.get_running_loop()
        if self._loop not in (None, loop):
            self.http = self._connect()
            self._late = set()
        self._loop = loop

    def _leave(self, task: asyncio.Task[Outcome]) -> None:
        """Lets a request finish in the background, or cancels it if the client is closed or has too many such requests."""
        if self._closed or len(self._late) >= MOST_LATE:
            task.cancel()
        else:
            self._late.add(task)
            task.add_done_callback(self._late.discard)

    async def aclose(self) -> None:
        self._enter_loop()
        self._closed = True
        for task in self._late:
            task.cancel()
        await asyncio.gather(*self._late, return_exceptions=True)


def reason(response: httpx.Response) -> str:
    """Describes an error response."""
    text = f"{response.status_code} {response.text[:300]}"
    if response.status_code == 404 and NO_SUCH_ROUTE.search(response.text):
        text += (
            f"; this port does not serve {response.request.url.path}: lookup() needs the port for in-process engines (9000),"
            " as do commands such as move(),"
            " and match(), leases, drains and warm-ups need the port for MP servers (9300)"
        )
    return text
