"""Sends requests through aiohttp, which the router also uses.

httpx takes several times the CPU for a request, and its pool is quadratic in the number of concurrent ones.
"""

from __future__ import annotations

import asyncio
import ssl
from functools import lru_cache
from typing import Any

import aiohttp
import httpx

KEEPALIVE = 60.0  # seconds

parse_url = lru_cache(maxsize=1024)(httpx.URL)


class AiohttpClient(httpx.AsyncClient):
    """An httpx client for content, headers and a timeout, which limits the entire request. It ignores other arguments."""

    def __init__(self, verify: ssl.SSLContext | bool = True) -> None:
        super().__init__(transport=httpx.AsyncBaseTransport(), trust_env=False)
        self._verify = verify
        self._session: aiohttp.ClientSession | None = None  # The router creates its routing logic before its event loop.

    async def request(
        self, method: str, url: Any, *, content: Any = None, headers: Any = None, timeout: Any = None, **_: Any
    ) -> httpx.Response:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=0, ssl=self._verify, keepalive_timeout=KEEPALIVE),
                cookie_jar=aiohttp.DummyCookieJar(),
                skip_auto_headers=["Accept-Encoding"],
                auto_decompress=False,
            )
        limit = aiohttp.ClientTimeout(total=timeout.read if isinstance(timeout, httpx.Timeout) else None)
        try:
            async with self._session.request(
                method, url, data=content, headers=headers, timeout=limit, allow_redirects=False
            ) as response:
                body = await response.read()
        except aiohttp.ClientConnectorError as e:
            raise httpx.ConnectError(str(e)) from e
        except asyncio.TimeoutError as e:
            raise httpx.ReadTimeout("timed out") from e
        except aiohttp.ClientError as e:
            raise httpx.NetworkError(str(e)) from e
        request = httpx.Request(method, parse_url(url))
        return httpx.Response(response.status, headers=response.raw_headers, content=body, request=request)

    async def aclose(self) -> None:
        if self._session:
            await self._session.close()
