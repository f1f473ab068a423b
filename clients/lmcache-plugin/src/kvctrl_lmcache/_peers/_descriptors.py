"""Decodes the list of a peer's pages without unpickling it.

NIXL sends that list as a pickle, and its own decoder would run whatever a sender has put there. A genuine one only names NIXL's class,
and gives it one string of bytes as its state.
"""

import functools
import pickletools
from collections.abc import Callable
from typing import Any

STATE_PREFIX = b"nixlSerDes|"


def decode(own: Any, data: bytes) -> Any:
    """Returns a list with the type of this rank's own."""
    states = [argument for _, argument, _ in pickletools.genops(data) if isinstance(argument, bytes)]
    if len(states) != 1 or not states[0].startswith(STATE_PREFIX):
        raise ValueError("the handshake does not contain a list of pages")
    pages = own.__new__(type(own))
    pages.__setstate__(states[0])
    return pages


def create_agent(original: Callable[..., None], wrapper: Any, *args: object, **kwargs: object) -> None:
    """Protects the handshakes that LMCache still runs itself, which are those of enable_pd."""
    original(wrapper, *args, **kwargs)
    wrapper.agent.deserialize_descs = functools.partial(decode, wrapper.xfer_descs)
