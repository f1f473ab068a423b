"""Sends httpx's requests through aiohttp, which the router also uses.

httpx's own transport takes several times the CPU, and its pool is quadratic in the number of concurrent requests.
"""

from __future__ import annotations

import asyncio
import ssl

import aiohttp
import httpx

KEEPALIVE = 60.0  # seconds


class AiohttpTransport(httpx.AsyncBaseTransport):
    """Reads each response whole. The read timeout limits the entire request."""

    def __init__(self, verify: ssl.SSLContext | bool = True) -> None:
        self._verify = verify
        self._session: aiohttp.ClientSession | None = None  # The router creates its routing logic before its event loop.

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        if self._session is None:
            connector = aiohttp.TCPConnector(limit=0, ssl=self._verify, keepalive_timeout=KEEPALIVE)
            self._session = aiohttp.ClientSession(connector=connector, cookie_jar=aiohttp.DummyCookieJar(), auto_decompress=False)
        timeout = aiohttp.ClientTimeout(total=request.extensions["timeout"]["read"])
        try:
            async with self._session.request(
                request.method, str(request.url), data=request.content or None, headers=request.headers.multi_items(), timeout=timeout,
                allow_redirects=False,
            ) as response:
                return httpx.Response(response.status, headers=response.raw_headers, stream=httpx.ByteStream(await response.read()))
        except aiohttp.ClientConnectorError as e:
            raise httpx.ConnectError(str(e)) from e
        except asyncio.TimeoutError as e:
            raise httpx.ReadTimeout("timed out") from e
        except aiohttp.ClientError as e:
            raise httpx.NetworkError(str(e)) from e

    async def aclose(self) -> None:
        if self._session:
            await self._session.close()
