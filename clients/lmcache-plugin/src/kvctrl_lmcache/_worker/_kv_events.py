"""Turns enable_kv_events off if nothing collects the events (LMCache pull request 3578).

Each event holds the token IDs of a stored chunk, and LMCache keeps it until the connector asks for it.
"""

import logging

from .._lmcache import Config, Connector

COLLECTOR = "get_kv_connector_kv_cache_events"
BASE_CLASS = "KVConnectorBase_V1"  # Its collector is a no-op.

_logger = logging.getLogger(__package__)


def disable_if_unpublished(config: Config, connector: Connector) -> None:
    if not config.enable_kv_events:
        return
    kind = type(connector._parent)
    if not any(COLLECTOR in vars(base) for base in kind.__mro__ if base.__name__ != BASE_CLASS):
        _logger.warning("kvctrl-lmcache ignores enable_kv_events: %s never publishes the events, so they would fill the memory. "
                        "kvctrl does not need them", kind.__name__)
        config.enable_kv_events = False
