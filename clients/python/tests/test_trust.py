"""The client follows a rotation of the CA, and does not retry an untrusted certificate."""

import asyncio
import importlib.util
import re
import shutil
import ssl
import subprocess
import unittest
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import httpx

import kvctrl
from kvctrl._trust import trusted


def create_certificate(directory: Path, name: str) -> str:
    """Creates a self-signed certificate for 127.0.0.1 in name.crt and name.key, and returns the certificate."""
    command = [
        "openssl", "req", "-x509",
        "-newkey", "ec",
        "-pkeyopt", "ec_paramgen_curve:P-256",
        "-nodes",
        "-subj", f"/CN={name}",
        "-keyout", f"{name}.key",
        "-out", f"{name}.crt",
        "-addext", "subjectAltName=IP:127.0.0.1",
    ]
    subprocess.run(command, cwd=directory, check=True, capture_output=True)
    return (directory / f"{name}.crt").read_text()


async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Responds with the error "reached", which shows that the TLS handshake has succeeded."""
    await reader.readuntil(b"}")
    writer.write(b"HTTP/1.1 409 Conflict\r\nContent-Length: 7\r\nConnection: close\r\n\r\nreached")
    await writer.drain()
    writer.close()


@unittest.skipUnless(shutil.which("openssl"), "needs openssl")
class TrustTest(unittest.IsolatedAsyncioTestCase):
    async def test_ca_file_is_reloaded(self) -> None:
        await self.check_reload(lambda: None)

    @unittest.skipUnless(importlib.util.find_spec("aiohttp"), "needs aiohttp, which comes with production-stack's router")
    async def test_wrapper_reloads_it_too(self) -> None:
        from kvctrl._routing.transport import AiohttpClient

        def connect() -> httpx.AsyncClient:
            http = AiohttpClient(trusted())
            self.addAsyncCleanup(http.aclose)
            return http

        await self.check_reload(connect)

    async def check_reload(self, connect: Callable[[], httpx.AsyncClient | None]) -> None:
        asyncio.get_running_loop().set_exception_handler(lambda *_: None)  # The server logs each rejected handshake.
        with TemporaryDirectory() as name:
            directory = Path(name)
            old = create_certificate(directory, "old")
            new = create_certificate(directory, "new")
            ca_file = directory / "ca.crt"
            ca_file.write_text(old)
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(directory / "new.crt", directory / "new.key")
            async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=context) as server:
                port = server.sockets[0].getsockname()[1]
                with patch.dict("os.environ", KVCTRL_CACERT=str(ca_file)):
                    client = kvctrl.AsyncClient(f"https://127.0.0.1:{port}", deadline=60, http=connect())
                async with client:
                    rejected = "CERTIFICATE_VERIFY_FAILED"
                    for contents, want in (
                        (old, rejected),
                        (old + new, "reached"),
                        ("", "reached"),  # While the file is empty, the client keeps the CAs that it has.
                        (old, rejected),
                    ):
                        ca_file.write_text(contents)
                        self.assertIn(want, str((await client.lookup([1])).error))
                    # A command fails at once, instead of being retried until its deadline.
                    result = await asyncio.wait_for(client.clear("x", deadline=3600), 60)
                    self.assertRegex(result.error, "KVCTRL_CACERT.*was not sent")
                    self.assertEqual(result.code, "")

    async def test_ca_of_the_manual_is_trusted(self) -> None:
        """That CA has no key usage extension, which Python requires by default since 3.13."""
        page = (Path(__file__).parents[3] / "docs/reference/without-init.md").read_text()
        (script,) = re.findall(r"```sh\n(openssl req -x509.*?)```", page, re.DOTALL)
        with TemporaryDirectory() as name:
            subprocess.run(["sh", "-ec", script.replace("10.0.0.1", "127.0.0.1")], cwd=name, check=True, capture_output=True)
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(f"{name}/127.0.0.1.crt", f"{name}/127.0.0.1.key")
            async with await asyncio.start_server(respond, "127.0.0.1", 0, ssl=context) as server:
                port = server.sockets[0].getsockname()[1]
                with patch.dict("os.environ", KVCTRL_CACERT=f"{name}/ca.crt"):
                    client = kvctrl.AsyncClient(f"https://127.0.0.1:{port}", deadline=60)
                async with client:
                    self.assertIn("reached", str((await client.lookup([1])).error))
