"""The CAs by which the client verifies the replicas."""

from __future__ import annotations

import contextlib
import os
import ssl
from typing import Any

import httpx


class ReloadingContext(ssl.SSLContext):
    """Reads its CA file again for each new connection, so that a long-running router follows a CA rotation.

    An SSLContext cannot forget a CA, so each connection gets a new one. httpx calls wrap_bio of a subclass in a thread.
    """

    def __new__(cls, ca_file: str) -> ReloadingContext:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, ca_file: str) -> None:
        self._ca_file = ca_file
        self.current = _load_context(ca_file)

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        with contextlib.suppress(OSError):  # The file may be half written. Its previous contents stay in use.
            self.current = _load_context(self._ca_file)
        return self.current.wrap_bio(*args, **kwargs)


def _load_context(ca_file: str) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=ca_file)
    # Since Python 3.13, the default rejects CA certificates without a key usage extension, which kvctrld accepts.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def is_untrusted(error: BaseException | None) -> bool:
    """Reports whether an error was caused by a certificate that failed verification."""
    while error is not None and not isinstance(error, ssl.SSLCertVerificationError):
        error = error.__cause__ or error.__context__
    return error is not None


def trusted() -> ssl.SSLContext:
    """Returns a context that trusts only the CAs in KVCTRL_CACERT, as kvctrld's own commands do, or else httpx's."""
    ca_file = os.getenv("KVCTRL_CACERT")
    return ReloadingContext(ca_file) if ca_file else httpx.create_ssl_context()
