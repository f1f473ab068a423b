"""Python client for kvctrl. Start with AsyncClient."""

from ._answers import Answer, Copied, Holder, Lease, Lookup, Match, NoAnswer, Pool, Query, Reach, Release, Server, Unsaved, Worth, Worths
from ._client import AsyncClient
from ._commands import CommandResult
from ._instances import Instance, Instances
from ._pins import Pin, Pins
from ._scope import Adapter
from ._storage import Finding, Inspection, Purged, PurgePreview, Storage, StoragePool, StorageProblem
from ._tokens import Tokens

__version__ = "0.18.0.dev0"

__all__ = [
    "Adapter",
    "Answer",
    "AsyncClient",
    "CommandResult",
    "Copied",
    "Finding",
    "Holder",
    "Inspection",
    "Instance",
    "Instances",
    "Lease",
    "Lookup",
    "Match",
    "NoAnswer",
    "Pin",
    "Pins",
    "Pool",
    "PurgePreview",
    "Purged",
    "Query",
    "Reach",
    "Release",
    "Server",
    "Storage",
    "StoragePool",
    "StorageProblem",
    "Tokens",
    "Unsaved",
    "Worth",
    "Worths",
]
