"""The address that an engine registers. LMCache has no setting for it, and takes that of the default route."""

import ipaddress
import os
from collections.abc import Callable

VARIABLE = "KVCTRL_ENGINE_HOST"


def configured() -> str | None:
    """Returns the address from the environment, if there is one. LMCache's workers listen only on IPv4."""
    value = os.environ.get(VARIABLE)
    if not value:
        return None
    try:
        address = ipaddress.IPv4Address(value)
    except ValueError:
        address = None
    if address is None or address.is_unspecified or address.is_multicast or address.is_reserved:
        raise ValueError(f"{VARIABLE} is {value!r}: set it to the IPv4 address at which kvctrl's replicas reach this engine, such as 10.0.0.5")
    return value


def get_ip(original: Callable[[], str]) -> str:
    return configured() or original()
